//! Counts the long chunks that are being written to each disk, so that the next one goes to less busy disks.

use super::Meter;
use quarry_common::ids::{DiskId, ServerId};
use quarry_common::map::Topology;
use quarry_common::sync::lock;
use std::collections::{BTreeMap, HashMap};
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The upper bound of a disk's cost.
pub const COST_MAX: u32 = 1 << 16;

/// A disk that has held up a chunk counts for this long as if it had this many more.
const SLOW_FOR: Duration = Duration::from_secs(30);
const SLOW_CHUNKS: u32 = 16;

/// A chunk is held up if it has taken a second, and this many times as long as usual.
const SLOW_FACTOR: f64 = 3.0;
const SLOW_AFTER: Duration = Duration::from_secs(1);

/// A disk that has missed more completions than this gets fewer chunks.
const MISSED_USUAL: f64 = 2.0;

/// The limit on a disk's lead, in its own chunks. Without one, a slow disk would be made to catch up.
const LEAD_MAX: f64 = 3.0;

/// A lead of one chunk weighs as much as two chunks in flight on a server with one disk.
const LEAD_COST: f64 = 32.0;

#[derive(Default)]
struct Disk {
    chunks: u32,
    /// The chunks per weight that it has taken beyond other disks. A file is finished when its busiest disk is.
    lead: f64,
    /// The stripes that it would have finished since its last one, at the pace of the other disks.
    missed: f64,
    /// Those that it sends on to another member.
    forwarded: u32,
    finished_at: Option<Instant>,
    slow_until: Option<Instant>,
}

#[derive(Default)]
struct State {
    disks: HashMap<DiskId, Disk>,
    /// The rate of all stripes together, and that of one.
    total: Meter,
    single: Meter,
    finished_at: Option<Instant>,
    /// The latest start of a stripe that has finished.
    newest_finished: Option<Instant>,
}

/// The long writes of a client.
#[derive(Default)]
pub struct WriteLoad(Mutex<State>);

impl WriteLoad {
    /// The recent rates of all stripes together and of a single one, in bytes per second.
    pub fn rates(&self) -> Option<(f64, f64)> {
        let state = lock(&self.0);
        state.total.rate().zip(state.single.rate())
    }

    /// The cost of one more chunk for each disk of a busy server. It is relative to their weights, so that they still
    /// fill evenly.
    pub fn costs(&self, topology: &Topology) -> HashMap<DiskId, u32> {
        let (state, now) = (lock(&self.0), Instant::now());
        let chunks = |id| {
            state.disks.get(id).map_or(0, |disk| {
                let late = if disk.slow_until > Some(now) {
                    SLOW_CHUNKS
                } else {
                    (3.0 * (disk.missed - MISSED_USUAL)) as u32
                };
                disk.chunks + late.min(SLOW_CHUNKS)
            })
        };
        let (mut servers, mut heaviest) = (BTreeMap::<ServerId, (u64, u64)>::new(), 1);
        for (id, disk) in &topology.disks {
            let (busy, weight) = servers.entry(disk.server).or_default();
            (*busy, *weight) = (
                *busy + u64::from(chunks(id)),
                *weight + u64::from(disk.weight),
            );
            heaviest = heaviest.max(u64::from(disk.weight));
        }
        let share = |(busy, weight): (u64, u64)| (8 * busy * heaviest).div_ceil(weight.max(1));
        let cost = |(id, disk): (_, &quarry_common::map::Disk)| {
            let load = share((chunks(id).into(), disk.weight.into()))
                + share(servers[&disk.server])
                + state
                    .disks
                    .get(id)
                    .map_or(0, |disk| (LEAD_COST * disk.lead * heaviest as f64) as u64);
            // Squared, because a pipeline is as slow as its busiest member.
            (load > 0).then(|| {
                (
                    *id,
                    load.saturating_pow(2).div_ceil(16).min(COST_MAX.into()) as u32,
                )
            })
        };
        topology.disks.iter().filter_map(cost).collect()
    }

    /// Records that these disks were chosen for a long chunk.
    pub fn handle_chosen(&self, topology: &Topology, members: &[DiskId]) {
        let (disks, mut excess) = (&mut lock(&self.0).disks, 0.0f64);
        for id in members {
            let step = topology
                .disks
                .get(id)
                .map_or(0.0, |disk| 1.0 / f64::from(disk.weight.max(1)));
            let lead = &mut disks.entry(*id).or_default().lead;
            *lead += step;
            excess = excess.max(*lead - LEAD_MAX * step);
        }
        disks
            .values_mut()
            .for_each(|disk| disk.lead = (disk.lead - excess).max(0.0));
    }

    /// The number of chunks that a disk sends on to another member.
    pub fn forwarded(&self, disk: DiskId) -> u32 {
        lock(&self.0)
            .disks
            .get(&disk)
            .map_or(0, |disk| disk.forwarded)
    }

    /// Counts a chunk until the result is dropped.
    pub fn begin<'a>(&'a self, members: &'a [DiskId]) -> Pipeline<'a> {
        let mut state = lock(&self.0);
        for id in members {
            let disk = state.disks.entry(*id).or_default();
            disk.chunks += 1;
            disk.forwarded += u32::from(members.last() != Some(id));
        }
        Pipeline {
            load: self,
            members,
            began: Instant::now(),
        }
    }
}

/// A chunk that is being written.
pub struct Pipeline<'a> {
    load: &'a WriteLoad,
    members: &'a [DiskId],
    began: Instant,
}

impl Pipeline<'_> {
    /// Records that a stripe of `len` bytes is durable. The time of any other chunk depends on its source.
    pub fn finish_stripe(&self, len: u64) {
        let (mut state, now) = (lock(&self.load.0), Instant::now());
        let since = state
            .finished_at
            .replace(now)
            .map_or(self.began, |at| at.max(self.began));
        state.total.add(len, now - since);
        state.single.add(len, now - self.began);
        state.newest_finished = state.newest_finished.max(Some(self.began));
        let replicas: u32 = state.disks.values().map(|disk| disk.chunks).sum();
        for (id, disk) in &mut state.disks {
            if self.members.contains(id) {
                (disk.finished_at, disk.missed) = (Some(now), 0.0);
            } else {
                disk.missed +=
                    f64::from(disk.chunks) * self.members.len() as f64 / f64::from(replicas);
            }
        }
    }

    /// Completes when later stripes have overtaken this one by far, and a member has finished none meanwhile. `len`
    /// returns its length, if it is a stripe.
    pub async fn overtaken(&self, len: impl Fn() -> Option<u64>) {
        sleep(SLOW_AFTER).await;
        while !len().is_some_and(|len| self.blame(len)) {
            sleep(SLOW_AFTER / 4).await;
        }
    }

    fn blame(&self, len: u64) -> bool {
        let (mut state, took) = (lock(&self.load.0), self.began.elapsed());
        let mut is_blamed = false;
        if state.single.rate() > Some(SLOW_FACTOR * len as f64 / took.as_secs_f64())
            && state.newest_finished > Some(self.began + took / 8)
        {
            for id in self.members {
                let disk = state.disks.entry(*id).or_default();
                if disk.finished_at < Some(self.began) {
                    (disk.slow_until, is_blamed) = (Some(Instant::now() + SLOW_FOR), true);
                }
            }
        }
        is_blamed
    }
}

impl Drop for Pipeline<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.load.0);
        for id in self.members {
            let disk = state.disks.entry(*id).or_default();
            disk.chunks -= 1;
            if disk.chunks == 0 {
                disk.missed = 0.0;
            }
            disk.forwarded -= u32::from(self.members.last() != Some(id));
        }
    }
}
