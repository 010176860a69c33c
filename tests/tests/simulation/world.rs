//! Everything that one run shares: the cluster, the source of randomness, and the counts of events.

use crate::cluster::{Cluster, Shape};
use rand::RngExt;
use rand::rngs::SmallRng;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;

pub use quarry_common::sync::lock;

/// A run that takes longer has hung.
const RUN_MAX: Duration = Duration::from_secs(3_600);

pub struct World {
    pub cluster: Cluster,
    /// How often things have happened, to show that the seeds cover them.
    pub counts: Mutex<BTreeMap<&'static str, u64>>,
    /// Notifies the workloads just before a fault.
    pub fault_ahead: Notify,
    has_faults: AtomicBool,
    random: Mutex<SmallRng>,
}

pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
}

/// Sets one of `quarry_common::test_hooks` for all hosts.
pub fn set_hook(name: &str, value: &str) {
    // SAFETY: only one simulated thread runs at a time.
    unsafe { std::env::set_var(format!("QUARRY_TEST_{name}"), value) };
}

/// Runs the main task of a simulation.
pub fn block_on(main: impl Future<Output = ()>) {
    quarry_common::computer::Computer::assume(quarry_common::computer::Computer::SMALL);
    // At its usual pace, the verifier would take a third of the computing time.
    set_hook("VERIFY_SECONDS", "150");
    let runtime = runtime();
    runtime.block_on(within(RUN_MAX, "the run", Box::pin(main)));
    std::mem::forget(runtime);
}

/// Runs the body of a test against a simulated cluster, without random faults.
pub fn scripted(shape: Shape, body: impl AsyncFnOnce(Arc<World>) + Send + 'static) {
    quarry_simulator::test(|| block_on(async { body(World::start(shape).await).await }));
}

/// Fails the run unless `work` ends in time.
pub async fn within<T>(limit: Duration, what: &str, work: impl Future<Output = T>) -> T {
    let result = tokio::time::timeout(limit, work).await;
    result.unwrap_or_else(|_| panic!("{what} has not ended within {limit:?}"))
}

/// Repeats `check` until it succeeds, and fails the run with its last error if that takes too long.
pub async fn eventually<T, E: std::fmt::Display, F: Future<Output = Result<T, E>>>(
    limit: Duration,
    mut check: impl FnMut() -> F,
) -> T {
    let (deadline, mut pause) = (quarry_simulator::now() + limit, Duration::from_millis(100));
    loop {
        match Box::pin(check()).await {
            Ok(value) => return value,
            Err(error) => assert!(
                quarry_simulator::now() < deadline,
                "after {limit:?}: {error}"
            ),
        }
        tokio::time::sleep(pause).await;
        pause = (2 * pause).min(Duration::from_secs(3));
    }
}

impl World {
    /// Starts a cluster, and waits until it is healthy.
    pub async fn start(shape: Shape) -> Arc<World> {
        Arc::new(World {
            cluster: Box::pin(Cluster::start(shape)).await,
            counts: Mutex::default(),
            fault_ahead: Notify::new(),
            has_faults: AtomicBool::new(false),
            random: Mutex::new(rand::make_rng()),
        })
    }

    pub fn number(&self, range: Range<u64>) -> u64 {
        lock(&self.random).random_range(range)
    }

    pub fn chance(&self, percent: u64) -> bool {
        self.number(0..100) < percent
    }

    pub fn pick<T: Clone>(&self, all: &[T]) -> Option<T> {
        let at = self.number(0..all.len().max(1) as u64);
        all.get(at as usize).cloned()
    }

    pub fn millis(&self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.number(range))
    }

    pub async fn pause(&self, millis: Range<u64>) {
        tokio::time::sleep(self.millis(millis)).await;
    }

    /// A workload's pause between bursts of calls. It ends early just before a fault, so that faults hit calls in progress.
    pub async fn think(&self, millis: Range<u64>) {
        let _either = tokio::time::timeout(self.millis(millis), self.fault_ahead.notified()).await;
    }

    /// Workloads start new calls for as long as this holds.
    pub fn has_faults(&self) -> bool {
        self.has_faults.load(Ordering::Relaxed)
    }

    pub fn set_faults(&self, on: bool) {
        self.has_faults.store(on, Ordering::Relaxed);
    }

    pub fn count(&self, what: &'static str) {
        *lock(&self.counts).entry(what).or_default() += 1;
    }
}
