//! The devices that a gateway serves, and their implementation by the volumes of a cluster.

use crate::config::Config;
use crate::protocol::Export;
use bytes::Bytes;
use quarry_client::{Client, Volume, VolumeAccess, VolumeExtent};
use quarry_common::retry::Backoff;
use quarry_common::token::OpenFileToken;
use quarry_common::{Code, Error, Kind, Result};
use quarry_monitor::BoxFuture;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// The most exports in a list. Further ones can still be attached.
const LISTED_MAX: usize = 1_000;

/// How long the search for volumes may take. It walks the namespace.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

/// The delays between attempts to lock a volume. The previous writer has often just disconnected.
const ATTACH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(250));

/// The delays between attempts of a request that an outage has interrupted.
const REQUEST_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// An attached volume. The methods are those of [`Volume`].
pub(crate) trait Device: Send + Sync {
    fn export(&self) -> Export;
    fn is_flushed(&self) -> bool;
    fn read(&self, offset: u64, len: usize) -> BoxFuture<'_, Result<Vec<Bytes>>>;
    fn write(&self, offset: u64, bytes: Bytes) -> BoxFuture<'_, Result<()>>;
    fn zero(&self, offset: u64, len: u64) -> BoxFuture<'_, Result<()>>;
    fn flush(&self) -> BoxFuture<'_, Result<()>>;
    fn extents(
        &self,
        offset: u64,
        len: u64,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<VolumeExtent>>>;
    fn close(&self) -> BoxFuture<'_, Result<()>>;
}

/// The devices that clients can name.
pub(crate) trait Exports: Send + Sync {
    /// Returns the names of the exports.
    fn list(&self) -> BoxFuture<'_, Result<Vec<Vec<u8>>>>;
    /// Describes an export without taking its lock.
    fn describe<'a>(&'a self, name: &'a [u8]) -> BoxFuture<'a, Result<Export>>;
    /// Opens an export, for writing if that is allowed.
    fn attach<'a>(&'a self, name: &'a [u8]) -> BoxFuture<'a, Result<Box<dyn Device>>>;
}

/// Repeats an idempotent request until it succeeds, or fails for a reason that waiting does not remove.
async fn retrying<T, F>(volume: &Volume, attempt: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let mut backoff = REQUEST_BACKOFF;
    loop {
        let error = match attempt().await {
            Err(error) if volume.check().is_ok() => error,
            done => return done,
        };
        let is_temporary = match error.kind() {
            Kind::Retry | Kind::Refresh | Kind::Unavailable => true,
            Kind::Fenced => error.code != Code::WrongRole,
            Kind::Posix(_) | Kind::Corrupt | Kind::NoSpace | Kind::Malformed | Kind::Bug => false,
        };
        if !is_temporary {
            return Err(error);
        }
        tracing::warn!("repeating a request: {error}");
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

impl Device for Volume {
    fn is_flushed(&self) -> bool {
        Volume::is_flushed(self)
    }

    fn export(&self) -> Export {
        Export {
            size: self.size(),
            is_read_only: self.is_read_only(),
        }
    }

    fn read(&self, offset: u64, len: usize) -> BoxFuture<'_, Result<Vec<Bytes>>> {
        Box::pin(retrying(self, move || Volume::read(self, offset, len)))
    }

    fn write(&self, offset: u64, bytes: Bytes) -> BoxFuture<'_, Result<()>> {
        Box::pin(retrying(self, move || {
            Volume::write(self, offset, bytes.clone())
        }))
    }

    fn zero(&self, offset: u64, len: u64) -> BoxFuture<'_, Result<()>> {
        Box::pin(retrying(self, move || Volume::zero(self, offset, len)))
    }

    fn flush(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(retrying(self, move || Volume::flush(self)))
    }

    fn extents(
        &self,
        offset: u64,
        len: u64,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<VolumeExtent>>> {
        Box::pin(retrying(self, move || {
            Volume::extents(self, offset, len, limit)
        }))
    }

    fn close(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            // Closing makes one last attempt, and reports the result.
            Device::flush(self).await.ok();
            Volume::close(self).await
        })
    }
}

/// The files of a cluster, by their paths.
pub(crate) struct Volumes {
    client: Client,
    read_only: bool,
    attach_timeout: Duration,
}

impl Volumes {
    pub fn new(client: Client, config: &Config) -> Volumes {
        Volumes {
            client,
            read_only: config.read_only,
            attach_timeout: config.attach_timeout,
        }
    }

    /// Takes the writer's lock, after waiting for another writer to leave.
    async fn open_for_writing(&self, path: &[u8]) -> Result<Volume> {
        let started = Instant::now();
        let mut backoff = ATTACH_BACKOFF;
        loop {
            match self.client.open_volume(path, VolumeAccess::Write).await {
                Err(error)
                    if error.code == Code::Locked && started.elapsed() < self.attach_timeout =>
                {
                    tokio::time::sleep(backoff.next_delay()).await;
                }
                opened => return opened,
            }
        }
    }

    async fn may_write(&self, volume: &Volume) -> Result<bool> {
        if self.read_only || volume.is_frozen() {
            return Ok(false);
        }
        let access = self
            .client
            .check_access(volume.inode(), OpenFileToken::WRITE);
        match Box::pin(access).await {
            Ok(_) => Ok(true),
            Err(error) if forbids_writing(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

impl Exports for Volumes {
    fn list(&self) -> BoxFuture<'_, Result<Vec<Vec<u8>>>> {
        Box::pin(async move {
            let search = Box::pin(self.client.volumes(b"/", LISTED_MAX));
            let Ok(found) = timeout(LIST_TIMEOUT, search).await else {
                let text = "the cluster has too many files to search: use 'quarry volume list DIR'";
                return Err(Error::new(Code::TooBig, text));
            };
            Ok(found?.into_iter().map(|(path, _)| path).collect())
        })
    }

    fn describe<'a>(&'a self, name: &'a [u8]) -> BoxFuture<'a, Result<Export>> {
        Box::pin(async move {
            let path = path_of(name)?;
            let volume = self.client.open_volume(&path, VolumeAccess::Read).await?;
            Ok(Export {
                size: volume.size(),
                is_read_only: !self.may_write(&volume).await?,
            })
        })
    }

    fn attach<'a>(&'a self, name: &'a [u8]) -> BoxFuture<'a, Result<Box<dyn Device>>> {
        Box::pin(async move {
            let path = path_of(name)?;
            if !self.read_only {
                match self.open_for_writing(&path).await {
                    Ok(volume) => return Ok(Box::new(volume) as Box<dyn Device>),
                    Err(error) if forbids_writing(&error) => {}
                    Err(error) => return Err(error),
                }
            }
            let volume = self.client.open_volume(&path, VolumeAccess::Read).await?;
            Ok(Box::new(volume) as Box<dyn Device>)
        })
    }
}

fn forbids_writing(error: &Error) -> bool {
    matches!(
        error.code,
        Code::ReadOnly | Code::AccessDenied | Code::NotPermitted
    )
}

/// Returns the path of an export. Clients drop the first slash of a URI's path.
fn path_of(name: &[u8]) -> Result<Vec<u8>> {
    match name.first() {
        None => {
            let text = "there is no default export: give the path of a volume, such as /vm/disk";
            Err(Error::new(Code::NotFound, text))
        }
        Some(b'/') => Ok(name.to_vec()),
        Some(_) => Ok([b"/".as_slice(), name].concat()),
    }
}
