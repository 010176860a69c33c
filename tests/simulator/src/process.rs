//! Gives each run a process of its own, so that nothing but its seed decides what happens.

use crate::kernel::Kernel;
use crate::{Host, log, trap};
use std::process::Command;

/// The variable that has the seed in such a process.
const SEED: &str = "QUARRY_SIMULATED_SEED";

/// A run that computes for this many seconds is in an endless loop.
const CPU_LIMIT: u64 = 60;

/// The result of a run.
pub struct Run {
    /// Whether it has ended without a panic.
    pub passed: bool,
    /// All that it has printed. The last line has the hash of its trace.
    pub output: String,
}

/// The name of the test that this thread runs.
pub fn test_name() -> String {
    std::thread::current()
        .name()
        .expect("the test harness names its threads")
        .to_owned()
}

/// Runs a test of this binary in a new process, in which [`run`] simulates. `log` is a filter such as `quarry=info`.
pub fn run_in_child(test: &str, seed: u64, log: &str) -> Run {
    let mut command = Command::new("/proc/self/exe");
    command
        .args([
            test,
            "--exact",
            "--nocapture",
            "--quiet",
            "--include-ignored",
        ])
        .env_clear();
    let is_passed_on = |name: &str| {
        name == "RUST_BACKTRACE" || name == "LD_LIBRARY_PATH" || name.starts_with("QUARRY_TEST_")
    };
    command.envs(std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_passed_on)));
    // AWS-LC must not use the processor's random numbers.
    command.env("OPENSSL_ia32cap", "~0x4000000000000000:~0x40000");
    // Page faults and new stacks would otherwise take much of the time.
    let tunables = [
        "malloc.hugetlb=1",
        "malloc.tcache_count=200",
        "pthread.rseq=0",
        "pthread.stack_cache_size=4000000000",
    ];
    command.env(
        "GLIBC_TUNABLES",
        tunables.map(|one| format!("glibc.{one}")).join(":"),
    );
    command.env("MALLOC_ARENA_MAX", "1");
    let done = command
        .env(SEED, seed.to_string())
        .env("QUARRY_LOG", log)
        .output()
        .expect("cannot start a process");
    let mut output = String::from_utf8_lossy(&[done.stderr, done.stdout].concat()).into_owned();
    let has_ended = output
        .lines()
        .last()
        .is_some_and(|line| line.starts_with("trace "));
    if !has_ended {
        output += &format!(
            "FAILED: the run has not reached its end ({})\n",
            done.status
        );
    }
    Run {
        passed: has_ended && done.status.success(),
        output,
    }
}

/// In a process of [`run_in_child`], simulates `main` with the seed, and exits. Otherwise does nothing.
pub fn run(main: impl FnOnce(u64) + Send + 'static) {
    let Ok(seed) = std::env::var(SEED) else {
        return;
    };
    let seed = seed.parse().expect("the seed is a number");
    log::start(&std::env::var("QUARRY_LOG").unwrap_or_default());
    // SAFETY: the limit is a valid structure, and both descriptors are open.
    unsafe {
        libc::setrlimit(
            libc::RLIMIT_CPU,
            &libc::rlimit {
                rlim_cur: CPU_LIMIT,
                rlim_max: CPU_LIMIT,
            },
        );
        libc::dup2(libc::STDOUT_FILENO, libc::STDERR_FILENO);
    }
    // Tokio catches the panics of tasks, which must fail the run all the same.
    std::panic::set_hook(Box::new(|panic| {
        let describe = || format!("{panic}\n{}", std::backtrace::Backtrace::capture());
        if trap::is_diverted() {
            trap::with_kernel(|kernel| {
                kernel.fail(describe().trim_end_matches("\ndisabled backtrace"))
            });
        }
        eprintln!("FAILED in the simulator: {}", describe());
        end(0, 1);
    }));
    trap::enter(Kernel::new(seed));
    // This thread already has random keys for its hash maps.
    Host::TEST
        .spawn(move || main(seed))
        .join()
        .expect("a panic ends the process");
    trap::with_kernel(|kernel| end(kernel.trace, 0))
}

/// Runs the body of the calling test in a simulation, with the seed 1 or `$QUARRY_SEED`, and the filter `$QUARRY_LOG`.
pub fn test(body: impl FnOnce() + Send + 'static) {
    run(|_| body());
    let seed = std::env::var("QUARRY_SEED").map_or(1, |text| {
        text.trim().parse().expect("QUARRY_SEED must be a number")
    });
    let log =
        std::env::var("QUARRY_LOG").unwrap_or_else(|_| "quarry=info,simulation=info".to_owned());
    let Run { passed, output } = run_in_child(&test_name(), seed, &log);
    print!("{output}");
    assert!(passed, "the simulation of seed {seed} has failed");
}

pub fn end(trace: u64, status: i32) -> ! {
    println!("trace {trace:016x}");
    // SAFETY: destructors must not run, because they would wait for simulated threads.
    unsafe { libc::_exit(status) }
}
