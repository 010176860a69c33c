//! The client's model of what each path costs. A path leads to a disk, through the link to its dataserver. There is no
//! IO here.
//!
//! Transfers and the leader's probes feed [`Paths`]. Readers order replicas by their [`PathCost`], and writers choose
//! groups and [heads](pipelines) by it. Among paths of equal cost, long transfers take the one with the shortest queue:
//! see [`read_queue`] and [`write_queue`].

mod estimators;
mod pipelines;
pub(crate) mod read_queue;
pub(super) mod write_queue;

#[cfg(test)]
mod tests;

use self::estimators::TailLatency;
use quarry_common::ids::{DiskId, ServerId};
use quarry_common::retry::Backoff;
use quarry_common::wire::meta::faults::Component;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A transfer leaves a path that takes this many times as long as the others.
const SLOW_FACTOR: f64 = 4.0;

/// How long a disk is avoided after a failure. Each further failure doubles the time.
const AVOIDED_FOR: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(15));

/// How long a disk counts as full after it reported so.
const FULL_FOR: Duration = Duration::from_secs(20);

/// The latest sample makes up one in this many parts of a mean latency, as in TCP's smoothed round trip.
const LATENCY_PARTS: u32 = 8;

/// The kind of operation that a disk performed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoKind {
    /// A chunk read.
    Read,
    /// A chunk write.
    Write,
}

/// The cost of using one path now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PathCost {
    /// The disk has lately refused a write for lack of space.
    pub is_full: bool,
    /// A recent transfer has failed.
    pub is_failing: bool,
    /// The link is broken, and another server relays its traffic.
    pub is_relayed: bool,
    /// The mean time to the first byte of a read.
    pub latency: Option<Duration>,
}

/// The recent observations of all paths. Their size is bounded by the number of disks in the cluster.
#[derive(Debug, Default)]
pub struct Paths {
    disks: HashMap<DiskId, Disk>,
    servers: HashMap<ServerId, Server>,
    /// When each link last carried no reply.
    failed_at: HashMap<pipelines::Link, Instant>,
    /// When the leader first and last named each part as slow or failing.
    blamed: HashMap<Component, (Instant, Instant)>,
    /// When a dataserver last insisted on the order of the map, as releases before 0.5.0 do.
    head_refused_at: Option<Instant>,
    tail_latency: TailLatency,
}

#[derive(Debug, Default)]
struct Disk {
    reads: CircuitBreaker,
    writes: CircuitBreaker,
    full_until: Option<Instant>,
}

/// This client's link to a dataserver.
#[derive(Clone, Copy, Debug, Default)]
struct Server {
    latency: Option<Duration>,
    is_relayed: bool,
    /// When the link was found to carry writes slowly.
    slow_at: Option<Instant>,
}

/// The consecutive failures of a disk, and the pause that they cause.
#[derive(Debug, Default)]
struct CircuitBreaker {
    failures: u32,
    open_until: Option<Instant>,
}

impl Paths {
    /// The cost of the path to a disk of `server`.
    pub fn cost(&self, disk: DiskId, server: ServerId, now: Instant) -> PathCost {
        let link = self.link_to(server);
        let disk = self.disks.get(&disk);
        let is_open = |breaker: &CircuitBreaker| breaker.open_until > Some(now);
        PathCost {
            is_full: disk.is_some_and(|disk| disk.full_until > Some(now)),
            is_failing: disk.is_some_and(|disk| is_open(&disk.reads) || is_open(&disk.writes)),
            is_relayed: link.is_relayed,
            latency: link.latency,
        }
    }

    fn link_to(&self, server: ServerId) -> Server {
        self.servers.get(&server).copied().unwrap_or_default()
    }

    /// The delay after which to send a hedged read.
    pub fn hedge_after(&self) -> Duration {
        self.tail_latency.hedge_after()
    }

    /// Records that an operation on a disk failed.
    pub fn handle_failure(&mut self, disk: DiskId, kind: IoKind, now: Instant) {
        let disk = self.disks.entry(disk).or_default();
        let breaker = match kind {
            IoKind::Read => &mut disk.reads,
            IoKind::Write => &mut disk.writes,
        };
        breaker.open_until = Some(now + AVOIDED_FOR.delay_at(breaker.failures));
        breaker.failures += 1;
    }

    /// Records that a disk reported being full.
    pub fn handle_full(&mut self, disk: DiskId, now: Instant) {
        self.disks.entry(disk).or_default().full_until = Some(now + FULL_FOR);
    }

    /// Records that an operation succeeded. A readable disk may still be full or fail writes.
    pub fn handle_success(&mut self, disk: DiskId, kind: IoKind) {
        match (kind, self.disks.get_mut(&disk)) {
            (IoKind::Read, Some(disk)) => disk.reads = CircuitBreaker::default(),
            (IoKind::Write, Some(_)) => drop(self.disks.remove(&disk)),
            (_, None) => {}
        }
    }

    /// Records the latency of a read.
    pub fn handle_answer(&mut self, server: ServerId, took: Duration) {
        let mean = (self.servers.entry(server).or_default().latency).get_or_insert(took);
        *mean = (*mean * (LATENCY_PARTS - 1) + took) / LATENCY_PARTS;
        self.tail_latency.add(took);
    }

    /// Records whether another server relays the traffic to a dataserver.
    pub fn set_relayed(&mut self, server: ServerId, is_relayed: bool) {
        self.servers.entry(server).or_default().is_relayed = is_relayed;
    }
}
