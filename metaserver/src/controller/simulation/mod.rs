//! A seeded simulation of one placement group, with the real state machine and controller and minimal dataservers and
//! clients. It models the data plane of docs/internals/design.md, and runs the real `place`, `complete`, `covers`, planner and
//! receipt checks.
//!
//! Two invariants are checked after every step. *Durable*: every committed chunk is on a disk that is not lost.
//! *Complete*: a member that the map marks complete has every committed chunk. At the end of a run the faults stop and
//! all possible steps are taken. The group must then be clean, and every member must have all chunks.

mod backfill;
mod checks;
mod cluster;
mod steps;
mod traces;
mod walks;
mod writing;

use super::{DiskLiveness, Placement, Planner};
use crate::testing::data::{new_disk, registration};
use crate::testing::{World, beginning, root};
use quarry_common::ids::{ChunkId, DiskId, Epoch, InodeId, PgId, PoolId};
use quarry_common::map::{ClusterMap, EpochRange, MemberState, Pool, Redundancy, Row};
use quarry_common::wire::meta::{Op, OpReply};
use quarry_metaserver_state::cluster::map_state::bootstrap::Bootstrap;
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::machine::command::Action;
use std::collections::BTreeMap;

const POOL: PoolId = PoolId(1);
const PG: PgId = PgId(0);

/// The length of a sealed chunk. It is flushed at length 1.
const FULL: u32 = 2;

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    disks: usize,
    replicas: u8,
    min_members: u8,
    chunks: usize,
    /// The chunks that are committed before the run begins.
    prewritten: usize,
    /// Whether dataservers fence by epoch: they compare epochs again before acknowledging, adopt the epoch of a lister
    /// and refuse older ones, and accept no write between a start and a heartbeat. Without fences, only the receipt
    /// check protects committed data.
    fences: bool,
    crashes: u32,
    losses: u32,
    cuts: u32,
}

/// An event in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// A client refreshes its map.
    Refresh(usize),
    /// The client writes its chunk up to the flush.
    Write(usize),
    /// The client sends the rest.
    Seal(usize),
    /// The client abandons the chunk at its acknowledged length.
    GiveUp(usize),
    /// The hop at that position receives all that the one before it has.
    Receive(usize, usize),
    /// The hop syncs, and acknowledges as much as the next hop has.
    Acknowledge(usize, usize),
    /// The client commits its receipt, subject to the receipt check.
    Commit(usize),
    Crash(usize),
    Restart(usize),
    Lose(usize),
    Cut(usize),
    Join(usize),
    Heartbeat(usize),
    /// The leader marks a disk down, up or out.
    Down(usize),
    Up(usize),
    Out(usize),
    /// A backfilling member lists another disk, fetches a chunk and sends its report, which then arrives.
    List(usize, usize),
    Fetch(usize, usize),
    Report(usize),
    TakeReport(usize),
    /// A disk that left deletes its chunks.
    Delete(usize),
}

/// A disk and its dataserver.
#[derive(Clone, Debug, Default)]
struct Disk {
    up: bool,
    lost: bool,
    /// Partitioned from the metaservers, but not from its peers.
    cut: bool,
    /// The newest epoch of the group that it knows, and the row of its map.
    known: Epoch,
    row: Row,
    durable: Vec<u32>,
    received: Vec<u32>,
    acknowledged: Vec<u32>,
    /// Whether it is in the chunk's pipeline, and whether that broke.
    joined: Vec<bool>,
    broken: Vec<bool>,
    /// The result of its backfill listings.
    listing: Option<Listing>,
    /// The epoch of a completion report in flight.
    report: Option<Epoch>,
    /// The epoch in which the disk may delete, as long as it knows no newer one.
    delete_permit: Option<Epoch>,
}

#[derive(Clone, Debug)]
struct Listing {
    epoch: Epoch,
    covered: Vec<EpochRange>,
    need: Vec<u32>,
}

/// A chunk, its client and its file.
#[derive(Clone, Debug, Default)]
struct Chunk {
    id: ChunkId,
    inode: InodeId,
    map: Row,
    writing: bool,
    ended: bool,
    /// The row with which it is written.
    row: Row,
    sent: u32,
    receipt: u32,
    committed: u32,
}

/// One placement group in a simulated cluster.
struct Group {
    bounds: Bounds,
    world: World,
    planner: Planner,
    livenesses: BTreeMap<DiskId, DiskLiveness>,
    disks: Vec<Disk>,
    chunks: Vec<Chunk>,
    crashes: u32,
    losses: u32,
    cuts: u32,
    /// The steps so far, for the failure message.
    trace: Vec<String>,
}

/// The disk at this index in the order of preference.
fn id(disk: usize) -> DiskId {
    DiskId(disk as u32 + 1)
}

fn at(disk: DiskId) -> usize {
    disk.0 as usize - 1
}

impl Group {
    fn new(bounds: Bounds) -> Group {
        let mut world = World::over(Box::new(quarry_metaserver_store::Memory::new()), None);
        for action in beginning() {
            let action = match action {
                Action::Bootstrap(begin) => Action::Bootstrap(Bootstrap {
                    pool: (POOL, one_group(begin.pool.1, &bounds)),
                    ..begin
                }),
                other => other,
            };
            if let Reply::Session(session) = world.act(action).unwrap() {
                world.session = session;
            }
        }
        for server in 1..=bounds.disks {
            let disk = vec![new_disk("/disk")];
            world.act(registration(server as u32, disk)).unwrap();
        }
        let blank = Disk {
            up: true,
            durable: vec![0; bounds.chunks],
            received: vec![0; bounds.chunks],
            acknowledged: vec![0; bounds.chunks],
            joined: vec![false; bounds.chunks],
            broken: vec![false; bounds.chunks],
            ..Disk::default()
        };
        let mut group = Group {
            bounds,
            world,
            planner: Planner::default(),
            livenesses: (0..bounds.disks)
                .map(|disk| (id(disk), DiskLiveness::Up))
                .collect(),
            disks: vec![blank; bounds.disks],
            chunks: Vec::new(),
            crashes: 0,
            losses: 0,
            cuts: 0,
            trace: Vec::new(),
        };
        group.control();
        let first = match group.world.op(
            &root(),
            Op::GrantRange {
                pool: POOL,
                count: bounds.chunks as u32,
            },
        ) {
            Ok(OpReply::Range(grant)) => grant.range.first,
            other => panic!("{other:?}"),
        };
        for chunk in 0..bounds.chunks {
            let file = group.world.put(InodeId::ROOT, &format!("x{chunk}"), b"");
            group.chunks.push(Chunk {
                id: ChunkId(first.0 + chunk as u64),
                inode: file.inode,
                map: group.row(),
                ..Chunk::default()
            });
        }
        for disk in 0..bounds.disks {
            group.heartbeat(disk);
        }
        for chunk in 0..bounds.prewritten {
            group.prewrite(chunk);
        }
        group.trace.clear();
        group
    }

    /// Writes and commits a chunk without any fault.
    fn prewrite(&mut self, chunk: usize) {
        self.step(Step::Write(chunk));
        self.step(Step::Seal(chunk));
        let hops = self.chunks[chunk].row.present();
        for hop in 0..hops {
            self.step(Step::Receive(chunk, hop));
        }
        for hop in (0..hops).rev() {
            self.step(Step::Acknowledge(chunk, hop));
        }
        self.step(Step::Commit(chunk));
        assert_eq!(self.chunks[chunk].committed, FULL);
    }

    fn map(&self) -> ClusterMap {
        self.world.map()
    }

    /// The group's committed row.
    fn row(&self) -> Row {
        let mut map = self.map();
        map.rows
            .remove(&POOL)
            .map_or_else(Row::default, |mut rows| rows.remove(0))
    }

    fn members(&self) -> Vec<Option<usize>> {
        let row = self.row();
        row.members.iter().map(|m| m.map(|m| at(m.disk))).collect()
    }

    fn is_complete(&self, disk: usize) -> bool {
        let row = self.row();
        let mut members = row.members.iter().flatten();
        members.any(|m| m.disk == id(disk) && m.state == MemberState::Complete)
    }

    /// Whether all members are complete, and there are no holders.
    fn is_clean(&self) -> bool {
        let row = self.row();
        let mut members = row.members.iter().flatten();
        row.holders.is_empty() && members.all(|m| m.state == MemberState::Complete)
    }

    /// Runs the leader's planner on the current liveness of the disks.
    fn control(&mut self) {
        loop {
            let map = self.map();
            let livenesses = &self.livenesses;
            let liveness = |disk: DiskId| livenesses[&disk];
            let Some(Placement { epoch, pool, rows }) = self.planner.plan(&map, &liveness) else {
                return;
            };
            self.world.act(Action::Place { epoch, pool, rows }).unwrap();
        }
    }

    fn heartbeat(&mut self, disk: usize) {
        let row = self.row();
        let found = &mut self.disks[disk];
        if row.epoch >= found.known {
            if row.epoch > found.known {
                found.delete_permit = None;
            }
            found.known = row.epoch;
            let member = row.chain().any(|member| member == id(disk));
            let mut members = row.members.iter().flatten();
            let clean = row.holders.is_empty() && members.all(|m| m.state == MemberState::Complete);
            if clean && !member {
                found.delete_permit = Some(row.epoch);
            }
            found.row = row;
        }
    }

    /// Takes a step if its preconditions hold, and returns whether they did.
    fn step(&mut self, step: Step) -> bool {
        let done = self.try_step(step);
        if done {
            self.trace.push(format!(
                "{step:?} -> {} {:?}",
                self.row().epoch,
                self.members()
            ));
            self.check();
        }
        done
    }
}

/// The pool of the runs: one group, whose disks are preferred in the order of their numbers.
fn one_group(pool: Pool, bounds: &Bounds) -> Pool {
    let order = (0..bounds.disks).map(id).collect();
    Pool {
        pg_count: 1,
        redundancy: Redundancy::Replicated {
            replicas: bounds.replicas,
            min_members: bounds.min_members,
        },
        exceptions: [(0, order)].into(),
        ..pool
    }
}
