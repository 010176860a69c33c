//! [`File`], a file handle for application code.
//!
//! Writes become visible to other clients on `sync` or `close`, or shortly after they are made. Reads through the same
//! handle see them at once.

use super::shared::SharedFile;
use bytes::Bytes;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, NewMode};
use std::future::Future;
use std::io::SeekFrom;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// Options for [`Client::open`](crate::Client::open). The default opens an existing file for reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenOptions {
    /// Allow reading.
    pub read: bool,
    /// Allow writing.
    pub write: bool,
    /// Create the file if it does not exist.
    pub create: bool,
    /// Create the file, and fail if it exists.
    pub create_new: bool,
    /// Make every stream write an atomic append at the current end of the file.
    pub append: bool,
    /// Truncate the file to length 0 when it is opened for writing.
    pub truncate: bool,
    /// Permission bits of a new file.
    pub mode: NewMode,
}

impl Default for OpenOptions {
    fn default() -> OpenOptions {
        OpenOptions {
            read: true,
            write: false,
            create: false,
            create_new: false,
            append: false,
            truncate: false,
            mode: 0o644.into(),
        }
    }
}

impl OpenOptions {
    /// Returns options that open an existing file for reading.
    pub fn reading() -> OpenOptions {
        OpenOptions::default()
    }

    /// Returns options that create or truncate a file, and open it for reading and writing.
    pub fn writing() -> OpenOptions {
        OpenOptions {
            write: true,
            create: true,
            truncate: true,
            ..OpenOptions::default()
        }
    }

    pub(crate) fn writes(&self) -> bool {
        self.write || self.append
    }
}

/// An open file. It implements Tokio's `AsyncRead`, `AsyncWrite` and `AsyncSeek`.
///
/// Writes are buffered. Call [`File::sync`] or [`File::close`] to make them durable and to learn of failures; a file
/// that is merely dropped may lose its unsynced writes.
pub struct File {
    /// `None` only while a stream operation owns it.
    open: Option<Box<Open>>,
    pub(super) position: u64,
    pub(super) seeking: Option<SeekFrom>,
    /// The offset and data that the stream has read ahead.
    pub(super) ahead: (u64, Bytes),
    pub(super) work: Option<Work>,
}

pub(super) type Work = Pin<Box<dyn Future<Output = (Box<Open>, Result<Done>)> + Send>>;

/// The result of a stream operation.
pub(super) enum Done {
    Read(u64, Bytes),
    Wrote(u64),
    Synced,
    Length(u64),
}

pub(super) struct Open {
    name: String,
    pub(super) options: OpenOptions,
    file: Arc<SharedFile>,
    /// The first failure: every later `sync` and `close` reports it.
    failed: Option<Error>,
}

impl Open {
    fn may(&self, right: bool, doing: &str) -> Result<()> {
        if right {
            return Ok(());
        }
        // POSIX has EBADF for this, which has no equivalent error code.
        let text = format!("{}: not open for {doing}", self.name);
        Err(Error::new(Code::Invalid, text))
    }

    pub(super) async fn read_at(&mut self, offset: u64, len: usize) -> Result<Bytes> {
        self.may(self.options.read, "reading")?;
        let pieces = self.file.read_at(offset, len).await?;
        Ok(match &pieces[..] {
            [one] => one.clone(),
            pieces => pieces.concat().into(),
        })
    }

    /// Checks that the file is writable and that the write fits the maximum file size.
    fn check_write(&self, offset: u64, len: usize) -> Result<()> {
        self.may(self.options.writes(), "writing")?;
        self.file.check_len(offset, len)
    }

    /// Fails if an earlier write was lost.
    fn check_failed(&self) -> Result<()> {
        match &self.failed {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    pub(super) async fn write_at(&mut self, offset: u64, bytes: Bytes) -> Result<()> {
        self.check_write(offset, bytes.len())?;
        self.check_failed()?;
        let written = self.file.write_at(offset, bytes).await;
        self.keep(written)
    }

    /// Records a failure that lost accepted data.
    pub(super) fn keep<T>(&mut self, result: Result<T>) -> Result<T> {
        result.map_err(|error| self.failed.get_or_insert(error).clone())
    }

    /// Everything written so far is durable and visible to all.
    pub(super) async fn sync(&mut self) -> Result<()> {
        self.check_failed()?;
        let synced = self.file.sync().await;
        self.keep(synced)
    }

    pub(super) async fn append(&mut self, bytes: Bytes) -> Result<u64> {
        self.may(self.options.writes(), "writing")?;
        self.sync().await?;
        self.file.append(bytes).await
    }

    async fn set_len(&mut self, len: u64) -> Result<()> {
        self.may(self.options.writes(), "writing")?;
        self.sync().await?;
        self.file.set_len(len).await.map(drop)
    }

    pub(super) async fn stat(&mut self) -> Result<Attr> {
        self.sync().await?;
        let attr = self.file.context().stat_inode(self.file.inode()).await;
        attr.map_err(|error| error.context(&self.name))
    }
}

impl File {
    /// Creates a handle positioned at the start of `file`. `name` appears in errors.
    pub(crate) fn new(file: Arc<SharedFile>, name: String, options: OpenOptions) -> File {
        File {
            open: Some(Box::new(Open {
                name,
                options,
                file,
                failed: None,
            })),
            position: 0,
            seeking: None,
            ahead: (0, Bytes::new()),
            work: None,
        }
    }

    /// Waits for any pending stream operation.
    async fn ready(&mut self) -> Result<&mut Open> {
        std::future::poll_fn(|context| self.poll_idle(context)).await;
        match &mut self.open {
            Some(open) => Ok(open),
            None => Err(Error::bug("the state of an open file is missing")),
        }
    }

    /// Returns the file's inode.
    ///
    /// # Errors
    /// None in practice.
    pub async fn inode(&mut self) -> Result<InodeId> {
        Ok(self.ready().await?.file.inode())
    }

    /// Returns the underlying [`SharedFile`], which provides locking.
    ///
    /// # Errors
    /// None in practice.
    pub async fn shared(&mut self) -> Result<Arc<SharedFile>> {
        Ok(self.ready().await?.file.clone())
    }

    /// Reads up to `len` bytes at `offset`. The result is shorter only at the end of the file.
    ///
    /// # Errors
    /// `Io`, naming the file, if no replica is readable. Corrupt data is never returned.
    pub async fn read_at(&mut self, offset: u64, len: usize) -> Result<Bytes> {
        self.ready().await?.read_at(offset, len).await
    }

    /// Writes at `offset`. The data is durable and visible to other clients after [`File::sync`].
    ///
    /// # Errors
    /// The first failure of this or an earlier write.
    pub async fn write_at(&mut self, offset: u64, bytes: Bytes) -> Result<()> {
        self.ahead.1.clear();
        self.ready().await?.write_at(offset, bytes).await
    }

    /// Appends up to 64 MiB at the current end of the file, atomically and exactly once, and returns the offset of the
    /// data. The data is durable and visible to other clients when this returns.
    ///
    /// # Errors
    /// `TooBig`; `UnknownOutcome` if the session was lost before the reply arrived.
    pub async fn append(&mut self, bytes: Bytes) -> Result<u64> {
        self.ahead.1.clear();
        self.ready().await?.append(bytes).await
    }

    /// Makes all earlier writes durable and visible to other clients.
    ///
    /// # Errors
    /// The first failure of any write.
    pub async fn sync(&mut self) -> Result<()> {
        self.ready().await?.sync().await
    }

    /// Truncates the file, or extends it with zeros.
    ///
    /// # Errors
    /// `FileTooBig`, or the first failure of any write.
    pub async fn set_len(&mut self, len: u64) -> Result<()> {
        self.ahead.1.clear();
        self.ready().await?.set_len(len).await
    }

    /// Syncs the file and returns its attributes.
    ///
    /// # Errors
    /// The first failure of any write.
    pub async fn stat(&mut self) -> Result<Attr> {
        self.ready().await?.stat().await
    }

    /// Syncs the file and returns its length in bytes.
    ///
    /// # Errors
    /// Same as [`File::stat`].
    pub async fn len(&mut self) -> Result<u64> {
        Ok(self.stat().await?.size)
    }

    /// Syncs the file and returns whether its length is 0.
    ///
    /// # Errors
    /// Same as [`File::stat`].
    pub async fn is_empty(&mut self) -> Result<bool> {
        Ok(self.len().await? == 0)
    }

    /// Syncs and closes the file.
    ///
    /// # Errors
    /// The first failure of any write, which means that some data was not stored.
    pub async fn close(mut self) -> Result<()> {
        self.ready().await?.sync().await
    }

    /// Drives a pending stream operation to completion. A write failure has been recorded for `sync`.
    fn poll_idle(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.work.is_some() {
            // The stream call that started the operation is no longer waiting for its result.
            let _outcome = ready!(self.poll_work(context));
        }
        Poll::Ready(())
    }

    pub(super) fn poll_work(&mut self, context: &mut Context<'_>) -> Poll<Result<Done>> {
        let Some(work) = &mut self.work else {
            return Poll::Ready(Err(Error::bug("no file operation is in progress")));
        };
        let (open, done) = ready!(work.as_mut().poll(context));
        self.work = None;
        self.open = Some(open);
        Poll::Ready(done)
    }

    /// Checks that a stream may write `len` bytes at its position. Call this only while no operation is pending.
    pub(super) fn check_write(&self, len: usize) -> Result<()> {
        match &self.open {
            // The offset of an append is not known until it is committed.
            Some(open) if open.options.append => open.check_write(0, len),
            Some(open) => open.check_write(self.position, len),
            None => Ok(()),
        }
    }

    pub(super) fn begin<F>(&mut self, work: impl FnOnce(Box<Open>) -> F) -> Result<()>
    where
        F: Future<Output = (Box<Open>, Result<Done>)> + Send + 'static,
    {
        let open = self.open.take();
        let open = open.ok_or_else(|| Error::bug("two stream operations use a file at once"))?;
        self.work = Some(Box::pin(work(open)));
        Ok(())
    }
}
