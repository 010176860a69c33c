//! Tells a command that reads a pipe whether its pipeline has been stopped.
//!
//! A signal to a pipeline kills the writer, so the reader sees an ordinary end of input. A signal handler could run
//! after that, on any thread. These commands therefore block the signals in all threads and never accept them: a signal
//! stays pending from the instant at which it is sent, and any thread can ask for it.

use nix::libc::{self, c_int};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, setpgid};
use std::io;
use std::os::fd::{FromRawFd, OwnedFd};
use std::sync::OnceLock;
use tokio::net::unix::pipe::Receiver;
use tokio::signal::unix::{SignalKind, signal};

/// A signalfd that is never read.
static PENDING: OnceLock<OwnedFd> = OnceLock::new();

/// Blocks SIGINT, SIGTERM and, except under nohup, SIGHUP. The process must not have other threads yet.
pub(super) fn block() -> io::Result<()> {
    // SAFETY: the set is initialized before it is used, and nothing else owns the new descriptor.
    let pending = unsafe {
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        libc::sigaddset(&mut set, libc::SIGINT);
        libc::sigaddset(&mut set, libc::SIGTERM);
        if !is_ignored(libc::SIGHUP) {
            libc::sigaddset(&mut set, libc::SIGHUP);
        }
        let pending = libc::signalfd(-1, &set, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK);
        if pending < 0 {
            return Err(io::Error::last_os_error());
        }
        libc::pthread_sigmask(libc::SIG_BLOCK, &set, std::ptr::null_mut());
        OwnedFd::from_raw_fd(pending)
    };
    PENDING.get_or_init(|| pending);
    Ok(())
}

fn is_ignored(signal: c_int) -> bool {
    // SAFETY: all zeros are a valid `sigaction`, and the call only fills it in.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &mut action);
        action.sa_sigaction == libc::SIG_IGN
    }
}

/// Whether one of the blocked signals has been sent.
pub fn is_pending() -> bool {
    PENDING.get().is_some_and(|pending| {
        let mut watched = [PollFd::new(pending, PollFlags::IN)];
        poll(&mut watched, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
    })
}

/// Waits until a signal that is being sent to a process group has reached all of its members.
pub fn wait_for_group_delivery() {
    // Linux signals a group under the read lock of the task list. This call takes the write lock, and then fails
    // because no process has that id.
    setpgid(Pid::from_raw(i32::MAX), None).ok();
}

/// Completes on one of the blocked signals, or on SIGINT or SIGTERM if none are blocked.
///
/// # Errors
/// The signals cannot be watched.
pub async fn stopped() -> io::Result<()> {
    if let Some(pending) = PENDING.get() {
        let pending = Receiver::from_owned_fd_unchecked(pending.try_clone()?)?;
        return pending.readable().await;
    }
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        pressed = tokio::signal::ctrl_c() => pressed,
        _ = terminate.recv() => Ok(()),
    }
}
