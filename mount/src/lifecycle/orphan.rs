//! Ends the mount of a Kubernetes volume after Quarry was uninstalled. Its programs would otherwise wait forever.

use super::mountpoint::mounted_at;
use super::serve::Mounted;
use quarry_common::task;
use rustix::mount::UnmountFlags;
use rustix::process::{Signal, getppid, kill_process};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The number of checks that must fail in a row.
const CHECKS: u32 = 10;

impl Mounted {
    /// Aborts the mount once neither the mounter's socket nor the cluster has answered for `limit`. The caller must be
    /// a worker that dies with its supervisor.
    #[doc(hidden)]
    pub fn abort_when_orphaned(&self, mounter: PathBuf, limit: Duration) {
        let client = self.state.client.clone();
        let identity = self.identity.clone();
        let place = self.place.clone();
        task::spawn(async move {
            let mut failures = 0;
            while failures < CHECKS {
                let next = Instant::now() + limit / CHECKS;
                let has_answer = UnixStream::connect(&mounter).await.is_ok()
                    || matches!(
                        timeout_at(next, Box::pin(client.stat_inodes(&[identity.root]))).await,
                        Ok(Ok(_))
                    );
                failures = if has_answer { 0 } else { failures + 1 };
                sleep_until(next).await;
            }
            let aborted = abort(&place, &identity.device);
            // The supervisor would start another worker for a mount that is detached but still in use.
            let killed = getppid().map_or(Ok(()), |parent| kill_process(parent, Signal::KILL));
            if let Err(error) = aborted.and(killed.map_err(io::Error::from)) {
                tracing::error!("cannot abort {}: {error}", place.display());
            }
        });
    }
}

fn abort(place: &Path, device: &str) -> io::Result<()> {
    if mounted_at(place)?.is_some_and(|there| there.device == device) {
        rustix::mount::unmount(place, UnmountFlags::FORCE | UnmountFlags::DETACH)?;
    }
    Ok(())
}
