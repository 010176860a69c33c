//! Block volumes: sparse files of a fixed size that have one writer at a time.
//!
//! [`Volume`] is the device that a gateway exports. It adds the writer's lock, read-ahead and shared flushes to a
//! [`SharedFile`]. Compaction is not done here: the leader merges the extents of all files.

mod allocation;
mod clone;
mod manage;

pub use allocation::VolumeExtent;
pub use manage::VOLUME_SECTOR_LEN;

use crate::client::Client;
use crate::client::namespace::shown;
use crate::file::SharedFile;
use bytes::Bytes;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, LockOwner};
use quarry_common::locks::{END, LockKind, LockMode};
use quarry_common::task::{self, BoxFuture};
use quarry_common::token::OpenFileToken;
use quarry_common::wire::meta::{Attr, FileKind, Lock, View};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{Mutex, RwLock, RwLockReadGuard};

/// How a volume is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeAccess {
    /// For reading, without a lock. Another client's writes appear within a few seconds of their commit.
    Read,
    /// For reading and writing, as the only writer.
    Write,
}

/// An open block volume. See [`Client::open_volume`].
///
/// Clones are handles of the same device, and all methods may run concurrently. As on a disk, a write is durable only
/// after a later [`Volume::flush`], and overlapping requests that are in progress together have no defined order.
#[derive(Clone)]
pub struct Volume(Arc<Device>);

struct Device {
    file: Arc<SharedFile>,
    /// The volume's path in errors.
    name: String,
    size: u64,
    is_frozen: bool,
    /// The writer's lock, unless the volume is read-only.
    lock: Option<WriterLock>,
    /// Changes hold this for reading, so that none can follow the release of the lock.
    is_closed: RwLock<bool>,
    /// The number of writes that were accepted.
    accepted: AtomicU64,
    /// How many of those are known to be durable. Held during a flush.
    flushed: Mutex<u64>,
}

/// The exclusive flock(2) lock of a volume's file. Dropping it commits the file's writes and then releases it.
///
/// The lock belongs to the session, and the client changes a locked file only within that session. That fences a writer
/// whose lease has expired.
struct WriterLock {
    file: Arc<SharedFile>,
    owner: LockOwner,
}

/// Returns an exclusive lock with a new owner, so that it also conflicts with the other locks of this client.
fn exclusive_lock() -> Lock {
    Lock {
        kind: LockKind::Whole,
        owner: LockOwner(rand::random()),
        start: 0,
        end: END,
        mode: LockMode::Exclusive,
        pid: std::process::id(),
    }
}

impl WriterLock {
    /// Acquires the lock unless a live writer has it, and returns the file's attributes at that time.
    async fn acquire(
        client: &Client,
        file: &Arc<SharedFile>,
        name: &str,
    ) -> Result<(WriterLock, Attr)> {
        let lock = exclusive_lock();
        // The guard comes first, so that cancellation cannot leave the lock held.
        let guard = WriterLock {
            file: file.clone(),
            owner: lock.owner,
        };
        let mut locked = file.try_lock(lock).await;
        if matches!(locked, Ok(None)) {
            client
                .outlast_silent_holder(file.inode(), lock, name)
                .await?;
            locked = file.try_lock(lock).await;
        }
        match locked.map_err(|error| error.context(name))? {
            Some(attr) => Ok((guard, attr)),
            None => {
                let holder = client.lock_holder(file.inode(), lock).await;
                let holder = holder.map_or_else(String::new, |holder| format!(", {holder}"));
                let text = format!(
                    "{name}: the volume is in use by another writer{holder}: disconnect that writer first, or \
                     use 'quarry sessions evict' if it hangs"
                );
                Err(Error::new(Code::Locked, text))
            }
        }
    }

    async fn release(&self) -> Result<()> {
        Box::pin(self.file.close_locks(LockKind::Whole, self.owner)).await
    }
}

impl Drop for WriterLock {
    fn drop(&mut self) {
        self.file.stop_keeping_writes();
        // Without a runtime, the lock ends with the session.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let released = self.file.close_locks(LockKind::Whole, self.owner);
            runtime.spawn(async move {
                if let Err(error) = released.await {
                    tracing::warn!(%error, "cannot close a volume cleanly");
                }
            });
        }
    }
}

/// Checks that a file can be a volume.
fn check_kind(attr: &Attr, name: &str) -> Result<()> {
    let (code, what) = match attr.kind {
        FileKind::File => return Ok(()),
        FileKind::Directory => (Code::IsDirectory, "is a directory, not a volume"),
        _ => (Code::Invalid, "not a regular file, so not a volume"),
    };
    Err(Error::new(code, format!("{name}: {what}")))
}

impl Client {
    /// Opens the regular file at `path` as a block volume. A path through `.snapshot` can be opened for reading.
    ///
    /// [`VolumeAccess::Write`] takes the file's exclusive flock(2) lock. It waits only for a writer that does not
    /// respond, until that writer's lease ends. If the session lease expires
    /// and another client then locks or changes the file, this volume can never change it again, and all its calls fail.
    ///
    /// # Errors
    /// `NotFound`, `IsDirectory`, `Invalid`, `AccessDenied`. For writing, also `Locked` if the volume has a writer, and
    /// `ReadOnly` if it is in a snapshot or its mode has no write bit.
    pub async fn open_volume(&self, path: &[u8], access: VolumeAccess) -> Result<Volume> {
        Volume::open(self, path, access).await
    }
}

impl Volume {
    #[inline(never)]
    fn open<'a>(
        client: &'a Client,
        path: &'a [u8],
        access: VolumeAccess,
    ) -> BoxFuture<'a, Result<Volume>> {
        Box::pin(async move {
            let name = shown(path).into_owned();
            let client = client.for_path(path).await?;
            let attr = client.stat(path).await?;
            check_kind(&attr, &name)?;
            let is_frozen = attr.mode & 0o222 == 0 || client.view() != View::Live;
            let want = match access {
                VolumeAccess::Read => OpenFileToken::READ,
                // This also stops a superuser, whom the metaserver would allow to write.
                VolumeAccess::Write if is_frozen => {
                    let text = format!(
                        "{name}: the volume is read-only: make a writable copy with 'quarry volume clone'"
                    );
                    return Err(Error::new(Code::ReadOnly, text));
                }
                VolumeAccess::Write => OpenFileToken::READ | OpenFileToken::WRITE,
            };
            let opened = client.with_open_file(attr.inode, want).await;
            let (client, attr) = opened.map_err(|error| error.context(&name))?;
            let file = SharedFile::new(client.clone(), attr.inode, name.clone())?;
            let (lock, size) = match access {
                VolumeAccess::Read => (None, attr.size),
                VolumeAccess::Write => {
                    let (lock, locked) = WriterLock::acquire(&client, &file, &name).await?;
                    if locked.links == 0 {
                        let text = format!("{name}: the volume has just been removed");
                        return Err(Error::new(Code::NotFound, text));
                    }
                    file.use_as_block_device();
                    (Some(lock), locked.size)
                }
            };
            Ok(Volume(Arc::new(Device {
                file,
                name,
                size,
                is_frozen,
                lock,
                is_closed: RwLock::new(false),
                accepted: AtomicU64::new(0),
                flushed: Mutex::new(0),
            })))
        })
    }

    /// Returns the inode of the volume's file.
    pub fn inode(&self) -> InodeId {
        self.0.file.inode()
    }

    /// Returns the size in bytes that the volume had when it was opened.
    pub fn size(&self) -> u64 {
        self.0.size
    }

    /// Returns whether the volume was opened with [`VolumeAccess::Read`].
    pub fn is_read_only(&self) -> bool {
        self.0.lock.is_none()
    }

    /// Returns whether no client can open the volume for writing: it is in a snapshot, or its mode has no write bit.
    pub fn is_frozen(&self) -> bool {
        self.0.is_frozen
    }

    /// Checks that the volume is still usable. If it is not, open it again.
    ///
    /// # Errors
    /// `Io` if this writer was fenced, or the failure that lost unflushed writes.
    pub fn check(&self) -> Result<()> {
        self.0.file.check_nothing_lost()
    }

    /// Returns whether every write that has returned is durable.
    #[doc(hidden)]
    pub fn is_flushed(&self) -> bool {
        self.0.file.is_durable()
    }

    fn range(&self, offset: u64, len: u64) -> Result<Range<u64>> {
        let name = &self.0.name;
        let size = self.0.size;
        match offset.checked_add(len) {
            Some(end) if end <= size => Ok(offset..end),
            _ => {
                let text = format!(
                    "{name}: {len} bytes at offset {offset} exceed the volume's size of {size} bytes"
                );
                Err(Error::new(Code::Invalid, text))
            }
        }
    }

    fn truncated(&self) -> Error {
        let name = &self.0.name;
        let text = format!("{name}: the volume's file was truncated while it was open");
        Error::new(Code::Io, text)
    }

    /// Returns a guard that keeps the writer's lock from being released.
    async fn begin_change(&self) -> Result<RwLockReadGuard<'_, bool>> {
        let is_closed = self.0.is_closed.read().await;
        let (code, what) = match (self.is_read_only(), *is_closed) {
            (false, false) => return self.check().map(|()| is_closed),
            (true, _) => (Code::ReadOnly, "is open for reading only"),
            (false, true) => (Code::Io, "was closed"),
        };
        let text = format!("{}: the volume {what}", self.0.name);
        Err(Error::new(code, text))
    }

    /// Reads exactly `len` bytes at `offset`, in one or more pieces. Sequential reads start read-ahead.
    ///
    /// # Errors
    /// `Invalid` beyond the end of the volume; `Io` if no replica is readable; those of [`Volume::check`].
    pub async fn read(&self, offset: u64, len: usize) -> Result<Vec<Bytes>> {
        self.range(offset, len as u64)?;
        let pieces = Box::pin(self.0.file.read_at(offset, len)).await?;
        // After a loss, the file shows older data than this volume has acknowledged.
        self.check()?;
        if pieces.iter().map(Bytes::len).sum::<usize>() == len {
            Ok(pieces)
        } else {
            Err(self.truncated())
        }
    }

    /// Buffers a write, and waits only if the buffer is full.
    ///
    /// # Errors
    /// `ReadOnly`; `Invalid` beyond the end of the volume; those of [`Volume::flush`].
    pub async fn write(&self, offset: u64, bytes: Bytes) -> Result<()> {
        let _open = self.begin_change().await?;
        self.range(offset, bytes.len() as u64)?;
        Box::pin(self.0.file.write_at(offset, bytes)).await?;
        self.0.accepted.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    /// Turns a range into a hole, which reads as zeros and takes no space.
    ///
    /// # Errors
    /// Same as [`Volume::write`], and those of a commit.
    pub async fn zero(&self, offset: u64, len: u64) -> Result<()> {
        let volume = self.clone();
        // In a task, so that cancellation cannot interrupt the commit.
        let task = task::spawn(async move {
            let _open = volume.begin_change().await?;
            let range = volume.range(offset, len)?;
            let hole = VolumeExtent {
                len,
                is_data: false,
            };
            // Tools zero the holes of an image that they copy. A commit for each would drain the write pipeline.
            if len == 0 || volume.extents(offset, len, 1).await? == [hole] {
                return Ok(());
            }
            volume.0.file.trim(range).await
        });
        let ended = task.await;
        ended.map_err(|error| Error::bug("a volume task failed").with_source(error))?
    }

    /// Makes all writes that have returned durable. Concurrent flushes share one commit.
    ///
    /// # Errors
    /// Those of [`Volume::check`], which are final. After any other, such as `ClusterFull`, the volume has kept its
    /// writes, and the call can be repeated.
    pub async fn flush(&self) -> Result<()> {
        let wanted = self.0.accepted.load(Ordering::SeqCst);
        let mut flushed = self.0.flushed.lock().await;
        if *flushed < wanted {
            let covered = self.0.accepted.load(Ordering::SeqCst);
            self.0.file.sync().await?;
            *flushed = covered;
        }
        self.check()
    }

    /// Describes the start of a range as alternating data and holes, including unflushed writes. Returns between one and
    /// `limit` extents, which together may be shorter than `len`.
    ///
    /// # Errors
    /// `Invalid` if the range is empty or beyond the end of the volume; those of [`Volume::check`].
    pub async fn extents(&self, offset: u64, len: u64, limit: usize) -> Result<Vec<VolumeExtent>> {
        let range = self.range(offset, len)?;
        if range.is_empty() {
            let text = format!("{}: an empty range has no extents", self.0.name);
            return Err(Error::new(Code::Invalid, text));
        }
        let (data, end) = self.0.file.data_ranges(range).await?;
        self.check()?;
        if end > offset {
            Ok(allocation::describe(data, offset..end, limit))
        } else {
            Err(self.truncated())
        }
    }

    /// Sets the size of the volume, and closes it. Data beyond the new size is lost.
    ///
    /// # Errors
    /// `ReadOnly`, `FileTooBig`; those of [`Volume::close`].
    pub async fn resize(self, size: u64) -> Result<Attr> {
        let resized = {
            let _open = self.begin_change().await?;
            self.0.file.set_len(size).await
        };
        let closed = self.close().await;
        resized.and_then(|attr| closed.map(|()| attr))
    }

    /// Flushes the volume and releases its lock, for all clones. Dropping the last clone does that in the background.
    ///
    /// # Errors
    /// Same as [`Volume::flush`]. The unflushed writes are then lost, and the lock is still released.
    pub async fn close(&self) -> Result<()> {
        *self.0.is_closed.write().await = true;
        self.0.file.stop_keeping_writes();
        let flushed = self.flush().await;
        match &self.0.lock {
            Some(lock) => flushed.and(lock.release().await),
            None => flushed,
        }
    }
}
