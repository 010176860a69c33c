//! A state machine at feature level 1 that keeps digests of its state and replies.

use quarry_common::checksum::Crc;
use quarry_common::ids::{
    ChunkId, ClusterId, DiskId, Gid, InodeId, KeyNumber, OpenNumber, PgId, PoolId, RequestNumber,
    ServerId, SessionId, Uid, Version,
};
use quarry_common::map::{ClusterMap, FailureDomain, Pool, Redundancy, pg_of, placement};
use quarry_common::token::receipt::Durable;
use quarry_common::token::{Key, Receipt};
use quarry_common::wire::meta::{Caller, DiskReport, Op, OpReply, Registration, User};
use quarry_common::{Result, codec};
use quarry_metaserver::kv::{Batch, Family, Kv, KvRead, Memory};
use quarry_metaserver::raft::Apply;
use quarry_metaserver::raft::entry::{Entry, decode_answers};
use quarry_metaserver::state::apply::Machine;
use quarry_metaserver::state::command::{Action, Answer, Bootstrap, Command, Reply};
use quarry_metaserver::state::data_records::AnswersRecord;
use quarry_metaserver::state::keys::{self, SessionKey};
use quarry_metaserver::state::map_state;
use quarry_metaserver::state::records::Record;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub const POOL: PoolId = PoolId(1);

pub struct Replica {
    pub kv: Memory,
    machine: Machine,
    pub time_us: u64,
    pub session: SessionId,
    pub number: u64,
    /// As whom the next mutations run.
    pub caller: Caller,
    /// The XOR of the hashes of all keys with their values.
    state: u64,
    replies: u64,
    pub lines: Vec<String>,
}

/// User 0 is the superuser.
pub fn user(id: u32) -> Caller {
    Caller {
        uid: Uid(id),
        gids: vec![Gid(id)],
        superuser: id == 0,
        opened: Vec::new(),
    }
}

pub fn account(id: u32) -> User {
    User {
        name: format!("user{id}"),
        uid: Uid(id),
        gids: vec![Gid(id)],
        admin: id == 1000,
    }
}

pub fn key(number: u32) -> Key {
    Key {
        number: KeyNumber(number),
        secret: [9; 32],
    }
}

/// Registers a dataserver with one empty disk.
pub fn register(server: u32) -> Action {
    let disk = DiskReport {
        disk: None,
        path: "/disk".into(),
        replaces_lost: false,
        previous_open: OpenNumber(0),
        open_number: OpenNumber(0),
        total: 1 << 40,
        free: 1 << 40,
        chunks: 0,
        failed: None,
        trash: 0,
        lost: 0,
        copied: 0,
    };
    let registration = Registration {
        address: format!("127.0.0.1:{server}"),
        host: format!("host-{server}"),
        rack: "r".into(),
        zone: "z".into(),
        disks: vec![disk],
    };
    Action::Register {
        server: ServerId(server),
        registration,
        secret: [server as u8; 32],
    }
}

impl Replica {
    /// A cluster with one session and no disks.
    pub fn new() -> Replica {
        let mut replica = Replica {
            kv: Memory::new(),
            machine: Machine::new(),
            time_us: 1_700_000_000_000_000,
            session: SessionId(0),
            number: 0,
            caller: user(0),
            state: 0,
            replies: 0,
            lines: Vec::new(),
        };
        let pool = Pool {
            name: "data".to_owned(),
            redundancy: Redundancy::Replicated {
                replicas: 3,
                min_members: 2,
            },
            failure_domain: FailureDomain::Host,
            pg_count: 8,
            chunk_len_max: 64 << 20,
            in_use: false,
            exceptions: Default::default(),
        };
        let bootstrap = Bootstrap {
            cluster: ClusterId([7; 16]),
            metaservers: vec![(ServerId(1), "127.0.0.1:7410".to_owned())],
            pool: (POOL, pool),
            capability_key: key(1),
            users: vec![account(1000)],
            undelete: 100,
        };
        replica.act(Action::Bootstrap(bootstrap)).unwrap();
        replica.open_session();
        replica
    }

    pub fn open_session(&mut self) {
        let (user, certificate) = ("user1000".to_owned(), [5; 32]);
        match self.act(Action::OpenSession { user, certificate }) {
            Ok(Reply::Session(session)) => (self.session, self.number) = (session, 0),
            other => panic!("{other:?}"),
        }
    }

    /// Applies one entry.
    pub fn apply(&mut self, seen: Version, actions: Vec<Action>) -> Vec<Answer> {
        let encode = |action| codec::encode(&Command { seen, action }).into();
        self.time_us += 10;
        let entry = Entry {
            time_us: self.time_us,
            commands: actions.into_iter().map(encode).collect(),
        };
        let (batch, answers) = self.machine.apply(&self.kv, &entry.encode()).unwrap();
        self.write(batch);
        let mut decoded = Vec::new();
        for bytes in decode_answers(&answers).unwrap() {
            let answer: Answer = codec::decode("a reply", &bytes).unwrap();
            let without_text = codec::encode(&answer.as_ref().map_err(|error| error.code));
            self.replies = xxh3_64_with_seed(&without_text, self.replies);
            decoded.push(answer);
        }
        decoded
    }

    fn write(&mut self, batch: Batch) {
        for change in batch.changes {
            let before = self.kv.get(change.family, &change.key).unwrap();
            let key = xxh3_64_with_seed(&change.key, xxh3_64(change.family.name().as_bytes()));
            for value in before.iter().chain(&change.value) {
                self.state ^= xxh3_64_with_seed(value, key);
            }
            self.kv
                .write(&Batch {
                    changes: vec![change],
                })
                .unwrap();
        }
    }

    /// Writes a record past the state machine, to reach a limit that commands would take too long to reach.
    pub fn plant(&mut self, family: Family, key: Vec<u8>, record: &impl Record) {
        let mut batch = Batch::new();
        batch.put(family, key, record.to_bytes());
        self.write(batch);
    }

    pub fn get<R: Record>(&self, family: Family, key: &[u8]) -> R {
        R::from_bytes(&self.kv.get(family, key).unwrap().unwrap()).unwrap()
    }

    pub fn act(&mut self, action: Action) -> Answer {
        self.apply(Version(0), vec![action]).remove(0)
    }

    /// The session's next request, which leaves `unacknowledged` earlier replies in the cache.
    pub fn mutation(&mut self, op: Op, unacknowledged: u64) -> Action {
        self.number += 1;
        Action::Mutate {
            session: self.session,
            number: RequestNumber(self.number),
            answered_below: RequestNumber(self.number.saturating_sub(unacknowledged)),
            caller: self.caller.clone(),
            op,
        }
    }

    pub fn op(&mut self, op: Op) -> Result<OpReply> {
        let action = self.mutation(op, 0);
        match self.act(action)? {
            Reply::Op(reply) => Ok(reply),
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    pub fn ok(&mut self, op: Op) -> OpReply {
        self.op(op).unwrap()
    }

    /// Runs an operation that creates an inode.
    #[track_caller]
    pub fn make(&mut self, op: Op) -> InodeId {
        match self.ok(op) {
            OpReply::Attr(attr) | OpReply::Made { attr, .. } => attr.inode,
            other => panic!("{other:?}"),
        }
    }

    /// Runs an operation that must be refused, and adds a line with the text that was stored.
    #[track_caller]
    pub fn refuse(&mut self, op: Op) {
        let code = self.op(op).unwrap_err().code;
        let key = keys::session(self.session, SessionKey::Answers);
        let cache: AnswersRecord = self.get(Family::Sessions, &key);
        let stored = &cache.answers[&RequestNumber(self.number)].answer;
        let stored: Answer = codec::decode("a reply", stored).unwrap();
        self.note(&format!("{code:?}: {}", stored.unwrap_err().text));
    }

    /// Adds a line with the current digests.
    pub fn note(&mut self, label: &str) {
        let (state, replies) = (self.state, self.replies);
        self.lines
            .push(format!("{state:016x} {replies:016x} {label}"));
    }

    pub fn map(&self) -> ClusterMap {
        map_state::load(&self.kv).unwrap()
    }

    /// The command that gives every placement group the first `members` disks of its target.
    pub fn placement(&self, members: usize) -> Action {
        let map = self.map();
        let pool = &map.topology.pools[&POOL];
        let row = |pg| {
            let mut disks = placement::target(&map.topology, POOL, pool, pg);
            disks[members..].fill(None);
            (pg, disks)
        };
        Action::Place {
            epoch: map.epoch,
            pool: POOL,
            rows: (0..pool.pg_count).map(PgId).map(row).collect(),
        }
    }

    /// Grants a range of chunk ids, and returns the first.
    pub fn grant(&mut self, count: u32) -> ChunkId {
        match self.ok(Op::GrantRange { pool: POOL, count }) {
            OpReply::Range(grant) => grant.range.first,
            other => panic!("{other:?}"),
        }
    }

    /// A valid receipt of the current members.
    pub fn receipt(&self, chunk: ChunkId, len: u32, crc: u32) -> Receipt {
        let map = self.map();
        let row = &map.rows[&POOL][pg_of(chunk, map.topology.pools[&POOL].pg_count).0 as usize];
        let durable = Durable {
            pool: POOL,
            chunk,
            epoch: row.epoch,
            len,
            crc: Crc(crc),
        };
        let sign = |disk: DiskId| {
            let keys = map_state::keys::keys_of(&self.kv, map.topology.disks[&disk].server);
            durable.sign(&keys.unwrap().receipt.unwrap(), disk)
        };
        durable.receipt(row.chain().map(sign).collect())
    }
}
