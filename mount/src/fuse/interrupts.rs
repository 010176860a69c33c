//! Aborts requests whose callers are being killed.
//!
//! The kernel reports only the first signal that a waiting caller receives, whichever it is, and a
//! killed caller still waits for the reply (`request_wait_answer` in fs/fuse/dev.c). IO on a local
//! disk does not fail because a timer fired, so a request is aborted only if its caller is being
//! killed. The mount polls for that from the first signal on.

use fuser::RequestId;
use quarry_common::sync::lock;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;

/// How often to check whether a signalled caller is being killed.
const KILL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often to check for the end of a caller that the kernel does not report.
const EXIT_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How long a caller waits after a signal if its process is not visible, for example in a container
/// with another /proc.
const HIDDEN_CALLER_TIMEOUT: Duration = Duration::from_secs(10);

/// Limit on remembered interrupts that arrived before their request, which another thread has read
/// but not yet registered.
const EARLY_MAX: usize = 256;

/// SIGKILL in the masks of /proc/PID/status.
const KILLED: u64 = 1 << (libc::SIGKILL - 1);

/// The requests in progress.
#[derive(Debug, Default)]
pub struct Interrupts(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    waiting: HashMap<u64, oneshot::Sender<()>>,
    early: VecDeque<u64>,
}

/// A request in progress.
#[derive(Debug)]
pub struct PendingRequest {
    interrupts: Arc<Interrupts>,
    unique: u64,
    pid: u32,
    signalled: oneshot::Receiver<()>,
}

impl Interrupts {
    /// Registers a request of the thread `pid`. Call this before reading the next request.
    pub fn begin(self: &Arc<Self>, unique: RequestId, pid: u32) -> PendingRequest {
        let (send, signalled) = oneshot::channel();
        let mut table = lock(&self.0);
        match table.early.iter().position(|early| *early == unique.0) {
            Some(at) => {
                table.early.remove(at);
                // The receiver is still in scope.
                send.send(()).ok();
            }
            None => {
                table.waiting.insert(unique.0, send);
            }
        }
        PendingRequest {
            interrupts: self.clone(),
            unique: unique.0,
            pid,
            signalled,
        }
    }

    /// Records that the caller of a request received a signal.
    pub fn signal(&self, unique: RequestId) {
        let mut table = lock(&self.0);
        match table.waiting.remove(&unique.0) {
            Some(waiting) => {
                // The reply may already be in flight.
                waiting.send(()).ok();
            }
            None => {
                if table.early.len() == EARLY_MAX {
                    table.early.pop_front();
                }
                table.early.push_back(unique.0);
            }
        }
    }
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        lock(&self.interrupts.0).waiting.remove(&self.unique);
    }
}

impl PendingRequest {
    /// Waits until the caller is being killed. Cancel-safe, but must not be called again after it
    /// returns.
    pub async fn is_given_up(&mut self) {
        let pid = self.pid;
        while tokio::time::timeout(EXIT_POLL_INTERVAL, self.is_signalled())
            .await
            .is_err()
        {
            // A dying process closes its files, and receives no further signal.
            if is_dying(pid) {
                return;
            }
        }
        self.is_killed().await;
    }

    /// Waits until the caller receives any signal. Must not be called again after it returns.
    pub async fn is_signalled(&mut self) {
        if (&mut self.signalled).await.is_err() {
            std::future::pending().await
        }
    }

    /// Waits until the signalled caller is being killed.
    pub async fn is_killed(&self) {
        if self.pid == 0 {
            return tokio::time::sleep(HIDDEN_CALLER_TIMEOUT).await;
        }
        while !is_being_killed(self.pid) {
            tokio::time::sleep(KILL_POLL_INTERVAL).await;
        }
    }
}

/// Waits until a thread exits, or forever if it is not visible.
pub async fn has_ended(thread: u32) {
    let thread = Pid::from_raw(thread.cast_signed());
    loop {
        tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        // Avoid /proc, which may hide the thread.
        if thread.is_some_and(|thread| test_kill_process(thread) == Err(Errno::SRCH)) {
            return;
        }
    }
}

/// Whether a thread is exiting because of a signal, by fields 9 and 52 of proc_pid_stat(5).
fn is_dying(thread: u32) -> bool {
    let stat = std::fs::read(format!("/proc/{thread}/stat")).unwrap_or_default();
    let stat = String::from_utf8_lossy(&stat);
    let field = |number: usize| {
        stat.rsplit_once(") ")?
            .1
            .split_whitespace()
            .nth(number - 3)?
            .parse::<u32>()
            .ok()
            .map(u32::cast_signed)
    };
    field(9).is_some_and(|flags| flags & libc::PF_EXITING != 0)
        && field(52).is_some_and(|status| libc::WIFSIGNALED(status))
}

/// Whether a thread is being killed or has exited.
fn is_being_killed(thread: u32) -> bool {
    let status = crate::permissions::requester::status(thread);
    status.is_empty() || pending_signals(&status) & KILLED != 0 || is_dying(thread)
}

/// The pending signals of a thread and its process.
fn pending_signals(status: &str) -> u64 {
    let masks = status.lines().filter_map(|line| {
        let mask = line.strip_prefix("SigPnd:");
        let mask = mask.or_else(|| line.strip_prefix("ShdPnd:"))?;
        u64::from_str_radix(mask.trim(), 16).ok()
    });
    masks.fold(0, |all, mask| all | mask)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kill_is_distinguished_from_other_signals() {
        let status = |thread, process| {
            format!("Name:\tcat\nSigPnd:\t{thread}\nShdPnd:\t{process}\nSigBlk:\tffff\n")
        };
        let none = "0000000000000000";
        assert_eq!(pending_signals(&status(none, none)), 0);
        let term = status(none, "0000000000004000");
        assert_eq!(pending_signals(&term) & KILLED, 0);
        for status in [
            status("0000000000000100", none),
            status(none, "0000000000004100"),
        ] {
            assert_ne!(pending_signals(&status) & KILLED, 0, "{status}");
        }
    }

    #[tokio::test]
    async fn a_signal_counts_whichever_thread_reports_it_first() {
        let interrupts = Arc::new(Interrupts::default());
        // No process has this pid, so it counts as dead.
        let dead = u32::MAX;
        let mut known = interrupts.begin(RequestId(2), dead);
        interrupts.signal(RequestId(2));
        known.is_given_up().await;
        interrupts.signal(RequestId(4));
        let mut early = interrupts.begin(RequestId(4), dead);
        early.is_given_up().await;
        let mut other = interrupts.begin(RequestId(6), dead);
        let waited = tokio::time::timeout(Duration::from_millis(20), other.is_given_up());
        assert!(waited.await.is_err(), "it was not signalled");
        drop((known, early, other));
        assert!(lock(&interrupts.0).waiting.is_empty());
    }
}
