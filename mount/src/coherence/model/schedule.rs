//! Runs the threads of a model in an order that a seed chooses. Time passes only while all of them wait.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::cell::RefCell;
use std::ops::Range;
use std::time::{Duration, Instant};
use tokio::task::{LocalSet, yield_now};
use tokio::time::{sleep, timeout};

/// The time after which the leader stops waiting for an acknowledgement.
pub const LEASE: Duration = Duration::from_millis(1_200);

/// The end of a run that makes no progress.
const RUN_MAX: Duration = Duration::from_secs(120);

struct Run {
    random: SmallRng,
    began_at: Instant,
    /// The trace, if it is wanted.
    trace: Option<Vec<String>>,
    defect: Option<String>,
}

thread_local! {
    static RUN: RefCell<Option<Run>> = const { RefCell::new(None) };
}

fn with_run<T>(work: impl FnOnce(&mut Run) -> T) -> T {
    RUN.with_borrow_mut(|run| work(run.as_mut().unwrap()))
}

pub fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

pub fn draw(range: Range<usize>) -> usize {
    with_run(|run| run.random.random_range(range))
}

pub fn one_in(count: usize) -> bool {
    draw(0..count) == 0
}

pub async fn sleep_ms(range: Range<usize>) {
    sleep(Duration::from_millis(draw(range) as u64)).await;
}

/// Lets other threads run: mostly for a few steps, and sometimes for as long as they can.
pub async fn preempt() {
    if one_in(16) {
        return sleep_ms(1..4).await;
    }
    for _ in 0..draw(0..1 << draw(0..5)) {
        yield_now().await;
    }
}

pub fn trace(line: impl FnOnce() -> String) {
    with_run(|run| {
        if let Some(trace) = run.trace.as_mut().filter(|_| run.defect.is_none()) {
            trace.push(format!(
                "{:5} ms {}",
                (now() - run.began_at).as_millis(),
                line()
            ));
        }
    });
}

/// Records the run's first broken rule.
pub fn check(holds: bool, defect: impl FnOnce() -> String) {
    if !holds {
        with_run(|run| {
            run.defect.get_or_insert_with(defect);
        });
    }
}

/// Starts a thread, whose panic is a defect.
pub fn spawn(thread: impl Future + 'static) -> tokio::task::JoinHandle<()> {
    struct OnPanic;
    impl Drop for OnPanic {
        fn drop(&mut self) {
            check(!std::thread::panicking(), || "a thread has panicked".into());
        }
    }
    tokio::task::spawn_local(async move {
        let _on_panic = OnPanic;
        preempt().await;
        thread.await;
    })
}

/// Returns the defect of one schedule, after its trace if that is wanted.
fn run(seed: u64, is_traced: bool, main: impl Future<Output = ()>) -> Option<String> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    let _in_runtime = runtime.enter();
    RUN.set(Some(Run {
        random: SmallRng::seed_from_u64(seed),
        began_at: now(),
        trace: is_traced.then(Vec::new),
        defect: None,
    }));
    let threads = LocalSet::new();
    let has_ended = threads.block_on(&runtime, timeout(RUN_MAX, main)).is_ok();
    check(has_ended, || "a call hangs".into());
    // A request that is dropped may start another thread.
    let leftovers = LocalSet::new();
    let _in_leftovers = leftovers.enter();
    drop(threads);
    with_run(|run| {
        let trace = run.trace.take().unwrap_or_default().join("\n");
        Some(format!("{trace}\nseed {seed}: {}", run.defect.take()?))
    })
}

/// Checks that no schedule breaks a rule.
pub fn always<F: Future<Output = ()>>(main: impl Fn() -> F) {
    let variable = |name| {
        std::env::var(name)
            .ok()
            .map(|text| text.parse::<u64>().unwrap())
    };
    let all = 0..variable("QUARRY_SEEDS").unwrap_or(150);
    for seed in variable("QUARRY_SEED").map_or(all, |seed| seed..seed + 1) {
        replay(seed, &main);
    }
}

/// Checks that one schedule breaks no rule.
pub fn replay<F: Future<Output = ()>>(seed: u64, main: impl Fn() -> F) {
    if run(seed, false, main()).is_some() {
        panic!("{}", run(seed, true, main()).unwrap());
    }
}

/// Checks that some schedule has a defect whose text contains `expected`. The search starts at `first_seed`, which saves time.
pub fn sometimes<F: Future<Output = ()>>(expected: &str, first_seed: u64, main: impl Fn() -> F) {
    let mut defects = (first_seed..first_seed + 20_000).filter_map(|seed| run(seed, false, main()));
    let found = defects.find(|defect| defect.contains(expected));
    println!("{}", found.expect("no schedule shows it"));
}
