//! Decides which conversions run at once, without IO or clock.
//!
//! The width follows the number of disks. Each disk and each server takes part in a limited number of jobs, so one that
//! is slow ties up only those, and the other jobs overtake them.

use quarry_common::ids::{DiskId, ServerId};
use std::collections::{HashMap, VecDeque};
use std::time::Duration;

/// The slots of a job. One for a short chunk takes a single slot, since its time goes into round trips and syncs.
const JOB_SLOTS: usize = 4;

/// One job runs for this many disks, within these limits.
const DISKS_PER_JOB: usize = 6;
const JOBS_MIN: usize = 2;
const JOBS_MAX: usize = 2_048;

/// The jobs in which one disk takes part, and the same for the average disk of a server.
const DISK_JOBS_MAX: usize = 4;
const MEAN_DISK_JOBS_MAX: usize = 2;

/// A server is the worker of one job for this many of its disks.
const DISKS_PER_WORKER: usize = 3;

/// The jobs that wait, in addition to one for each that may run.
const LOOKAHEAD: usize = 128;

/// If the queue is full of jobs whose sources are busy, those that have waited this long make way.
const DEFER_AFTER: Duration = Duration::from_secs(10);

/// After this many busy placement groups, a job waits for another one to end.
pub const BUSY_GROUPS_MAX: usize = 16;

/// A job that has not started.
#[derive(Debug)]
pub struct Waiting<T> {
    pub job: T,
    /// The disk that it reads most from.
    pub source: Option<DiskId>,
    pub is_short: bool,
    /// The job's memory, as a multiple of that of a plain job.
    pub size: usize,
    pub since: Duration,
}

/// A job that leaves the queue.
#[derive(Debug)]
pub enum Popped<T> {
    /// The job may start in a group that [fits](Queue::fits), or be put back.
    Ready(Waiting<T>),
    /// The job is left to the next pass.
    Deferred(T),
}

/// The part of the cluster that a running job occupies.
#[derive(Debug)]
pub struct Slots {
    resources: Vec<Resource>,
    count: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Resource {
    Cluster,
    Disk(DiskId),
    Server(ServerId),
    Worker(ServerId),
}

/// The waiting jobs of a shard, and the slots of its running ones.
#[derive(Debug)]
pub struct Queue<T> {
    servers: HashMap<DiskId, ServerId>,
    disk_counts: HashMap<ServerId, usize>,
    used: HashMap<Resource, usize>,
    waiting: VecDeque<Waiting<T>>,
    waiting_size: usize,
}

impl<T> Default for Queue<T> {
    fn default() -> Queue<T> {
        Queue {
            servers: HashMap::new(),
            disk_counts: HashMap::new(),
            used: HashMap::new(),
            waiting: VecDeque::new(),
            waiting_size: 0,
        }
    }
}

impl<T> Queue<T> {
    /// Sets the disks that are in service.
    pub fn set_disks(&mut self, disks: impl Iterator<Item = (DiskId, ServerId)>) {
        self.servers = disks.collect();
        self.disk_counts.clear();
        for server in self.servers.values() {
            *self.disk_counts.entry(*server).or_default() += 1;
        }
    }

    /// The number of jobs that run at once.
    pub fn width(&self) -> usize {
        (self.servers.len() / DISKS_PER_JOB).clamp(JOBS_MIN, JOBS_MAX)
    }

    /// The interval at which finished jobs commit together, and thus share Raft entries.
    pub fn commit_interval(&self) -> Duration {
        Duration::from_millis(self.width().min(200) as u64)
    }

    fn has_space(&self, resource: Resource) -> bool {
        let disks = |server| self.disk_counts.get(&server).copied().unwrap_or(1);
        let jobs = match resource {
            Resource::Cluster => self.width(),
            Resource::Disk(_) => DISK_JOBS_MAX,
            Resource::Server(server) => disks(server) * MEAN_DISK_JOBS_MAX,
            Resource::Worker(server) => (disks(server) / DISKS_PER_WORKER).max(JOBS_MIN),
        };
        self.used
            .get(&resource)
            .is_none_or(|used| *used < jobs * JOB_SLOTS)
    }

    fn resources_of(&self, disk: DiskId) -> impl Iterator<Item = Resource> + use<T> {
        let server = self.servers.get(&disk).copied().map(Resource::Server);
        server.into_iter().chain([Resource::Disk(disk)])
    }

    fn is_free(&self, disk: DiskId) -> bool {
        self.resources_of(disk)
            .all(|resource| self.has_space(resource))
    }

    fn worker_of(&self, members: &[DiskId]) -> Option<Resource> {
        self.servers
            .get(members.first()?)
            .copied()
            .map(Resource::Worker)
    }

    /// Whether the scan should find further jobs.
    pub fn wants_more(&self) -> bool {
        self.waiting_size < self.width() + LOOKAHEAD
    }

    /// Adds a job at the end.
    pub fn push(&mut self, waiting: Waiting<T>) {
        self.waiting_size += waiting.size;
        self.waiting.push_back(waiting);
    }

    /// Returns a job for which no group was free.
    pub fn put_back(&mut self, waiting: Waiting<T>) {
        self.waiting_size += waiting.size;
        self.waiting.push_front(waiting);
    }

    /// Takes the first job whose source is free, if another one may run.
    pub fn pop(&mut self, now: Duration) -> Option<Popped<T>> {
        if !self.has_space(Resource::Cluster) {
            return None;
        }
        let is_ready = |waiting: &Waiting<T>| waiting.source.is_none_or(|disk| self.is_free(disk));
        let ready = self.waiting.iter().position(is_ready);
        if ready.is_none() && (self.wants_more() || now < self.waiting.front()?.since + DEFER_AFTER)
        {
            return None;
        }
        let waiting = self.waiting.remove(ready.unwrap_or(0))?;
        self.waiting_size -= waiting.size;
        Some(match ready {
            Some(_) => Popped::Ready(waiting),
            None => Popped::Deferred(waiting.job),
        })
    }

    /// Whether a job may write to these members, of which the first is its worker.
    pub fn fits(&self, members: &[DiskId]) -> bool {
        self.worker_of(members)
            .is_none_or(|worker| self.has_space(worker))
            && members.iter().all(|disk| self.is_free(*disk))
    }

    /// Takes the slots of a job.
    pub fn start(&mut self, waiting: &Waiting<T>, members: &[DiskId]) -> Slots {
        let source = waiting.source.filter(|disk| !members.contains(disk));
        let disks = members.iter().copied().chain(source);
        let mut resources = vec![Resource::Cluster];
        resources.extend(self.worker_of(members));
        resources.extend(disks.flat_map(|disk| self.resources_of(disk)));
        let count = if waiting.is_short { 1 } else { JOB_SLOTS };
        for resource in &resources {
            *self.used.entry(*resource).or_default() += count;
        }
        Slots { resources, count }
    }

    /// Frees the slots of a job that has ended.
    pub fn finish(&mut self, slots: Slots) {
        for resource in slots.resources {
            self.used
                .entry(resource)
                .and_modify(|used| *used -= slots.count);
        }
    }
}
