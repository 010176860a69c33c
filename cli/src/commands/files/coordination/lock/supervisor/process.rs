//! The supervisor process: a single thread that waits for orders, for its children and for the deadline.

use super::signals::{self, Received};
use super::{Ending, ORDER_LEN, Order, descendants};
use crate::parse::path::escaped;
use quarry_common::note;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpid, getppid, kill_process, wait};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant};

/// How long the descendants of a command that was stopped may take to end by themselves.
const GRACE: Duration = Duration::from_secs(5);

struct Supervision<'a> {
    holder: &'a UnixStream,
    origin: Instant,
    /// Readable after any signal, including the one for a child that has ended.
    wakeups: UnixStream,
    deadline: Option<Instant>,
    /// The command, until it is reaped.
    child: Option<Pid>,
    /// Whether the command was asked to end, or was ended by a signal.
    is_stopping: bool,
    /// The command's exit code and the end of its descendants' grace period, once it has ended.
    ended: Option<(u8, Instant)>,
}

/// Runs the command when the holder says so, and reports how it has ended.
pub(super) fn supervise(mut holder: UnixStream, origin: Instant, command: Command, variable: &str) {
    let supervised = descendants::adopt_orphans().and_then(|()| {
        let supervision = Supervision {
            holder: &holder,
            origin,
            wakeups: signals::catch_with_children()?,
            deadline: None,
            child: None,
            is_stopping: false,
            ended: None,
        };
        supervision.run(command, variable)
    });
    let ending = supervised.unwrap_or(Ending::Vanished);
    if !matches!(ending, Ending::Exited(_)) {
        descendants::kill_all(&[]);
    }
    // The holder may have gone.
    match ending {
        Ending::Exited(code) => holder.write_all(&[0, code]).ok(),
        Ending::Expired => holder.write_all(&[1, 0]).ok(),
        Ending::Vanished => None,
    };
}

/// Starts the command. The error is the exit code that a shell would give.
fn spawn(command: &mut Command) -> Result<Pid, u8> {
    let supervisor = getpid();
    // If both `quarry` processes are killed at once, the kernel still kills the command itself.
    let die_with_supervisor = move || {
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
        if getppid() == Some(supervisor) {
            Ok(())
        } else {
            Err(io::Error::from(Errno::SRCH))
        }
    };
    // SAFETY: the closure makes two system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(die_with_supervisor) };
    match command.spawn() {
        Ok(child) => Ok(Pid::from_child(&child)),
        Err(error) => {
            let program = escaped(command.get_program().as_bytes());
            note!("quarry: lock: cannot run {program}: {error}");
            Err(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 })
        }
    }
}

impl Supervision<'_> {
    fn run(mut self, mut command: Command, variable: &str) -> io::Result<Ending> {
        loop {
            let order = self.next_order()?;
            if let Some(Order::RunUntil(deadline)) = order {
                self.deadline = Some(deadline);
            }
            if let Some(code) = self.reap() {
                return Ok(Ending::Exited(code));
            }
            // Orders that have queued up during a pause are read first, since they may extend the deadline.
            let is_current = !matches!(order, Some(Order::RunUntil(_)));
            if is_current
                && self
                    .deadline
                    .is_some_and(|deadline| deadline <= Instant::now())
            {
                return Ok(Ending::Expired);
            }
            match order {
                Some(Order::Start(number)) => {
                    match spawn(command.env(variable, number.to_string())) {
                        Ok(child) => self.child = Some(child),
                        Err(code) => return Ok(Ending::Exited(code)),
                    }
                }
                Some(Order::Signal(signal)) => self.pass_on(signal),
                Some(Order::Terminate) => {
                    self.is_stopping = true;
                    descendants::signal_all(Signal::TERM, &[]);
                }
                Some(Order::RunUntil(_)) | None => {}
            }
        }
    }

    /// Waits for an order, a signal or the next deadline. Fails if the holder has gone.
    fn next_order(&mut self) -> io::Result<Option<Order>> {
        let grace_end = self.ended.map(|(_, until)| until);
        let until = self.deadline.into_iter().chain(grace_end).min();
        let left = until.map(|until| until.saturating_duration_since(Instant::now()));
        let timeout = left.and_then(|left| Timespec::try_from(left).ok());
        let mut polled = [
            PollFd::new(self.holder, PollFlags::IN),
            PollFd::new(&self.wakeups, PollFlags::IN),
        ];
        match poll(&mut polled, timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let has_order = !polled[0].revents().is_empty();
        while self.wakeups.read(&mut [0; 64]).is_ok_and(|len| len > 0) {}
        if !has_order {
            return Ok(None);
        }
        let mut bytes = [0; ORDER_LEN];
        self.holder.read_exact(&mut bytes)?;
        Ok(Some(Order::decode(bytes, self.origin)))
    }

    fn pass_on(&mut self, received: Received) {
        let Some(signal) = Signal::from_named_raw(received.number.into()) else {
            return;
        };
        self.is_stopping |= ![Signal::USR1, Signal::USR2].contains(&signal);
        if let Some(child) = self.child
            && !received.is_from_keyboard
        {
            // It may just have ended.
            kill_process(child, signal).ok();
        }
    }

    /// Reaps children. Returns the exit code once the command is over.
    ///
    /// A command that ends by itself may leave a daemon behind. One that was stopped takes its descendants with it,
    /// because a shell that dies of a signal leaves its running child.
    fn reap(&mut self) -> Option<u8> {
        let has_children = loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if Some(pid) == self.child => {
                    let signal = status.terminating_signal().map(|signal| 128 + signal as u8);
                    let code = status.exit_status().map(|code| code as u8).or(signal);
                    self.is_stopping |= signal.is_some();
                    self.child = None;
                    self.ended = Some((code.unwrap_or(1), Instant::now() + GRACE));
                    if self.is_stopping {
                        descendants::signal_all(Signal::TERM, &[]);
                    }
                }
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Ok(None) => break true,
                Err(_) => break false,
            }
        };
        let (code, grace_end) = self.ended?;
        if self.is_stopping && has_children {
            if Instant::now() < grace_end {
                return None;
            }
            descendants::kill_all(&[]);
        }
        Some(code)
    }
}
