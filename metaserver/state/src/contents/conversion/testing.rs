//! Test fixtures for an erasure pool and conversions, in place of the leader's worker and the dataservers.

use super::{Conversion, Target, Totals, locate, totals};
use crate::cluster::map_state::keys::keys_of;
use crate::cluster::map_state::pools::Create;
use crate::format::keys::{self, SystemKey};
use crate::format::records::{ChunkRecord, Record, Storage};
use crate::machine::command::Action;
use crate::testing::consistency::each;
use crate::testing::data::POOL;
use crate::testing::{World, root};
use quarry_common::checksum::Crc;
use quarry_common::erasure::{FragmentIndex, Scheme};
use quarry_common::ids::{ChunkId, DiskId, PgId, PoolId, SessionId};
use quarry_common::token::receipt::Durable;
use quarry_common::token::{DurableFragment, FragmentReceipt, Key, Receipt, SignedFragment};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{Op, OpReply};
use quarry_metaserver_store::{Family, KvRead};
use std::collections::BTreeMap;

/// The pool of [`World::add_erasure_pool`], and its number of placement groups.
pub(crate) const COLD: PoolId = PoolId(2);
pub(crate) const COLD_GROUPS: u32 = 4;

pub(crate) fn scheme() -> Scheme {
    Scheme::new(2, 2).unwrap()
}

impl World {
    /// Raises the feature level, and adds and places a 2+2 pool. Needs at least four disks.
    pub fn add_erasure_pool(&mut self) -> PoolId {
        let create = Action::CreatePool(Create {
            name: "cold".into(),
            scheme: scheme(),
            pg_count: COLD_GROUPS,
        });
        for action in [Action::RaiseFeatureLevel(FeatureLevel::V2.0), create] {
            self.act(action).unwrap();
        }
        let map = self.map();
        let row = |pg: u32| {
            let disks = map.topology.disks.keys().copied().cycle();
            let members = disks.skip(pg as usize).take(scheme().fragments());
            (PgId(pg), members.map(Some).collect())
        };
        let place = Action::Place {
            epoch: map.epoch,
            pool: COLD,
            rows: (0..COLD_GROUPS).map(row).collect(),
        };
        self.act(place).unwrap();
        COLD
    }

    /// Opens a session like the leader's own, and returns it with a chunk id of `pool`.
    pub fn worker_session(&mut self, pool: PoolId) -> (SessionId, ChunkId) {
        let (client, session) = (self.session, self.open_session());
        self.session = session;
        let granted = self.op(&root(), Op::GrantRange { pool, count: 1 });
        self.session = client;
        match granted.unwrap() {
            OpReply::Range(grant) => (session, grant.range.first),
            other => panic!("{other:?}"),
        }
    }

    fn signing_key(&self, disk: DiskId) -> Key {
        let server = self.map().topology.disks[&disk].server;
        keys_of(&*self.kv, server).unwrap().receipt.unwrap()
    }

    /// The receipt for fragments of `fragment_len` bytes on the current members.
    pub fn fragment_receipt(&self, chunk: ChunkId, fragment_len: u32) -> FragmentReceipt {
        let map = self.map();
        let row = map.locate(COLD, chunk).unwrap().1;
        let sign = |(index, disk): (u8, DiskId)| {
            let durable = DurableFragment {
                pool: COLD,
                chunk,
                epoch: row.epoch,
                index: FragmentIndex(index),
                len: fragment_len,
                crc: Crc(100 + u32::from(index)),
            };
            SignedFragment {
                crc: durable.crc,
                mac: durable.sign(&self.signing_key(disk), disk),
            }
        };
        FragmentReceipt {
            pool: COLD,
            chunk,
            epoch: row.epoch,
            fragment_len,
            fragments: (0u8..).zip(row.chain()).map(sign).collect(),
        }
    }

    /// The receipt for replicas with these bytes on the current members.
    pub fn replica_receipt(&self, (pool, chunk): (PoolId, ChunkId), len: u32, crc: Crc) -> Receipt {
        let map = self.map();
        let row = map.locate(pool, chunk).unwrap().1;
        let durable = Durable {
            pool,
            chunk,
            epoch: row.epoch,
            len,
            crc,
        };
        let sign = |disk: DiskId| durable.sign(&self.signing_key(disk), disk);
        durable.receipt(row.chain().map(sign).collect())
    }

    /// The conversion that a worker proposes after it has copied the current bytes of `source` to `target`.
    pub fn conversion(&self, source: ChunkId, target: (PoolId, ChunkId)) -> Conversion {
        let found = locate(&*self.kv, (POOL, source)).unwrap().unwrap();
        let to = match target.0 {
            COLD => {
                Target::Fragments(self.fragment_receipt(target.1, scheme().fragment_len(found.len)))
            }
            _ => Target::Replicas(self.replica_receipt(target, found.len, found.crc)),
        };
        Conversion {
            source: (POOL, source),
            from: found.stored,
            len: found.len,
            crc: found.crc,
            to,
        }
    }

    /// Converts a chunk that no session can commit to fragments, and returns its target.
    pub fn convert(&mut self, source: ChunkId) -> ChunkId {
        self.convert_to(source, COLD)
    }

    /// Converts such a chunk to the form of `pool`, and returns its target.
    pub fn convert_to(&mut self, source: ChunkId, pool: PoolId) -> ChunkId {
        let (session, target) = self.worker_session(pool);
        let convert = Action::Convert {
            session,
            conversion: self.conversion(source, (pool, target)),
        };
        self.act(convert).unwrap();
        self.end_session(session);
        target
    }
}

/// Lists the inconsistencies in the forwarding records and the totals.
pub(crate) fn faults(state: &dyn KvRead) -> Vec<String> {
    let mut records = BTreeMap::new();
    each(state, Family::Chunks, |key, value| {
        let record = ChunkRecord::from_bytes(value).unwrap();
        if record.storage != Storage::Replicas {
            records.insert(keys::parse_chunk(key).unwrap(), record);
        }
    });
    let exists = |family: Family, key: Vec<u8>| state.get(family, &key).unwrap().is_some();
    let mut faults = Vec::new();
    let mut counted = BTreeMap::from([(COLD, Totals::default())]);
    for (&(pool, chunk), record) in &records {
        if let Some(target) = record.forwarded_to() {
            let is_right = records.get(&target).is_some_and(|it| {
                it.is_target() && (it.references, it.len, it.crc) == (1, record.len, record.crc)
            });
            if !is_right || exists(Family::Doomed, keys::doomed(target.0, target.1)) {
                faults.push(format!(
                    "{chunk} is forwarded to {target:?}, which is not kept"
                ));
            }
        }
        let listed = keys::system(SystemKey::Unreferenced(pool, chunk));
        if record.references == 0
            && !exists(Family::System, listed)
            && !exists(Family::Doomed, keys::doomed(pool, chunk))
        {
            faults.push(format!("{chunk} is unreferenced and will not be collected"));
        }
        if let Storage::Fragments { len, crcs } = &record.storage
            && record.references > 0
        {
            let sum = counted.entry(pool).or_default();
            sum.chunks += 1;
            sum.bytes += u64::from(record.len);
            sum.fragment_bytes += u64::from(*len) * crcs.len() as u64;
        }
    }
    for (pool, counted) in counted {
        let kept = totals(state, pool).unwrap();
        if kept != counted {
            faults.push(format!("pool {pool} has {counted:?} and records {kept:?}"));
        }
    }
    faults
}
