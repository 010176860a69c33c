//! A deterministic stand-in for Linux, on which unmodified servers and clients run in simulated time.
//!
//! Every system call of a simulation is answered by this crate. Its threads take turns on one real thread, in an order
//! that the seed decides, and time jumps ahead when all of them wait. UDP, files, clocks and randomness exist only in
//! memory. There is no TCP, Unix socket, child process or `/proc`.

#![allow(clippy::print_stdout, clippy::print_stderr)]

#[cfg(target_arch = "x86_64")]
mod cpp;
#[cfg(target_arch = "x86_64")]
mod disk;
#[cfg(target_arch = "x86_64")]
mod faults;
#[cfg(target_arch = "x86_64")]
mod kernel;
#[cfg(target_arch = "x86_64")]
mod log;
#[cfg(target_arch = "x86_64")]
mod process;
#[cfg(target_arch = "x86_64")]
mod trap;

#[cfg(target_arch = "x86_64")]
pub use self::{
    faults::{Crash, Host, Links, now, set_links},
    process::{Run, run, run_in_child, test, test_name},
};

/// Runs the body of a test in real time, because the simulator needs x86-64.
#[cfg(not(target_arch = "x86_64"))]
pub fn test(body: impl FnOnce() + Send + 'static) {
    body();
}
