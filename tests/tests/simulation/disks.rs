//! The data plane: disks that store and sign chunks, placement groups that change, backfill and garbage collection.
//!
//! It is harsher than the real one. Disks accept writes under any earlier map, a backfill copies only what the shards
//! list as referenced, and every shard is offered every chunk for deletion, without a grace period.

use crate::leader::Leader;
use crate::world::{World, lock};
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, DiskId, OpenNumber, PgId, PoolId, ServerId, ShardId, Version};
use quarry_common::map::{ClusterMap, MemberState};
use quarry_common::token::MemberMac;
use quarry_common::token::receipt::Durable;
use quarry_common::wire::data::WriteTarget;
use quarry_common::wire::meta::{Complete, DiskReport, Registration};
use quarry_common::{Code, Error, Result};
use quarry_metaserver::intershard::Host;
use quarry_metaserver::kv::{Family, read_all};
use quarry_metaserver::plane;
use quarry_metaserver::state::command::Action;
use quarry_metaserver::state::gc::{self, ChunkStatus};
use quarry_metaserver::state::keys;
use quarry_metaserver::state::map_state::{self, keys::keys_of, split::Split};
use quarry_metaserver::state::records::{ChunkRecord, Record};
use quarry_metaserver::state::session::OpenRanges;
use std::collections::{BTreeMap, BTreeSet};

pub const POOL: PoolId = PoolId(1);

/// The number of placement groups at the start.
pub const PG_COUNT: u32 = 2;

/// Each disk has the number of its dataserver.
const DISKS: [DiskId; 4] = [DiskId(1), DiskId(2), DiskId(3), DiskId(4)];

#[derive(Default)]
pub struct Disks {
    /// The disks that have each chunk.
    replicas: BTreeMap<ChunkId, BTreeSet<DiskId>>,
    /// The maps that came before a change of members.
    earlier_maps: Vec<ClusterMap>,
}

impl World {
    /// The cluster map in shard 0.
    pub fn map(&self) -> ClusterMap {
        map_state::load(&self.group(ShardId::FIRST).kv).unwrap()
    }

    /// Registers the dataservers, and places the pool on the first three.
    pub fn set_up_disks(&self) {
        for DiskId(number) in DISKS {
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
                address: format!("127.0.0.1:{number}"),
                host: format!("host-{number}"),
                rack: "rack".into(),
                zone: "zone".into(),
                disks: vec![disk],
            };
            let register = Action::Register {
                server: ServerId(number),
                registration,
                secret: [number as u8; 32],
            };
            self.set_up(ShardId::FIRST, register);
        }
        let members: Vec<_> = DISKS[..3].iter().copied().map(Some).collect();
        let place = Action::Place {
            epoch: self.map().epoch,
            pool: POOL,
            rows: (0..PG_COUNT)
                .map(|pg| (PgId(pg), members.clone()))
                .collect(),
        };
        self.set_up(ShardId::FIRST, place);
    }

    /// Stores a chunk on the members that the writer's map shows, and returns their signatures.
    pub fn write_chunk(&self, target: &WriteTarget, len: u32, crc: Crc) -> Result<Vec<MemberMac>> {
        let (map, mut disks) = (self.map(), lock(&self.disks));
        let members_in = |map: &ClusterMap| {
            let (_, row) = map.locate(POOL, target.chunk).ok()?;
            (row.epoch == target.pg_epoch).then(|| row.chain().collect::<Vec<_>>())
        };
        let members = match members_in(&map) {
            Some(members) => members,
            None if self.chance(50) => return Err(Error::new(Code::OldMap, "the map is old")),
            None => disks.earlier_maps.iter().find_map(members_in).unwrap(),
        };
        let replicas = members.iter().copied().collect();
        let is_new = disks.replicas.insert(target.chunk, replicas).is_none();
        assert!(is_new, "chunk {} was written twice", target.chunk);
        let durable = Durable {
            pool: POOL,
            chunk: target.chunk,
            epoch: target.pg_epoch,
            len,
            crc,
        };
        let sign = |disk: DiskId| {
            let keys = keys_of(&self.group(ShardId::FIRST).kv, ServerId(disk.0)).unwrap();
            durable.sign(&keys.receipt.unwrap(), disk)
        };
        Ok(members.into_iter().map(sign).collect())
    }

    /// The chunks that some shard refers to. Each must be of that shard's slot.
    fn referenced(&self) -> BTreeSet<ChunkId> {
        let mut referenced = BTreeSet::new();
        for shard in self.shards() {
            let read = |key: &[u8], value: &[u8]| {
                let (_, chunk) = keys::parse_chunk(key)?;
                assert_eq!(chunk.shard(), shard, "the shard that counts {chunk}");
                Ok((ChunkRecord::from_bytes(value)?.references > 0).then_some(chunk))
            };
            let chunks = read_all(&self.group(shard).kv, Family::Chunks, &[], read).unwrap();
            referenced.extend(chunks.into_iter().flatten());
        }
        referenced
    }

    /// Asserts that every referenced chunk is on all complete members of its placement group.
    pub fn check_referenced_chunks(&self) {
        let map = self.map();
        for chunk in self.referenced() {
            self.check_replicas(&map, chunk);
        }
    }

    pub fn check_replicas(&self, map: &ClusterMap, chunk: ChunkId) {
        let disks = lock(&self.disks);
        let Some(replicas) = disks.replicas.get(&chunk) else {
            panic!("the referenced chunk {chunk} was collected");
        };
        let (_, row) = map.locate(POOL, chunk).unwrap();
        for member in row.members.iter().flatten() {
            let is_lacking =
                member.state == MemberState::Complete && !replicas.contains(&member.disk);
            assert!(!is_lacking, "{member:?} lacks the referenced chunk {chunk}");
        }
    }

    /// Whether the disks have no garbage, and all members are complete.
    pub fn are_disks_settled(&self) -> bool {
        let stored: BTreeSet<ChunkId> = lock(&self.disks).replicas.keys().copied().collect();
        stored == self.referenced() && filling(&self.map()).is_empty()
    }
}

/// The reports that the backfilling members owe.
fn filling(map: &ClusterMap) -> Vec<Complete> {
    let mut reports = Vec::new();
    for (pg, row) in (0..).map(PgId).zip(&map.rows[&POOL]) {
        let members = row.members.iter().flatten();
        for member in members.filter(|member| member.state == MemberState::Filling) {
            reports.push(Complete {
                disk: member.disk,
                pool: POOL,
                pg,
                epoch: row.epoch,
            });
        }
    }
    reports
}

impl Leader {
    /// In shard 0: replaces a member of a placement group now and then, or splits the groups.
    pub async fn change_map(&self) -> Result<()> {
        let world = &self.world;
        if !world.fault(30) {
            return Ok(());
        }
        let map = world.map();
        let rows = &map.rows[&POOL];
        let action = if world.chance(10) {
            let (pool, from) = (POOL, PG_COUNT);
            Action::Split(Split { pool, from })
        } else {
            let pg = world.number(0..rows.len() as u64) as usize;
            let mut members: Vec<_> = rows[pg].chain().map(Some).collect();
            let spare = DISKS
                .into_iter()
                .find(|disk| !members.contains(&Some(*disk)));
            members[world.number(0..3) as usize] = spare;
            Action::Place {
                epoch: map.epoch,
                pool: POOL,
                rows: vec![(PgId(pg as u32), members)],
            }
        };
        lock(&world.disks).earlier_maps.push(map);
        self.propose(Version::default(), action).await.map(drop)
    }

    /// In shard 0: backfills the members that need it.
    pub async fn backfill(&self) -> Result<()> {
        let world = &self.world;
        let map = world.map();
        for report in filling(&map) {
            let mut from = None;
            loop {
                let (chunks, next) = plane::list_group(self, &map, (POOL, report.pg), from).await?;
                for listed in chunks {
                    // It may have become garbage since.
                    if let Some(replicas) = lock(&world.disks).replicas.get_mut(&listed.chunk) {
                        replicas.insert(report.disk);
                    }
                }
                from = next;
                if from.is_none() {
                    break;
                }
            }
            let complete = Action::Complete(vec![report]);
            self.propose(Version::default(), complete).await?;
            world.count("backfills");
            world.check_referenced_chunks();
        }
        Ok(())
    }

    /// Offers all chunks on the disks for deletion, and deletes those that this shard marks.
    pub async fn collect_garbage(&self) -> Result<()> {
        let world = &self.world;
        let stored = lock(&world.disks)
            .replicas
            .keys()
            .copied()
            .collect::<Vec<_>>();
        if !self.with_status(&stored, ChunkStatus::Nobodys)?.is_empty() {
            let all = stored.iter().map(|chunk| (POOL, *chunk)).collect();
            self.propose(Version::default(), Action::Doom(all)).await?;
        }
        let chunks = self.with_status(&stored, ChunkStatus::Doomed)?;
        if chunks.is_empty() {
            return Ok(());
        }
        for (_, chunk) in &chunks {
            lock(&world.disks).replicas.remove(chunk);
            world.count("collected-chunks");
        }
        world.check_referenced_chunks();
        for disk in DISKS.map(Some) {
            let chunks = chunks.clone();
            let gone = Action::Gone { disk, chunks };
            self.propose(Version::default(), gone).await?;
        }
        Ok(())
    }

    fn with_status(
        &self,
        chunks: &[ChunkId],
        wanted: ChunkStatus,
    ) -> Result<Vec<(PoolId, ChunkId)>> {
        let view = self.view();
        let (map, open) = (map_state::load(&*view)?, OpenRanges::of(&*view));
        let mut found = Vec::new();
        for chunk in chunks {
            if gc::chunk_status(&map.topology, &open, POOL, *chunk)? == wanted {
                found.push((POOL, *chunk));
            }
        }
        Ok(found)
    }
}
