//! The process that serves a mount, as its supervisor directs.

use super::process::inherited_socket;
use super::protocol::{Message, Received, exactly, receive, send, unexpected};
use crate::fuse::device::{Device, is_connected};
use crate::lifecycle::serve::Mounted;
use crate::lifecycle::setup::MountIdentity;
use crate::options::settings::MountSettings;
use crate::restart::entry::SavedClientFile;
use crate::state::MountState;
use quarry_client::ClientFile;
use quarry_common::error::{Code, Error, Result};
use quarry_common::sync::lock;
use quarry_common::task::{self, BoxFuture};
use quarry_common::test_hooks;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};

/// The time for the end of the invalidation stream to leave the process. The leader would delay changes for a stream
/// that only goes silent.
const CLOSE_DELAY: Duration = Duration::from_millis(20);

/// A worker's connection to its supervisor.
pub struct Worker {
    socket: UnixStream,
    messages: Mutex<mpsc::Receiver<Received>>,
    address: String,
    /// The mount to continue, unless this is the first worker.
    inherited: Option<(MountIdentity, OwnedFd)>,
    client_file: Option<SavedClientFile>,
}

fn failed(error: io::Error) -> Error {
    Error::new(
        Code::Io,
        format!("cannot talk to the mount's supervisor: {error}"),
    )
}

impl Worker {
    /// Receives the supervisor's first message.
    ///
    /// # Errors
    /// No supervisor has started this process.
    pub fn inherit() -> io::Result<Arc<Worker>> {
        let socket = inherited_socket()?;
        let (address, inherited, client_file) = match receive(&socket)? {
            (Message::Mount { address }, _) => (address, None, None),
            (
                Message::Prepare {
                    address,
                    identity,
                    client_file,
                },
                files,
            ) => {
                let [device] = exactly(files)?;
                (address, Some((identity, device)), client_file)
            }
            (other, _) => return Err(unexpected(other)),
        };
        let (forward, messages) = mpsc::channel(1);
        let incoming = socket.try_clone()?;
        std::thread::Builder::new().spawn(move || {
            while receive(&incoming).is_ok_and(|message| forward.blocking_send(message).is_ok()) {}
        })?;
        let messages = Mutex::new(messages);
        Ok(Arc::new(Worker {
            socket,
            messages,
            address,
            inherited,
            client_file,
        }))
    }

    /// Whether this worker has to mount, and then call [`Worker::announce`]. Others call [`Worker::continue_mount`].
    pub fn is_first(&self) -> bool {
        self.inherited.is_none()
    }

    /// The text of the previous worker's client file, if that worker has crashed.
    #[doc(hidden)]
    pub fn crashed_client_file(&self) -> Option<&str> {
        self.client_file.as_ref().map(|file| file.0.as_str())
    }

    /// Tells the supervisor why a request has failed.
    pub fn report_failure(&self, text: String) {
        self.send(&Message::Failed(text), &[]);
    }

    /// Tells the supervisor that the cluster is unreachable, so that it keeps trying after a crash.
    pub fn report_outage(&self, text: String) {
        self.send(&Message::Outage(text), &[]);
    }

    fn send(&self, message: &Message, files: &[BorrowedFd<'_>]) {
        // The end of the incoming messages shows that the supervisor is gone.
        send(&self.socket, message, files).ok();
    }

    async fn next(&self) -> Result<Received> {
        let next = self.messages.lock().await.recv().await;
        next.ok_or_else(|| failed(io::ErrorKind::UnexpectedEof.into()))
    }

    fn send_ready(&self, mounted: &Mounted) {
        let restart = &mounted.state.restart;
        let own = std::fs::canonicalize("/proc/self").unwrap_or_default();
        let store = own.join(format!("fd/{}", restart.store.as_fd().as_raw_fd()));
        *lock(&restart.supervisor) = Some(format!("{} {}", self.address, store.display()));
        let files = [mounted.device.as_fd(), restart.store.as_fd()];
        self.send(&Message::Ready(mounted.identity.clone()), &files);
    }

    /// Passes a new mount to the supervisor, and follows its requests from now on.
    pub fn announce(self: &Arc<Self>, mounted: &Mounted) {
        self.send_ready(mounted);
        task::spawn(
            self.clone()
                .follow(mounted.state.clone(), mounted.device.clone()),
        );
    }

    /// Continues the previous worker's mount, and follows the supervisor's requests from then on.
    ///
    /// # Errors
    /// The settings do not fit the mount, or the cluster refuses.
    #[inline(never)]
    pub fn continue_mount<'a>(
        self: &'a Arc<Self>,
        file: ClientFile,
        place: &'a Path,
        settings: &'a MountSettings,
    ) -> BoxFuture<'a, Result<Mounted>> {
        Box::pin(async move {
            let inherited = self.inherited.as_ref();
            let (identity, device) =
                inherited.ok_or_else(|| Error::bug("the first worker has to mount"))?;
            let device = device.try_clone().map_err(failed)?;
            let mut mounted =
                Mounted::attach(file, place, settings, identity.clone(), device).await?;
            self.send(&Message::Prepared, &[]);
            let (is_takeover, [store]) = match self.next().await? {
                (Message::Restore { is_takeover }, files) => {
                    (is_takeover, exactly(files).map_err(failed)?)
                }
                (other, _) => return Err(failed(unexpected(other))),
            };
            test_hooks::hold("mount-paused").await;
            let stale = mounted.state.restore(&store.into(), is_takeover).await?;
            test_hooks::hold("mount-restored").await;
            self.send_ready(&mounted);
            match self.next().await?.0 {
                Message::Serve => mounted.state.invalidate_inherited(stale).await,
                other => return Err(failed(unexpected(other))),
            }
            mounted.begin(settings, None).await;
            task::spawn(
                self.clone()
                    .follow(mounted.state.clone(), mounted.device.clone()),
            );
            Ok(mounted)
        })
    }

    async fn follow(self: Arc<Self>, state: Arc<MountState>, device: Device) {
        while let Ok((message, _)) = self.next().await {
            match message {
                Message::Pause if !is_connected(&device) => {
                    self.report_failure("it was unmounted".to_owned())
                }
                Message::Pause => match Box::pin(state.pause(&device)).await {
                    Ok(store) => self.send(&Message::Paused, &[store.as_fd()]),
                    Err(error) => self.report_failure(error.to_string()),
                },
                Message::Serve => state.resume(&device).await,
                Message::Retire => {
                    state.leave().await;
                    tokio::time::sleep(CLOSE_DELAY).await;
                    self.send(&Message::Retired, &[]);
                    // Dropping the state would unmount, and end the sessions.
                    std::process::exit(0);
                }
                other => self.report_failure(unexpected(other).to_string()),
            }
        }
        // Anyone can listen on its address now.
        *lock(&state.restart.supervisor) = None;
        tracing::warn!(
            "the mount's supervisor has ended: no other process can continue this mount"
        );
        state.resume(&device).await;
    }
}
