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
pub const COST_MAX: u32 = 1 << 12;

/// A disk that has held up a chunk counts for this long as if it had this many more.
const SLOW_FOR: Duration = Duration::from_secs(30);
const SLOW_CHUNKS: u32 = 8;

/// A chunk is held up if it has taken a second, and this many times as long as usual.
const SLOW_FACTOR: f64 = 3.0;
const PATIENCE: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Disk {
    chunks: u32,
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
                disk.chunks + SLOW_CHUNKS * u32::from(disk.slow_until > Some(now))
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
            let load =
                share((chunks(id).into(), disk.weight.into())) + share(servers[&disk.server]);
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
        for id in self.members {
            state.disks.entry(*id).or_default().finished_at = Some(now);
        }
    }

    /// Completes when later stripes have overtaken this one by far, and a member has finished none meanwhile. `len`
    /// returns its length, if it is a stripe.
    pub async fn overtaken(&self, len: impl Fn() -> Option<u64>) {
        sleep(PATIENCE).await;
        while !len().is_some_and(|len| self.blame(len)) {
            sleep(PATIENCE / 4).await;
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
            disk.forwarded -= u32::from(self.members.last() != Some(id));
        }
    }
}
