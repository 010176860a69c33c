//! Runs a command that must not outlive a lease or its holder.
//!
//! A process that is killed or stopped cannot stop its children. So the holder forks a supervisor, which runs the
//! command and adopts its orphans. The supervisor kills them all when its socket to the holder closes, or when the last
//! deadline that the holder has sent passes. All stay in one process group, so the command keeps the terminal.

mod descendants;
mod process;
pub mod signals;

use self::signals::Received;
use anyhow::{Context as _, Result};
use nix::libc;
use rustix::process::Pid;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;

/// A message from the holder to the supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Kill the command at this time, unless a later order says otherwise.
    RunUntil(Instant),
    /// Start the command, with this number in its environment.
    Start(u64),
    /// The holder has received this signal.
    Signal(Received),
    /// Ask the command and its descendants to end.
    Terminate,
}

/// The encoded length of an [`Order`]: a tag and a number.
const ORDER_LEN: usize = 9;

impl Order {
    /// Times are counted from `origin`, which both processes know.
    fn encode(self, origin: Instant) -> [u8; ORDER_LEN] {
        let (tag, number) = match self {
            Order::RunUntil(at) => (0, at.saturating_duration_since(origin).as_millis() as u64),
            Order::Start(number) => (1, number),
            Order::Signal(signal) => (2, signal.to_byte().into()),
            Order::Terminate => (3, 0),
        };
        let mut bytes = [tag; ORDER_LEN];
        bytes[1..].copy_from_slice(&number.to_le_bytes());
        bytes
    }

    fn decode([tag, number @ ..]: [u8; ORDER_LEN], origin: Instant) -> Order {
        let number = u64::from_le_bytes(number);
        match tag {
            0 => Order::RunUntil(origin + Duration::from_millis(number)),
            1 => Order::Start(number),
            2 => Order::Signal(Received::from_byte(number as u8)),
            _ => Order::Terminate,
        }
    }
}

/// How a supervised command has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The command exited with this code, as a shell would report it.
    Exited(u8),
    /// The command was killed at its deadline.
    Expired,
    /// The supervisor was killed.
    Vanished,
}

/// The holder's end of a supervisor. Dropping it kills the command, and waits until that is done.
pub struct Supervisor {
    pid: Pid,
    socket: UnixStream,
    /// An async handle to `socket`, once the runtime reads it.
    reader: Option<tokio::net::UnixStream>,
    origin: Instant,
    /// Children that this process had before it became `quarry`.
    unrelated: Vec<Pid>,
}

impl Supervisor {
    /// Forks the supervisor, which waits for [`Order::Start`] and then runs `command` with that order's number in
    /// `variable`. The calling process must have a single thread.
    ///
    /// # Errors
    /// The process cannot be created.
    pub fn start(command: Command, variable: &str) -> Result<Supervisor> {
        let (socket, other_end) = UnixStream::pair()?;
        let origin = Instant::now();
        let unrelated = descendants::list(&[]);
        descendants::adopt_orphans()?;
        // SAFETY: there is no other thread, so the child inherits no lock that is held.
        let forked = unsafe { libc::fork() };
        if forked < 0 {
            return Err(io::Error::last_os_error()).context("cannot start a process");
        }
        let Some(pid) = Pid::from_raw(forked) else {
            drop(socket);
            process::supervise(other_end, origin, command, variable);
            std::process::exit(0);
        };
        // A stopped supervisor must not block the holder.
        socket.set_nonblocking(true)?;
        Ok(Supervisor {
            pid,
            socket,
            reader: None,
            origin,
            unrelated,
        })
    }

    /// Sends an order. If the supervisor has gone, [`Supervisor::ending`] reports that.
    pub fn send(&mut self, order: Order) {
        self.socket.write_all(&order.encode(self.origin)).ok();
    }

    /// Waits until the command has ended. Cancel-safe.
    ///
    /// # Errors
    /// The socket cannot be registered with the runtime.
    pub async fn ending(&mut self) -> io::Result<Ending> {
        let reader = match &mut self.reader {
            Some(reader) => reader,
            none => none.insert(tokio::net::UnixStream::from_std(self.socket.try_clone()?)?),
        };
        // The supervisor writes both bytes at once.
        let mut report = [0; 2];
        Ok(match (reader.read(&mut report).await, report) {
            (Ok(2), [0, code]) => Ending::Exited(code),
            (Ok(2), _) => Ending::Expired,
            _ => Ending::Vanished,
        })
    }

    /// Kills the supervisor, the command and all of its descendants.
    pub fn kill_command(&mut self) {
        descendants::kill_all(&self.unrelated);
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        // These fail if the supervisor has already ended.
        self.socket.shutdown(std::net::Shutdown::Both).ok();
        rustix::process::waitpid(Some(self.pid), rustix::process::WaitOptions::empty()).ok();
    }
}
