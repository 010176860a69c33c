//! The two processes of `quarry mount`.
//!
//! The *worker* serves the mount. Its parent, the *supervisor*, only keeps the FUSE device and the worker's shared
//! memory open, and starts the next worker after a crash or for a takeover.

mod process;
mod protocol;
mod takeover;
mod worker;

pub use protocol::Launch;
pub(crate) use takeover::ADDRESS;
pub use takeover::Takeover;
pub use worker::Worker;

use self::process::{Process, inherited_socket, own_program, readable};
use self::protocol::{Message, Supervision, exactly, receive, send, unexpected};
use crate::fuse::device::{handle_signal, is_connected};
use crate::lifecycle::umount::unmount_own;
use crate::restart::entry::{Entry, SavedClientFile};
use crate::restart::store::read_all;
use rustix::process::Signal;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::UdpSocket;
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The pause before each attempt to start a worker after a crash. An outage counts only with `-o timeout`, and
/// no failure counts while `-o writeback` has queued changes and the file system is mounted.
const RESTART_DELAYS: [Duration; 4] = [
    Duration::from_millis(50),
    Duration::from_millis(200),
    Duration::from_secs(1),
    Duration::from_secs(2),
];

/// Set by SIGTERM and SIGINT.
static IS_STOPPING: AtomicBool = AtomicBool::new(false);

fn is_stopping() -> bool {
    IS_STOPPING.load(Ordering::Relaxed)
}

fn catch_stop_signals() {
    extern "C" fn stop(_: i32) {
        IS_STOPPING.store(true, Ordering::Relaxed);
    }
    for signal in [libc::SIGTERM, libc::SIGINT] {
        // SAFETY: the handler only stores to an atomic.
        unsafe { handle_signal(signal, stop) };
    }
}

/// Keeps a mount served.
pub struct Supervisor {
    state: Supervision,
    device: OwnedFd,
    store: OwnedFd,
    listener: UnixListener,
    worker: Process,
    program: OwnedFd,
}

impl Supervisor {
    /// Starts the first worker, and waits until it has mounted. If it fails, it prints the reason, and the result is
    /// its exit code.
    ///
    /// # Errors
    /// The worker cannot be started.
    pub fn mount(launch: Launch) -> io::Result<Result<Supervisor, u8>> {
        catch_stop_signals();
        let address = format!(
            "quarry-mount-{:x}",
            RandomState::new().hash_one(&launch.place)
        );
        let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&address)?)?;
        let program = own_program()?;
        let worker = Process::spawn(&launch, &program)?;
        let request = Message::Mount {
            address: address.clone(),
        };
        let ready = worker.call((request, &[]), |_| true, || !is_stopping());
        let Ok((Message::Ready(identity), files)) = ready else {
            if is_stopping() {
                worker.signal(Signal::TERM);
            }
            return Ok(Err(worker.exit_code(false)));
        };
        let [device, store] = exactly(files)?;
        let state = Supervision {
            launch,
            identity,
            address,
            worker: worker.pid,
        };
        Ok(Ok(Supervisor {
            state,
            device,
            store,
            listener,
            worker,
            program,
        }))
    }

    /// Continues the supervisor that has just executed this binary.
    ///
    /// # Errors
    /// Standard input does not have its state.
    pub fn inherit() -> io::Result<Supervisor> {
        catch_stop_signals();
        Supervisor::receive(&inherited_socket()?)
    }

    fn receive(socket: &UnixStream) -> io::Result<Supervisor> {
        let (state, files) = match receive(socket)? {
            (Message::State(state), files) => (state, files),
            (other, _) => return Err(unexpected(other)),
        };
        let [device, store, listener, socket] = exactly(files)?;
        Ok(Supervisor {
            worker: Process {
                pid: state.worker,
                socket: socket.into(),
            },
            state,
            device,
            store,
            listener: listener.into(),
            program: own_program()?,
        })
    }

    fn send_state(&self, socket: &UnixStream) -> io::Result<()> {
        let files = [
            self.device.as_fd(),
            self.store.as_fd(),
            self.listener.as_fd(),
            self.worker.socket.as_fd(),
        ];
        send(socket, &Message::State(self.state.clone()), &files)
    }

    /// Supervises until the mount ends or has another supervisor, and returns the exit code.
    pub fn run(mut self) -> u8 {
        loop {
            let [has_message, has_caller] =
                readable([self.worker.socket.as_fd(), self.listener.as_fd()]);
            if is_stopping() {
                self.worker.signal(Signal::TERM);
            }
            let is_dead =
                has_message && receive(&self.worker.socket).is_err() || self.worker.is_dead();
            let exited = || is_dead.then(|| self.worker.exit_code(is_connected(&self.device)));
            if let Some(code) = self.worker.reap().or_else(exited) {
                if !is_connected(&self.device) {
                    return code;
                }
                if !self.recover(code) {
                    return 1;
                }
            } else if has_caller && !has_message && self.answer_caller() {
                return 0;
            }
        }
    }

    /// Starts a worker in the place of a dead one, and returns whether that succeeded.
    fn recover(&mut self, code: u8) -> bool {
        let place = Path::new(&self.state.launch.place).to_owned();
        let shown = place.display();
        tracing::error!("{shown}: the mount's process ended with status {code}: starting another");
        let mut client_file = None;
        let mut addresses = Vec::new();
        let mut ports = Vec::new();
        for entry in self.stored_entries() {
            match entry {
                Entry::ClientFile(file) => client_file = Some(file),
                Entry::Address(address) => addresses.push(address),
                _ => {}
            }
        }
        let has_queue = self.queued_changes() > 0;
        let mut failures = 0;
        while let Some(delay) = RESTART_DELAYS.get(failures) {
            std::thread::sleep(*delay);
            // The workers of earlier attempts have exited.
            self.worker.reap();
            // The leader would take a closed port for the end of the mount, and release its locks.
            ports.extend(addresses.iter().flat_map(UdpSocket::bind));
            // Only the store has the queue, so an unmount does not end its commit.
            let goes_on = || !is_stopping() && (has_queue || is_connected(&self.device));
            let restore = |new: &Process| self.restore(new, &self.store, false, goes_on);
            match self.start_worker(
                &self.state.launch,
                &self.program,
                client_file.clone(),
                goes_on,
                restore,
            ) {
                Ok(new) => {
                    self.serve_with(new);
                    return true;
                }
                Err(_) if !goes_on() => {
                    unmount_own(&self.device, &place, &self.state.identity.device).ok();
                    self.report_lost_queue();
                    return false;
                }
                Err(error) => {
                    tracing::error!("{shown}: cannot continue the mount: {error}");
                    failures += usize::from(error.kind() != io::ErrorKind::HostUnreachable);
                    if has_queue && is_connected(&self.device) {
                        failures = failures.min(RESTART_DELAYS.len() - 1);
                    }
                }
            }
        }
        tracing::error!("{shown}: giving up: run 'quarry umount {shown}', and mount again");
        self.report_lost_queue();
        false
    }

    fn stored_entries(&self) -> impl Iterator<Item = Entry> + use<> {
        let store = self.store.try_clone().ok();
        let entries = store.and_then(|store| read_all(&store.into()).ok());
        entries.into_iter().flatten().map(|(entry, _)| entry)
    }

    /// The number of changes that `-o writeback` has not committed.
    fn queued_changes(&self) -> usize {
        let is_change = |entry: &Entry| matches!(entry, Entry::Journal(_, it) if it.is_change());
        self.stored_entries().filter(is_change).count()
    }

    fn report_lost_queue(&self) {
        let count = self.queued_changes();
        if count > 0 {
            let shown = Path::new(&self.state.launch.place).display();
            tracing::error!("{shown}: not committed: the latest {count} changes");
        }
    }

    /// Starts a worker, and calls `restore` once it is connected. Returns it with its store, or kills it.
    fn start_worker(
        &self,
        launch: &Launch,
        program: &OwnedFd,
        client_file: Option<SavedClientFile>,
        goes_on: impl Fn() -> bool,
        restore: impl FnOnce(&Process) -> io::Result<OwnedFd>,
    ) -> io::Result<(Process, OwnedFd)> {
        let new = Process::spawn(launch, program)?;
        let request = Message::Prepare {
            address: self.state.address.clone(),
            identity: self.state.identity.clone(),
            client_file,
        };
        let prepared = new.call((request, &[self.device.as_fd()]), |_| true, goes_on);
        let store = prepared.and_then(|_| restore(&new));
        let store = store.inspect_err(|_| new.signal(Signal::KILL))?;
        Ok((new, store))
    }

    /// Has a prepared worker restore a store, and returns its own.
    fn restore(
        &self,
        new: &Process,
        store: &OwnedFd,
        is_takeover: bool,
        goes_on: impl Fn() -> bool,
    ) -> io::Result<OwnedFd> {
        let request = Message::Restore { is_takeover };
        let [_, store] = exactly(new.call((request, &[store.as_fd()]), |_| true, goes_on)?.1)?;
        Ok(store)
    }

    fn serve_with(&mut self, (worker, store): (Process, OwnedFd)) {
        (self.state.worker, self.worker, self.store) = (worker.pid, worker, store);
        self.resume_worker();
    }

    fn resume_worker(&self) {
        // The main loop notices a worker that has died.
        send(&self.worker.socket, &Message::Serve, &[]).ok();
    }
}
