//! Counts the long chunks that are being written to each disk, so that the next one goes to less busy disks.

use super::SLOW_FACTOR;
use super::estimators::Throughput;
use quarry_common::ids::{DiskId, ServerId};
use quarry_common::map::{self, Topology};
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The upper bound of a disk's cost.
pub const COST_MAX: u32 = 1 << 16;

/// Costs are integers. This factor lets them distinguish loads of half a chunk.
const COST_RESOLUTION: f64 = 4.0;

/// A disk that has held up a chunk counts for this long as if it had this many more.
const SLOW_FOR: Duration = Duration::from_secs(30);
const SLOW_CHUNKS: f64 = 16.0;

/// No chunk counts as held up before it has taken this long.
const SLOW_AFTER: Duration = Duration::from_secs(1);

/// A disk may miss this many completions. Each further one counts as that many chunks in its queue.
const MISSED_USUAL: f64 = 2.0;
const CHUNKS_PER_MISSED: f64 = 3.0;

/// The limit on a disk's lead, in its own chunks. Without one, a slow disk would be made to catch up.
const LEAD_MAX: f64 = 3.0;

/// A lead of one chunk adds this many chunks to a disk's load. A chunk in flight on a server with one disk adds two.
const LEAD_CHUNKS: f64 = 4.0;

/// A later spread chunk has overtaken one only if it began after this part of the other's time.
const HEAD_START_PARTS: u32 = 8;

#[derive(Default)]
struct Disk {
    chunks: u32,
    /// The chunks per weight that it has taken beyond other disks. A file is finished when its busiest disk is.
    lead: f64,
    /// The spread chunks that it would have finished since its last one, at the pace of the other disks.
    missed: f64,
    /// The chunks in flight that the disk sends on to another member.
    forwarded: u32,
    finished_at: Option<Instant>,
    slow_until: Option<Instant>,
}

impl Disk {
    /// The chunks in flight, plus a penalty if the disk is late.
    fn queue_len(&self, now: Instant) -> f64 {
        let penalty = if self.slow_until > Some(now) {
            SLOW_CHUNKS
        } else {
            (CHUNKS_PER_MISSED * (self.missed - MISSED_USUAL)).clamp(0.0, SLOW_CHUNKS)
        };
        f64::from(self.chunks) + penalty
    }
}

/// The queue of a disk or a server, and its weight in the cluster map.
#[derive(Default)]
struct Share {
    chunks: f64,
    weight: f64,
}

impl Share {
    fn per_weight(&self) -> f64 {
        self.chunks / self.weight.max(1.0)
    }
}

#[derive(Default)]
struct State {
    disks: HashMap<DiskId, Disk>,
    /// The rate of all spread chunks together, and that of one.
    total: Throughput,
    single: Throughput,
    finished_at: Option<Instant>,
    /// The latest start of a spread chunk that has finished.
    newest_finished: Option<Instant>,
}

/// The long writes of a client.
#[derive(Default)]
pub struct WriteQueue(Mutex<State>);

impl WriteQueue {
    /// The recent rates of all spread chunks together and of a single one, in bytes per second.
    pub fn rates(&self) -> Option<(f64, f64)> {
        let state = lock(&self.0);
        state.total.rate().zip(state.single.rate())
    }

    /// The cost of one more chunk for each disk that is not idle.
    ///
    /// A disk's load is the sum of its own queue, its server's queue and its lead, each divided by the weight, so that
    /// disks still fill evenly. The cost is the square of the load, because a pipeline is as slow as its busiest member.
    pub fn costs(&self, topology: &Topology) -> HashMap<DiskId, u32> {
        let state = lock(&self.0);
        let now = Instant::now();
        let queue_of = |id: &DiskId| state.disks.get(id).map_or(0.0, |disk| disk.queue_len(now));
        let mut servers = HashMap::<ServerId, Share>::new();
        let mut heaviest = 1.0f64;
        for (id, disk) in &topology.disks {
            let server = servers.entry(disk.server).or_default();
            server.chunks += queue_of(id);
            server.weight += f64::from(disk.weight);
            heaviest = heaviest.max(disk.weight.into());
        }
        let cost = |(id, disk): (&DiskId, &map::Disk)| {
            let own = Share {
                chunks: queue_of(id),
                weight: disk.weight.into(),
            };
            let lead = state.disks.get(id).map_or(0.0, |disk| disk.lead);
            let per_weight =
                own.per_weight() + servers[&disk.server].per_weight() + LEAD_CHUNKS * lead;
            // In chunks on the heaviest disk.
            let load = per_weight * heaviest;
            let cost = (COST_RESOLUTION * load * load).round() as u32;
            (cost > 0).then_some((*id, cost.min(COST_MAX)))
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
    load: &'a WriteQueue,
    members: &'a [DiskId],
    began: Instant,
}

impl Pipeline<'_> {
    /// Records that a spread chunk of `len` bytes is durable. The time of any other chunk depends on its source.
    pub fn finish_spread_chunk(&self, len: u64) {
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

    /// Completes when later spread chunks have overtaken this one by far, and a member has finished none meanwhile. `len`
    /// returns its length, if it is a spread chunk.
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
            && state.newest_finished > Some(self.began + took / HEAD_START_PARTS)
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Disks from id 0 on, each with its server and weight.
    fn topology(disks: &[(u32, u32)]) -> Topology {
        let mut topology = Topology::default();
        for (id, (server, weight)) in disks.iter().enumerate() {
            let disk = map::Disk {
                server: ServerId(*server),
                weight: *weight,
                path: String::new(),
                state: map::DiskState::In,
                open_number: quarry_common::ids::OpenNumber(1),
            };
            topology.disks.insert(DiskId(id as u32), disk);
        }
        topology
    }

    #[test]
    fn a_chunk_raises_the_cost_of_its_disk_most_and_that_of_its_server_less() {
        let topology = topology(&[(1, 10), (1, 10), (2, 10)]);
        let queue = WriteQueue::default();
        let pipeline = queue.begin(&[DiskId(0)]);
        let costs = queue.costs(&topology);
        assert!(costs[&DiskId(0)] > costs[&DiskId(1)], "{costs:?}");
        assert!(!costs.contains_key(&DiskId(2)));
        drop(pipeline);
        assert!(queue.costs(&topology).is_empty());
    }

    #[test]
    fn the_cheapest_disks_fill_in_proportion_to_their_weights() {
        let topology = topology(&[(1, 10), (2, 20), (3, 30)]);
        let queue = WriteQueue::default();
        let mut counts = [0u32; 3];
        for _ in 0..600 {
            let costs = queue.costs(&topology);
            let disks = topology.disks.keys();
            let cheapest = *disks.min_by_key(|id| costs.get(id)).unwrap();
            queue.handle_chosen(&topology, &[cheapest]);
            counts[cheapest.0 as usize] += 1;
        }
        for (count, expected) in counts.into_iter().zip([100, 200, 300]) {
            assert!(count.abs_diff(expected) <= 5, "{counts:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_disk_that_falls_behind_costs_more_than_one_with_the_same_queue() {
        let topology = topology(&[(1, 10), (2, 10)]);
        let queue = WriteQueue::default();
        let _late = queue.begin(&[DiskId(0)]);
        for _ in 0..10 {
            queue.begin(&[DiskId(1)]).finish_spread_chunk(4 << 20);
        }
        let _prompt = queue.begin(&[DiskId(1)]);
        let costs = queue.costs(&topology);
        assert!(costs[&DiskId(0)] > 10 * costs[&DiskId(1)], "{costs:?}");
    }
}
