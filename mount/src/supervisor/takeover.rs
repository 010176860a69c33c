//! Both sides of `quarry mount --takeover`.
//!
//! The new worker connects while the old one serves. Then the old one pauses, and the new one restores its state. Up to
//! there any failure resumes the old one. Only then does the supervisor make it exit, and the new one serve.

use super::process::Process;
use super::protocol::{Launch, Message, exactly, receive, send, unexpected};
use super::{Supervisor, catch_stop_signals, is_stopping};
use crate::lifecycle::mountpoint::{mounted_at, resolved};
use crate::lifecycle::umount::query_within;
use crate::restart::pause::{DRAIN_TIMEOUT, PAUSE_TIMEOUT};
use rustix::fs::{major, minor};
use rustix::net::sockopt::socket_peercred;
use rustix::process::geteuid;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// An unlisted attribute of the mount's root: the name of the supervisor's abstract socket, and the path of the
/// worker's store.
pub const ADDRESS: &[u8] = b"system.quarry.mount.supervisor";

/// The time for a new worker to connect, and for the mount to report its supervisor.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// The time for a step that waits for nothing.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

fn within(limit: Duration) -> impl Fn() -> bool {
    let begun = Instant::now();
    move || begun.elapsed() < limit
}

/// Checks that the other end runs as this process's user.
///
/// An abstract socket has no permissions, and root in a container can reach it through the host's network. So a caller
/// must also present the worker's store, which it can open in /proc only if it has all of the worker's capabilities.
fn check_peer(socket: &UnixStream) -> io::Result<()> {
    if socket_peercred(socket)?.uid == geteuid() {
        Ok(())
    } else {
        Err(io::Error::other(
            "only the user who mounted it can take it over",
        ))
    }
}

fn inode_of(file: &OwnedFd) -> io::Result<(u64, u64)> {
    let found = rustix::fs::fstat(file)?;
    Ok((found.st_dev, found.st_ino))
}

/// A connection to the supervisor of a running mount.
pub struct Takeover {
    socket: UnixStream,
    old: Supervisor,
}

impl Takeover {
    /// Connects to the mount at a path.
    ///
    /// # Errors
    /// There is no mount that this user can take over. The text says why.
    pub fn connect(place: &Path) -> io::Result<Takeover> {
        let place = resolved(place)?;
        let there = mounted_at(&place)?.filter(|there| there.is_ours());
        let there = there.ok_or_else(|| io::Error::other("no cluster is mounted there"))?;
        let device = rustix::fs::stat("/proc/self/exe")?.st_dev;
        if there.device == format!("{}:{}", major(device), minor(device)) {
            // The worker would wait for itself to load its code.
            let text = "this binary is stored on that mount: copy it to a local disk first";
            return Err(io::Error::other(text));
        }
        let address = match query_within(&place, ADDRESS, CONNECT_TIMEOUT) {
            Ok(Some(address)) => Ok(address),
            Ok(None) => Err(
                "it has no supervisor, is another user's, or was made by a release before 0.4.0: unmount it and mount again",
            ),
            Err(_) => Err("the mount or its cluster is not responding"),
        };
        let text = address.map_err(io::Error::other)?;
        let (address, store) = text.split_once(' ').unwrap_or_default();
        let store = File::open(store).map(OwnedFd::from).map_err(|error| {
            io::Error::other(format!(
                "run this as the user who mounted it, and in the same container ({store}: {error})"
            ))
        })?;
        let address = SocketAddr::from_abstract_name(address)?;
        let socket = UnixStream::connect_addr(&address).map_err(|error| {
            io::Error::other(format!(
                "the mount's supervisor runs in another network namespace: {error}"
            ))
        })?;
        check_peer(&socket)?;
        send(&socket, &Message::Hello, &[store.as_fd()])?;
        let old = Supervisor::receive(&socket)?;
        Ok(Takeover { socket, old })
    }

    /// How the mount's processes were started.
    pub fn launch(&self) -> Launch {
        self.old.state.launch.clone()
    }

    /// Has the supervisor continue with this binary, so that the mount stays in its service or container.
    ///
    /// # Errors
    /// The takeover failed, and the old worker goes on.
    pub fn in_place(self, launch: Launch) -> io::Result<()> {
        send(
            &self.socket,
            &Message::Replace(launch),
            &[self.old.program.as_fd()],
        )?;
        drop(self.old);
        match receive(&self.socket)?.0 {
            Message::Done => Ok(()),
            other => Err(unexpected(other)),
        }
    }

    /// Makes this process the mount's supervisor. The old one exits.
    ///
    /// # Errors
    /// The takeover failed, and the old worker goes on.
    pub fn here(self, launch: Launch) -> io::Result<Supervisor> {
        let Takeover {
            socket,
            old: mut supervisor,
        } = self;
        catch_stop_signals();
        // The pid may be of another namespace.
        supervisor.worker.pid = 0;
        send(&socket, &Message::Move, &[])?;
        let new = supervisor.retire_worker(&launch, &supervisor.program)?;
        // A supervisor that has died needs no notice.
        send(&socket, &Message::Done, &[]).ok();
        supervisor.state.launch = launch;
        supervisor.serve_with(new);
        Ok(supervisor)
    }
}

impl Supervisor {
    /// Serves one `quarry mount --takeover`. Returns whether the mount has another supervisor now.
    pub(super) fn answer_caller(&mut self) -> bool {
        let accepted = self.listener.accept();
        let Ok(socket) = accepted.and_then(|(socket, _)| check_peer(&socket).map(|()| socket))
        else {
            return false;
        };
        self.take_request(&socket).unwrap_or_else(|error| {
            self.resume_worker();
            tracing::warn!("a takeover failed, and the mount goes on as before: {error}");
            send(&socket, &Message::Failed(error.to_string()), &[]).ok();
            false
        })
    }

    fn take_request(&mut self, socket: &UnixStream) -> io::Result<bool> {
        socket.set_read_timeout(Some(STEP_TIMEOUT))?;
        let [store] = exactly(receive(socket)?.1)?;
        if inode_of(&store)? != inode_of(&self.store)? {
            return Err(io::Error::other(
                "its process has just been replaced: try again",
            ));
        }
        self.send_state(socket)?;
        match receive(socket)? {
            (Message::Replace(launch), files) => {
                let [program] = exactly(files)?;
                let new = self.retire_worker(&launch, &program)?;
                (self.state.launch, self.program) = (launch, program);
                self.serve_with(new);
                send(socket, &Message::Done, &[]).ok();
                if !is_stopping() {
                    let Err(error) = self.execute_program();
                    tracing::warn!("the mount's supervisor keeps its old binary: {error}");
                }
                Ok(false)
            }
            (Message::Move, _) => {
                // A timeout could leave two workers serving.
                socket.set_read_timeout(None)?;
                match receive(socket)?.0 {
                    Message::Done => Ok(true),
                    other => Err(unexpected(other)),
                }
            }
            (other, _) => Err(unexpected(other)),
        }
    }

    /// Moves the worker's state to a new one, which does not serve yet. After an error, resume the old one.
    fn retire_worker(&self, launch: &Launch, program: &OwnedFd) -> io::Result<(Process, OwnedFd)> {
        let new = self.start_worker(launch, program, None, within(CONNECT_TIMEOUT), |new| {
            let limit = within(DRAIN_TIMEOUT + PAUSE_TIMEOUT + STEP_TIMEOUT);
            let is_paused = |answer: &Message| matches!(answer, Message::Paused);
            let [store] = exactly(self.worker.call((Message::Pause, &[]), is_paused, limit)?.1)?;
            self.restore(new, &store, true, within(PAUSE_TIMEOUT))
        })?;
        // The old worker never serves again, whether or not it answers.
        let retire = (Message::Retire, &[][..]);
        self.worker
            .call(retire, |_| true, within(STEP_TIMEOUT))
            .ok();
        Ok(new)
    }

    /// Replaces this process's binary with the worker's.
    fn execute_program(&self) -> io::Result<std::convert::Infallible> {
        let (mut command, socket) = self.state.launch.command(&self.program, "--supervisor")?;
        self.send_state(&socket)?;
        Err(command.exec())
    }
}
