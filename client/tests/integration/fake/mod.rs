//! An in-memory cluster with fault injection. It implements the protocol guarantees that the client relies on
//! (exactly-once mutations, receipts, whole blocks) and nothing else; the metaserver's own tests cover permissions,
//! quotas and links.

mod data;
mod meta;

use quarry_client::transport::{
    InvalidationStream, LinkInfo, Peer, Pending, ReadStream, Transport, WriteStream,
};
use quarry_client::{Client, ClientFile, MetaAddress, Options};
use quarry_common::Error;
use quarry_common::error::Code;
use quarry_common::ids::{
    ChunkId, ClusterId, DiskId, Epoch, InodeId, OpenNumber, PgId, PoolId, ServerId, Version,
};
use quarry_common::map::{
    ClusterMap, Disk, DiskState, FailureDomain, Member, MemberState, Pool, Redundancy, Row, Server,
};
use quarry_common::wire::Revision;
use quarry_common::wire::data::ticket::FileTicket;
use quarry_common::wire::data::{DataReply, DataRequest, ReadChunk, WriteChunk};
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::{
    AdminOp, Members, MetaAnswer, MetaBody, MetaReply, MetaRequest, Op, not_leader,
};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fs::File;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

pub const POOL: PoolId = PoolId(1);

pub type Refuses = Box<dyn Fn(&Op) -> Option<Code> + Send>;

/// The injected faults.
#[derive(Default)]
pub struct Faults {
    /// The number of mutations that are applied, but whose replies are lost.
    pub answers_lost: u32,
    /// The number of mutations that are lost before they arrive.
    pub requests_lost: u32,
    /// The number of mutations that are refused as overloaded.
    pub overloaded: u32,
    /// The delay of the reply to the next mutation.
    pub answer_late: Duration,
    /// The reply cache is full, so only each session's oldest request is applied.
    pub long_answers: bool,
    /// All metaservers are unreachable.
    pub meta_cut: bool,
    /// The certificates of these metaservers are refused.
    pub meta_refused: BTreeSet<ServerId>,
    /// Other servers respond at the addresses of these metaservers.
    pub meta_others: BTreeSet<ServerId>,
    /// The next map comes in two pages, and the first row changes between them.
    pub map_in_pages: bool,
    /// The number of mutations with receipts that are refused, as if the members had changed.
    pub old_receipts: u32,
    /// Files of these names cannot be removed.
    pub denied: BTreeSet<Vec<u8>>,
    /// Returns the code with which to refuse a mutation, if any.
    pub refuses: Option<Refuses>,
    /// Entries with these names disappear just before their removal, which fails with this code.
    pub removed_first: BTreeMap<Vec<u8>, Code>,
    /// The directories that cannot be listed.
    pub closed: BTreeSet<InodeId>,
    /// Every session is unknown from now on.
    pub sessions_lost: bool,
    /// The replies of lost sessions have been evicted from the reply cache.
    pub forgets_answers: bool,
    /// The next matching mutation is applied, and then its reply and its session are lost.
    pub ends_session: Option<fn(&Op) -> bool>,
    /// The delay of replies to metadata reads. They show the state at the request's arrival.
    pub reads_late: Duration,
    /// The metaservers that do not answer.
    pub silent: BTreeSet<ServerId>,
    /// The metaservers that are followers and know of no leader.
    pub followers: BTreeSet<ServerId>,
    /// The membership that each metaserver reports.
    pub members: BTreeMap<ServerId, Members>,
    /// A pipeline with this disk fails after this many bytes.
    pub fails_after: BTreeMap<DiskId, u64>,
    /// A pipeline with this head breaks after this many bytes, without an error reply.
    pub breaks_after: BTreeMap<DiskId, u64>,
    /// The delay between a stream's last accepted frame and its refusal.
    pub refusals_late: Duration,
    /// The next streams are closed as idle after these times.
    pub given_up_after: VecDeque<Duration>,
    /// The certificates of these dataservers are refused.
    pub refused: BTreeSet<ServerId>,
    /// The disks that are full.
    pub full: BTreeSet<DiskId>,
    /// The disks that serve wrong bytes.
    pub corrupt: BTreeSet<DiskId>,
    /// The disks that answer reads late, each with its delay.
    pub slow: BTreeMap<DiskId, Duration>,
    /// The disks that answer no reads.
    pub dead: BTreeSet<DiskId>,
    /// The files of these disks hold wrong bytes.
    pub bad_files: BTreeSet<DiskId>,
    /// The files of these disks are cut short.
    pub short_files: BTreeSet<DiskId>,
    /// The rate of each stream, in bytes per second.
    pub stream_rate: Option<u64>,
    /// The delay of each acknowledgement.
    pub acks_late: Duration,
    /// The rate of other traffic on the links, in bytes per second.
    pub link_rate: u64,
    /// A read hangs after this many bytes.
    pub reads_hang_after: Option<u64>,
    /// No file is handed out for a ticket.
    pub no_files: bool,
    /// Requests from the client do not reach these dataservers. Pipelines still do.
    pub cut_off: BTreeSet<ServerId>,
    /// The dataservers that run release 0.1.0.
    pub first_release: BTreeSet<ServerId>,
    /// The round trip that the connections to dataservers report.
    pub round_trip: Duration,
    /// A batch takes this long.
    pub batches_late: Duration,
    /// All dataservers are unreachable.
    pub cut: bool,
}

#[derive(Default)]
pub struct State {
    pub faults: Faults,
    pub map: ClusterMap,
    /// The rows in the replies to `MapDiff`. With `None` the leader is too old for that request.
    pub map_rows_sent: Option<usize>,
    pub meta: meta::Meta,
    pub chunks: HashMap<(DiskId, ChunkId), Vec<u8>>,
    /// Streams that wrote chunks.
    pub write_streams: u32,
    /// Chunks that came in one message.
    pub small_writes: u32,
    /// Small chunks that were written through the pipeline.
    pub pipeline_writes: usize,
    /// The number of chunks in each batch of writes.
    pub write_batches: Vec<usize>,
    /// The number of chunks in each batch of reads.
    pub read_batches: Vec<usize>,
    /// Reads over the network, by disk.
    pub reads: BTreeMap<DiskId, u32>,
    /// The chunk, offset and length of those reads, except for batches. A hedged read adds nothing.
    pub read_ranges: BTreeSet<(ChunkId, u32, u32)>,
    /// Bytes that went over each link.
    pub link_moved: u64,
    /// The tickets for files, in the order of their requests. A secret is an index into this list.
    pub tickets: Vec<(DiskId, ChunkId)>,
    /// The requests that each metaserver has received.
    pub asked: BTreeMap<ServerId, u32>,
    /// The bad replicas that readers have reported.
    pub reported: BTreeSet<(DiskId, ChunkId)>,
}

#[derive(Clone)]
pub struct Fake(Arc<Mutex<State>>);

impl Fake {
    /// Disks 1 to `disks`, each on a server and host of its own; three replicas.
    pub fn new(disks: u32) -> Fake {
        let mut map = ClusterMap {
            epoch: Epoch(1),
            ..ClusterMap::default()
        };
        let topology = &mut map.topology;
        topology.changed_at = Epoch(1);
        topology.cluster = ClusterId([1; 16]);
        topology.metaservers = BTreeMap::from([(ServerId(1), "meta".into())]);
        for number in 1..=disks {
            let server = Server {
                address: format!("server-{number}"),
                host: format!("host-{number}"),
                rack: String::new(),
                zone: String::new(),
            };
            topology.servers.insert(ServerId(number), server);
            let disk = Disk {
                server: ServerId(number),
                path: String::new(),
                weight: 1,
                state: DiskState::In,
                open_number: OpenNumber(1),
            };
            topology.disks.insert(DiskId(number), disk);
        }
        let pool = Pool {
            name: "main".into(),
            redundancy: Redundancy::Replicated {
                replicas: 3,
                min_members: 2,
            },
            failure_domain: FailureDomain::Host,
            pg_count: 64,
            chunk_len_max: 64 << 20,
            in_use: true,
            exceptions: BTreeMap::new(),
        };
        let member = |disk: Option<DiskId>| {
            disk.map(|disk| Member {
                disk,
                state: MemberState::Complete,
                since: Epoch(1),
            })
        };
        let row = |pg| Row {
            epoch: Epoch(1),
            changed_at: Epoch(1),
            members: quarry_common::map::placement::target(topology, POOL, &pool, PgId(pg))
                .into_iter()
                .map(member)
                .collect(),
            holders: Vec::new(),
        };
        let rows = (0..64).map(row).collect();
        map.rows.insert(POOL, rows);
        map.topology.pools.insert(POOL, pool);
        let state = State {
            map,
            ..State::default()
        };
        Fake(Arc::new(Mutex::new(state)))
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    pub async fn client(&self) -> Client {
        self.client_with(Options::default()).await
    }

    pub async fn client_with(&self, options: Options) -> Client {
        self.try_client(options).await.unwrap()
    }

    pub fn file(&self) -> ClientFile {
        let metaservers = self.state().map.topology.metaservers.clone();
        let metaservers = metaservers
            .into_iter()
            .map(|(id, address)| MetaAddress { id, address })
            .collect();
        ClientFile {
            cluster: ClusterId([1; 16]),
            metaservers,
            identity: String::new(),
            user: "tester".into(),
        }
    }

    pub async fn try_client(&self, options: Options) -> quarry_common::Result<Client> {
        let options = Options {
            data_deadline: options.data_deadline.min(Duration::from_secs(20)),
            ..options
        };
        Client::connect_over(Arc::new(self.clone()), self.file(), options).await
    }
}

fn refused() -> Error {
    Error::new(
        Code::Configuration,
        "the server was refused: it has expired",
    )
}

fn unreachable() -> Error {
    Error::new(Code::Unreachable, "the cable is cut")
}

impl Transport for Fake {
    fn meta(&self, to: &Peer, request: &MetaRequest, wait: Duration) -> Pending<'_, MetaAnswer> {
        let mut state = self.state();
        *state.asked.entry(to.server).or_default() += 1;
        if state.faults.silent.contains(&to.server) {
            return Box::pin(async move {
                tokio::time::sleep(wait).await;
                Err(Error::new(Code::Disconnected, "it did not answer"))
            });
        }
        let late = match request.body {
            MetaBody::Mutate { .. } => std::mem::take(&mut state.faults.answer_late),
            MetaBody::Read(_) => state.faults.reads_late,
            _ => Duration::ZERO,
        };
        let answer = if state.faults.meta_refused.contains(&to.server) {
            Err(refused())
        } else if state.faults.meta_others.contains(&to.server) {
            Err(Error::new(Code::OtherServer, "another one answers"))
        } else if state.faults.meta_cut {
            Err(unreachable())
        } else if request.body == MetaBody::Admin(AdminOp::Members) {
            let members = state.faults.members.get(&to.server).cloned();
            let members = AdminReply::Members(members.unwrap_or_default());
            Ok(MetaAnswer {
                version: Version(1),
                epoch: state.map.epoch,
                result: Ok(MetaReply::Admin(members)),
                watched: None,
            })
        } else if state.faults.followers.contains(&to.server) {
            Ok(MetaAnswer {
                version: Version(1),
                epoch: state.map.epoch,
                result: Err(not_leader(None)),
                watched: None,
            })
        } else {
            state.answer(request.clone())
        };
        Box::pin(async move {
            if !late.is_zero() {
                tokio::time::sleep(late).await;
            }
            answer
        })
    }

    fn watch(&self, _: &Peer) -> Pending<'_, InvalidationStream> {
        Box::pin(async { Err(unreachable()) })
    }

    fn data(&self, to: &Peer, request: &DataRequest, _: Duration) -> Pending<'_, DataReply> {
        if self.state().faults.refused.contains(&to.server) {
            return Box::pin(async { Err(refused()) });
        }
        if self.state().faults.cut_off.contains(&to.server) {
            return Box::pin(async { Err(unreachable()) });
        }
        let is_old = self.state().faults.first_release.contains(&to.server);
        if is_old && matches!(request, DataRequest::Batch(_)) {
            return Box::pin(async { Err(Error::new(Code::NotSupported, "upgrade it first")) });
        }
        Box::pin(data::ask(self.clone(), request.clone()))
    }

    fn write(&self, to: &Peer, header: WriteChunk) -> Pending<'_, WriteStream> {
        if self.state().faults.refused.contains(&to.server) {
            return Box::pin(async { Err(refused()) });
        }
        let opened = data::open_write(self, header);
        Box::pin(async move { opened })
    }

    fn read(&self, to: &Peer, header: ReadChunk) -> Pending<'_, ReadStream> {
        if self.state().faults.refused.contains(&to.server) {
            return Box::pin(async { Err(refused()) });
        }
        Box::pin(data::open_read(self.clone(), header))
    }

    fn redeem<'a>(&'a self, ticket: &'a FileTicket) -> Pending<'a, File> {
        let file = data::file(self, ticket);
        Box::pin(async move { file })
    }

    fn connected(&self, _: &Peer) -> bool {
        true
    }

    fn link_info(&self, to: &Peer) -> Option<LinkInfo> {
        let state = self.state();
        Some(LinkInfo {
            revision: if state.faults.first_release.contains(&to.server) {
                Revision::V1
            } else {
                Revision::V2
            },
            round_trip: state.faults.round_trip,
        })
    }

    fn moved(&self, _: &Peer) -> u64 {
        self.state().link_moved
    }
}
