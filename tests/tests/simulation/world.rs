//! Everything that one run shares: the shards, the network, the disks, and the source of randomness.

use crate::disks::Disks;
use crate::group::Group;
use crate::model::Tags;
use crate::network::Network;
use quarry_common::ids::ShardId;
use quarry_metaserver::commit::{FaultPoint, Protocol};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hasher};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;

pub struct World {
    pub groups: Vec<Group>,
    /// For transactions with three or more participants.
    pub protocol: Protocol,
    pub network: Mutex<Network>,
    /// The next coordinator that reaches this point delays its message.
    pub delayed: Mutex<Option<FaultPoint>>,
    pub disks: Mutex<Disks>,
    pub tags: Mutex<Tags>,
    /// A digest of all log entries.
    pub digest: Mutex<DefaultHasher>,
    /// How often things have happened, to show that the seeds cover them.
    pub counts: Mutex<BTreeMap<&'static str, u64>>,
    has_faults: AtomicBool,
    is_traced: bool,
    began_at: Instant,
    random: Mutex<SmallRng>,
}

/// Locks a mutex, which only the simulation's one thread uses.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a task has panicked")
}

impl World {
    pub fn new(seed: u64) -> World {
        let mut random = SmallRng::seed_from_u64(seed);
        let shards = [2, 3, 3, 4][random.random_range(0..4)];
        let protocol = match random.random_bool(0.75) {
            true => Protocol::ThreePhase,
            false => Protocol::TwoPhase,
        };
        World {
            groups: (0..shards).map(|_| Group::default()).collect(),
            protocol,
            network: Mutex::default(),
            delayed: Mutex::default(),
            disks: Mutex::default(),
            tags: Mutex::default(),
            digest: Mutex::default(),
            counts: Mutex::default(),
            has_faults: AtomicBool::new(false),
            is_traced: std::env::var_os("QUARRY_TRACE").is_some(),
            began_at: Instant::now(),
            random: Mutex::new(random),
        }
    }

    pub fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.groups.len() as u32).map(ShardId)
    }

    pub fn group(&self, shard: ShardId) -> &Group {
        &self.groups[shard.0 as usize]
    }

    /// The simulated time since the start.
    pub fn now(&self) -> Duration {
        self.began_at.elapsed()
    }

    pub fn number(&self, range: Range<u64>) -> u64 {
        lock(&self.random).random_range(range)
    }

    pub fn chance(&self, percent: u64) -> bool {
        self.number(0..100) < percent
    }

    /// Like [`World::chance`], but never while faults are switched off.
    pub fn fault(&self, percent: u64) -> bool {
        self.has_faults() && self.chance(percent)
    }

    pub fn pick<T: Clone>(&self, all: &[T]) -> Option<T> {
        let at = self.number(0..all.len().max(1) as u64);
        all.get(at as usize).cloned()
    }

    pub fn any_shard(&self) -> ShardId {
        ShardId(self.number(0..self.groups.len() as u64) as u32)
    }

    pub fn millis(&self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.number(range))
    }

    pub async fn pause(&self, millis: Range<u64>) {
        tokio::time::sleep(self.millis(millis)).await;
    }

    pub fn has_faults(&self) -> bool {
        self.has_faults.load(Ordering::Relaxed)
    }

    pub fn set_faults(&self, on: bool) {
        self.has_faults.store(on, Ordering::Relaxed);
    }

    pub fn count(&self, what: &'static str) {
        *lock(&self.counts).entry(what).or_default() += 1;
    }

    pub fn note_entry(&self, entry: &[u8]) {
        lock(&self.digest).write(entry);
    }

    pub fn is_traced(&self) -> bool {
        self.is_traced
    }

    /// Prints an event if `QUARRY_TRACE` is set.
    pub fn trace(&self, event: fmt::Arguments<'_>) {
        if self.is_traced {
            eprintln!("{:8.3} {event}", self.now().as_secs_f64());
        }
    }
}
