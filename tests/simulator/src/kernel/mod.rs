//! The simulated kernel: its state, and the table of system calls. All times are in nanoseconds.

#![allow(non_upper_case_globals, reason = "libc's names of system calls")]

mod call;
mod descriptors;
mod files;
mod hosts;
mod network;
mod threads;

pub use call::{Answer, Call, Stop, errno};
pub use network::address_of;

use crate::disk::Files;
use libc::*;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub const SECOND: u64 = 1_000_000_000;
const PR_GET_AUXV: usize = 0x4155_5856;

pub struct Kernel {
    /// The true time since the start.
    pub now: u64,
    pub random: SmallRng,
    /// A hash of every turn of a thread and every datagram, with their times.
    pub trace: u64,
    pub hosts: Vec<hosts::HostState>,
    pub network: network::Network,
    calls_in_turn: u32,
    pub files: Files,
    threads: threads::Threads,
    descriptors: Vec<Option<descriptors::Object>>,
}

impl Kernel {
    pub fn new(seed: u64) -> Kernel {
        let mut kernel = Kernel {
            now: 0,
            random: SmallRng::seed_from_u64(seed),
            trace: seed,
            hosts: Vec::new(),
            network: network::Network::default(),
            calls_in_turn: 0,
            files: Files::new(),
            threads: threads::Threads::new(),
            descriptors: Vec::new(),
        };
        kernel.add_host("test", 0);
        kernel
    }

    fn note(&mut self, bytes: &[u8]) {
        self.trace = xxh3_64_with_seed(bytes, self.trace ^ self.now);
    }

    pub fn answer(&mut self, call: &Call) -> Answer {
        let [a, b, c, d, ..] = call.args;
        self.calls_in_turn += 1;
        assert!(
            self.calls_in_turn < 1_000_000,
            "{} spins without waiting",
            self.log_prefix()
        );
        match call.number {
            SYS_clock_gettime => {
                let time = self.clock(a as c_int);
                call.output(b, |out| *out = [time / SECOND, time % SECOND])
            }
            SYS_gettimeofday if self.thread().is_shared => call.output(a, |out| *out = [1u64, 0]),
            SYS_gettimeofday => {
                let time = self.clock(CLOCK_REALTIME);
                call.output(a, |out| *out = [time / SECOND, time % SECOND / 1_000])
            }
            SYS_time => {
                let seconds = self.clock(CLOCK_REALTIME) / SECOND;
                call.write(a, seconds);
                Ok(seconds as usize)
            }
            SYS_getrandom => {
                self.random.fill_bytes(call.buffer(a, b));
                Ok(b)
            }

            SYS_futex => self.futex(call),
            SYS_clone => self.start_thread(call),
            SYS_exit => self.end_thread(call),
            SYS_sched_yield => self.sleep(0),
            SYS_nanosleep => self.sleep(call.nanos(a)),
            SYS_clock_nanosleep if b == 0 => self.sleep(call.nanos(c)),
            SYS_clock_nanosleep => self.sleep(call.nanos(c).saturating_sub(self.clock(a as c_int))),
            SYS_gettid => Ok(self.thread_id()),

            SYS_write | SYS_writev if a as c_int <= STDERR_FILENO => Err(Stop::Real),
            SYS_write if self.signal_event(a) => self.maybe_yield(c),
            SYS_close | SYS_fcntl | SYS_eventfd2 | SYS_socketpair | SYS_epoll_create1
            | SYS_epoll_ctl => self.descriptor_call(call),
            SYS_epoll_wait => self.wait_for_events(call),
            SYS_socket => self.open_socket(a as c_int, b as c_int),
            SYS_bind | SYS_connect | SYS_getsockname | SYS_getsockopt | SYS_setsockopt
            | SYS_sendmsg | SYS_sendto | SYS_recvmmsg | SYS_recvfrom => self.socket_call(call),
            SYS_ioctl if b == FIONBIO as usize => Ok(0),
            SYS_ioctl => errno(ENOTTY),

            SYS_uname => call.output(a, |out: &mut [[u8; 65]; 6]| {
                for (field, text) in out.iter_mut().zip(["Linux", &self.host().name, "6.1.0"]) {
                    field[..text.len()].copy_from_slice(text.as_bytes());
                }
            }),
            SYS_sysinfo => call.output(a, |out: &mut sysinfo| {
                (out.totalram, out.mem_unit) = (4 << 30, 1)
            }),
            SYS_sched_getaffinity => call.output(c, |cores| *cores = 1u64).and(Ok(8)),
            SYS_prlimit64 => call.output(d, |limits| *limits = [1u64 << 20; 2]),
            SYS_getpid => Ok(100),
            SYS_getpriority => Ok(20),
            // Without the vDSO in this vector, rustix reads its clocks with system calls.
            SYS_prctl if a == PR_GET_AUXV => call
                .output(b, |out| *out = [AT_PAGESZ, 4096, AT_NULL, 0])
                .and(Ok(32)),
            SYS_getuid | SYS_geteuid | SYS_getgid | SYS_getegid | SYS_prctl | SYS_setpriority
            | SYS_rseq | SYS_set_robust_list | SYS_sigaltstack | SYS_rt_sigprocmask
            | SYS_rt_sigaction => Ok(0),
            // Their callers fall back to older calls.
            SYS_clone3 | SYS_faccessat2 | SYS_copy_file_range | SYS_sendfile | SYS_splice => {
                errno(ENOSYS)
            }
            // Only for the stacks of ended threads, which the next ones reuse.
            SYS_madvise if c as c_int == MADV_DONTNEED => Ok(0),
            // Huge pages suit the heap, but not the large buffers, which are mostly unused.
            SYS_madvise if c as c_int == MADV_HUGEPAGE && a >> 40 >= 0x70 => Ok(0),
            SYS_mmap | SYS_munmap | SYS_mremap | SYS_mprotect | SYS_madvise | SYS_brk => {
                Err(Stop::Real)
            }
            SYS_tgkill | SYS_exit_group => self.fail("the process has ended itself"),
            _ => self.file_call(call),
        }
    }

    pub fn fail(&self, reason: &str) -> ! {
        eprintln!("{} FAILED: {reason}", self.log_prefix());
        crate::process::end(self.trace, 1)
    }

    pub fn log_prefix(&self) -> String {
        format!(
            "{:4}.{:06} {:8}",
            self.now / SECOND,
            self.now % SECOND / 1_000,
            self.host().name
        )
    }
}
