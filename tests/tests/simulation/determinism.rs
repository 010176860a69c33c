//! Makes a run depend on its seed alone.
//!
//! The client library reads the system's clock and randomness through `std` and `rand`. This binary therefore defines
//! the two C functions behind them. On the simulation's thread they show Tokio's paused clock and the seed.

use libc::{c_int, c_uint, c_void, clockid_t, size_t, ssize_t, timespec};
use quarry_common::machine::Machine;
use rand::rngs::SmallRng;
use rand::{RngCore, SeedableRng};
use std::cell::Cell;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The time on every clock at the start of a run.
pub const START: Duration = Duration::from_secs(1_800_000_000);

#[derive(Clone, Copy)]
enum Clock {
    System,
    /// It shows [`START`].
    Stopped,
    /// It follows Tokio's clock, which showed this at the start.
    Simulated(Instant),
}

thread_local! {
    static CLOCK: Cell<Clock> = const { Cell::new(Clock::System) };
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Tokio catches the panics of tasks, which must fail the run all the same.
static PANICKED: Notify = Notify::const_new();

/// # Safety
/// As for the C function: `time` points to a `timespec`.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(id: clockid_t, time: *mut timespec) -> c_int {
    let now = match CLOCK.get() {
        Clock::System => {
            // SAFETY: the arguments are the caller's.
            let result = unsafe { libc::syscall(libc::SYS_clock_gettime, id, time) };
            return result as c_int;
        }
        Clock::Stopped => START,
        clock @ Clock::Simulated(start) => {
            // Outside its runtime, Tokio reads the system's clock.
            CLOCK.set(Clock::Stopped);
            let elapsed = Instant::now().saturating_duration_since(start);
            CLOCK.set(clock);
            START + elapsed
        }
    };
    let now = timespec {
        tv_sec: now.as_secs().cast_signed(),
        tv_nsec: now.subsec_nanos().into(),
    };
    // SAFETY: the caller passes a valid pointer.
    unsafe { time.write(now) };
    0
}

/// # Safety
/// As for the C function: `buffer` points to `len` writable bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, len: size_t, flags: c_uint) -> ssize_t {
    let Some(seed) = SEED.get().filter(|_| len > 0) else {
        // SAFETY: the arguments are the caller's.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) } as ssize_t;
    };
    let mut bytes = vec![0; len];
    SmallRng::seed_from_u64(!seed).fill_bytes(&mut bytes);
    // SAFETY: the caller's buffer holds `len` bytes, and `bytes` is a new allocation.
    unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), buffer.cast::<u8>(), len) };
    len.cast_signed()
}

/// Runs a simulation on a new thread. Returns `None` if it, or one of its tasks, has panicked.
///
/// Tokio derives its own randomness from a counter of the process, so only the first run of a process can be replayed.
pub fn run<T, F>(seed: u64, simulate: fn(u64) -> F) -> Option<T>
where
    T: Send + 'static,
    F: Future<Output = T> + 'static,
{
    Machine::assume(Machine::SMALL);
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        PANICKED.notify_one();
    }));
    let thread = std::thread::Builder::new().stack_size(16 << 20);
    let thread = thread.spawn(move || {
        SEED.set(Some(seed));
        CLOCK.set(Clock::Stopped);
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().ok()?;
        let outcome = runtime.block_on(async {
            CLOCK.set(Clock::Simulated(Instant::now()));
            tokio::select! {
                biased;
                () = PANICKED.notified() => None,
                outcome = Box::pin(simulate(seed)) => Some(outcome),
            }
        });
        CLOCK.set(Clock::System);
        outcome
    });
    thread.ok()?.join().ok()?
}
