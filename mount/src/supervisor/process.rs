//! A worker as its supervisor sees it.

use super::protocol::{Launch, Message, Received, receive, send, unexpected};
use crate::lifecycle::own_paths::leads_through;
use crate::lifecycle::umount::is_running;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, WaitOptions, kill_process};
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, io};

/// How often a supervisor checks for what no descriptor reports.
const POLL_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 250_000_000,
};

/// How long a dead worker's other threads may take to exit. One that waits in the kernel for a page or a directory
/// exits only once the next worker answers.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A worker process.
pub struct Process {
    pub pid: u32,
    pub socket: UnixStream,
}

/// Waits briefly for input, and returns which of the descriptors have some.
pub fn readable<const COUNT: usize>(files: [BorrowedFd<'_>; COUNT]) -> [bool; COUNT] {
    let mut polled = files.map(|file| PollFd::from_borrowed_fd(file, PollFlags::IN));
    // A signal ends the wait early.
    poll(&mut polled, Some(&POLL_INTERVAL)).ok();
    polled.map(|file| !file.revents().is_empty())
}

/// Whether a signal such as `SIGABRT` is ending a process. The kernel first waits for all its threads, even if it writes no
/// core file (`coredump_wait` in fs/coredump.c).
fn is_dumping_core(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
    status.is_ok_and(|status| status.contains("\nCoreDumping:\t1"))
}

/// The running binary. It can be run again after a package manager has replaced it.
pub fn own_program() -> io::Result<OwnedFd> {
    use std::os::unix::fs::OpenOptionsExt;
    let mut options = File::options();
    options.read(true).custom_flags(libc::O_PATH);
    Ok(options.open("/proc/self/exe")?.into())
}

/// The socket of a process that [`Launch::command`] has started.
pub fn inherited_socket() -> io::Result<UnixStream> {
    // The kernel has named the process after a descriptor's number.
    rustix::thread::set_name(c"quarry")?;
    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    Ok(socket.into())
}

impl Launch {
    /// The command for a process of the mount, and a socket to that process.
    pub(super) fn command(
        &self,
        program: &OwnedFd,
        role: &str,
    ) -> io::Result<(Command, UnixStream)> {
        let (ours, theirs) = UnixStream::pair()?;
        let mut command = Command::new(format!("/proc/self/fd/{}", program.as_raw_fd()));
        command
            .arg0("quarry")
            .args(["mount", role])
            .args(&self.options);
        command
            .arg("--")
            .arg(&self.place)
            .stdin(OwnedFd::from(theirs));
        // A worker that read its list of known metaservers from the mount would wait for itself after a crash.
        let named = env::var_os("XDG_STATE_HOME")
            .map(PathBuf::from)
            .filter(|dir| dir.is_absolute());
        let state = named.or_else(|| Some(env::home_dir()?.join(".local/state")));
        if state
            .is_some_and(|dir| leads_through(&dir.join("quarry/metaservers"), self.place.as_ref()))
        {
            command.env("XDG_STATE_HOME", "/dev/null");
        }
        Ok((command, ours))
    }
}

impl Process {
    /// Starts a worker.
    pub fn spawn(launch: &Launch, program: &OwnedFd) -> io::Result<Process> {
        let (mut command, socket) = launch.command(program, "--worker")?;
        let pid = command.spawn()?.id();
        Ok(Process { pid, socket })
    }

    /// Sends a request, and waits for an answer that satisfies `is_answer` for as long as `goes_on` holds.
    pub fn call(
        &self,
        (request, files): (Message, &[BorrowedFd<'_>]),
        is_answer: fn(&Message) -> bool,
        goes_on: impl Fn() -> bool,
    ) -> io::Result<Received> {
        // A worker that has exited may have left the reason.
        send(&self.socket, &request, files).ok();
        while goes_on() {
            if readable([self.socket.as_fd()]) == [true] {
                match receive(&self.socket)? {
                    (failed @ (Message::Failed(_) | Message::Outage(_)), _) => {
                        return Err(unexpected(failed));
                    }
                    (answer, files) if is_answer(&answer) => return Ok((answer, files)),
                    // The late answer to an earlier request.
                    _ => {}
                }
            } else if self.is_dead() {
                break;
            }
        }
        Err(io::Error::other("the process did not answer"))
    }

    /// Whether the main thread has exited, or waits for a core dump. The socket stays open until all threads have.
    pub fn is_dead(&self) -> bool {
        // In a container, /proc may show another pid namespace.
        let own = std::process::id().to_string();
        let is_visible = std::fs::read_link("/proc/self").is_ok_and(|link| link == Path::new(&own));
        is_visible && self.pid != 0 && (!is_running(self.pid) || is_dumping_core(self.pid))
    }

    /// Sends a signal to a worker that has not been reaped.
    pub fn signal(&self, signal: Signal) {
        if let Some(pid) = Pid::from_raw(self.pid.cast_signed()) {
            kill_process(pid, signal).ok();
        }
    }

    /// Reaps the children that have exited. Returns the worker's exit code, as a shell would, if it is among them.
    pub fn reap(&self) -> Option<u8> {
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            if pid.as_raw_nonzero().get().cast_unsigned() == self.pid {
                let killed = status.terminating_signal().map(|signal| 128 + signal);
                return status.exit_status().or(killed).map(|code| code as u8);
            }
        }
        None
    }

    /// Waits for a worker that is exiting. If `is_urgent`, kills it after a short time.
    pub fn exit_code(&self, is_urgent: bool) -> u8 {
        let begun = Instant::now();
        while !is_urgent || begun.elapsed() < EXIT_TIMEOUT {
            if let Some(code) = self.reap() {
                return code;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        self.signal(Signal::KILL);
        128 + libc::SIGKILL as u8
    }
}
