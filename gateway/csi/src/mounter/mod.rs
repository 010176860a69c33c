//! Starts a node's mounts, and keeps them on the current binary.
//!
//! A mount that is killed loses its locks and unsynced writes, and a container can be killed at any time. So mounts
//! leave the mounter's container ([`process`]) and need no mounter to go on. The next one takes them over ([`mounts`]).

mod endpoint;
mod mounts;
mod process;
mod request;

pub(crate) use request::MountRequest;

use self::endpoint::Endpoint;
use self::mounts::Mounts;
use crate::socket;
use quarry_client::{Client, ClientFile, Options};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep};
use tokio_util::task::AbortOnDropHandle;

/// How often a mounter checks its socket, and for mounts that another has started.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The delay after a failure. Each attempt at a takeover may pause programs.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The settings of a [`MounterService`].
#[doc(hidden)]
pub struct MounterSettings {
    /// The `quarry` binary.
    pub program: PathBuf,
    /// The client file of the mounts.
    pub client_file: PathBuf,
    /// The socket to listen on.
    pub endpoint: PathBuf,
    /// The node's cgroup file system.
    pub cgroups: Option<PathBuf>,
    /// Receives `ready`, or the reason why the previous mounter has to stay.
    pub status_file: Option<PathBuf>,
    /// How long a mount lasts with neither a mounter nor its cluster.
    pub orphan_timeout: Option<Duration>,
}

/// Starts mounts for a node's plugin.
#[derive(Clone)]
pub struct Mounter {
    /// The `quarry` binary.
    pub program: PathBuf,
    /// The client file of the mounts.
    pub client_file: PathBuf,
}

impl Mounter {
    /// Serves with the default settings until `stopped` completes. The mounts go on.
    pub async fn serve(self, listener: UnixListener, stopped: impl Future<Output = ()>) {
        let serving = async {
            let address = listener.local_addr()?;
            let path = address
                .as_pathname()
                .ok_or_else(|| io::Error::other("its socket has no path"))?;
            let endpoint = Endpoint::new(listener, path)?;
            let mounts = Arc::new(Mounts::new(MounterSettings {
                program: self.program,
                client_file: self.client_file,
                endpoint: path.to_owned(),
                cgroups: None,
                status_file: None,
                orphan_timeout: None,
            }));
            MounterService { mounts, endpoint }.serve(stopped).await
        };
        if let Err(error) = serving.await {
            tracing::error!("the mounter has failed: {error}");
        }
    }
}

/// A mounter that listens.
#[doc(hidden)]
pub struct MounterService {
    mounts: Arc<Mounts>,
    endpoint: Endpoint,
}

impl MounterService {
    /// Listens in place of any other mounter.
    ///
    /// # Errors
    /// The socket cannot be created.
    pub fn listen(settings: MounterSettings) -> io::Result<MounterService> {
        let mounts = Arc::new(Mounts::new(settings));
        mounts.report("taking over the node's mounts");
        let endpoint = Endpoint::take(&mounts.settings.endpoint)?;
        Ok(MounterService { mounts, endpoint })
    }

    /// Serves until `stopped` completes. The mounts go on.
    ///
    /// # Errors
    /// The socket cannot be replaced.
    pub async fn serve(mut self, stopped: impl Future<Output = ()>) -> io::Result<()> {
        let mut takeovers = JoinSet::new();
        let renewing = keep_renewed(self.mounts.settings.client_file.clone());
        let _renewal = AbortOnDropHandle::new(tokio::spawn(renewing));
        let mut checks = interval(CHECK_INTERVAL);
        tokio::pin!(stopped);
        loop {
            tokio::select! {
                stream = socket::accept(&self.endpoint.listener) => {
                    tokio::spawn(self.mounts.clone().answer(stream));
                }
                Some(_) = takeovers.join_next() => {}
                _ = checks.tick() => {
                    self.endpoint.reclaim()?;
                    if takeovers.is_empty() && self.endpoint.is_current() {
                        takeovers.spawn(take_over(self.mounts.clone()));
                    }
                }
                () = &mut stopped => break,
            }
        }
        self.endpoint.release()
    }
}

async fn take_over(mounts: Arc<Mounts>) {
    match mounts.take_over().await {
        Ok(()) => mounts.report("ready"),
        Err(error) => {
            mounts.report(&error.to_string());
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Keeps a client, which renews the client file even while the node has no volume.
async fn keep_renewed(file: PathBuf) {
    loop {
        let connect =
            async { Client::connect_on_demand(ClientFile::load(&file)?, Options::default()).await };
        match Box::pin(connect).await {
            Ok(_client) => std::future::pending().await,
            Err(error) => tracing::warn!("cannot connect to the cluster: {error}"),
        }
        sleep(RETRY_DELAY).await;
    }
}
