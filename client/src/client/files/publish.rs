//! Atomic uploads: a published file appears with all of its contents in one step, or not at all.

use crate::client::Client;
use crate::client::namespace::shown;
use crate::context::attr_of;
use crate::data::assembler::{Assembler, Batch, Written, any_lost};
use crate::file::progress::Progress;
use crate::file::source::{BoxedSource, Piece, ReaderSource, Source};
use crate::meta::expect_reply;
use crate::meta::older_leader::Support;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::limits::{EXTENTS_PER_COMMAND_MAX, SMALL_CHUNK_LEN_MAX};
use quarry_common::task::BoxFuture;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{
    Attr, Contents, NewMode, Op, OpReply, Publish, SetAttr, XattrMode,
};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::AsyncRead;

/// Extents per mutation. A file with more is assembled in an unnamed inode.
pub(crate) const EXTENTS_AT_ONCE: usize = 256;

const _: () = assert!(EXTENTS_AT_ONCE <= EXTENTS_PER_COMMAND_MAX);

/// How long to wait for a reader to end before resolving the path. A wrong path must not go unnoticed while a slow
/// reader is consumed.
const SHORT_READ_WAIT: Duration = Duration::from_millis(5);

/// Where a file is published.
#[derive(Clone, Copy)]
pub(super) enum Destination<'a> {
    /// A name in a directory.
    Name(InodeId, &'a [u8]),
    /// An absolute path, which the metaserver resolves when it publishes. Only for files that need no unnamed inode.
    /// The chunks are taken from the first shard, so a path that leaves it fails with `CrossDevice`.
    Path(&'a [u8]),
}

impl Destination<'_> {
    /// The `parent` and `name` of the operation.
    fn parts(&self) -> (InodeId, &[u8]) {
        match *self {
            Destination::Name(parent, name) => (parent, name),
            Destination::Path(path) => (InodeId::ROOT, path),
        }
    }
}

/// Options for [`Client::publish`].
#[derive(Clone, Debug)]
pub struct PublishOptions {
    /// Permission bits of the new file. The default is 0644 with [`NewMode::keeping_access`], so a file that is
    /// replaced keeps its mode, owner, group and ACL.
    pub mode: NewMode,
    /// Modification time. Defaults to the time of publication.
    pub mtime: Option<Nanos>,
    /// Whether an existing file may be replaced.
    pub replace: bool,
    /// Extended attributes of the new file, as pairs of name and value.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// Counters to update as the upload proceeds.
    pub progress: Option<Arc<Progress>>,
}

impl Default for PublishOptions {
    fn default() -> PublishOptions {
        PublishOptions {
            mode: NewMode::from(0o644).keeping_access(),
            mtime: None,
            replace: true,
            xattrs: Vec::new(),
            progress: None,
        }
    }
}

/// Whether an attribute must be set before publication. Setting a `user.` attribute needs write permission, which the
/// file's final mode may not give.
fn is_set_early(options: &PublishOptions, name: &[u8]) -> bool {
    options.mode.masked() & 0o200 == 0 && name.starts_with(b"user.")
}

impl Client {
    /// Uploads the contents of `reader` to `path`, or to the target of a symbolic link at `path`.
    ///
    /// The file appears atomically with all of its contents. If the future is dropped or the upload fails, no file
    /// appears. Outages are retried until there has been no progress for
    /// [`Options::data_deadline`](crate::Options::data_deadline).
    ///
    /// # Errors
    /// - `Exists` if the file exists and [`PublishOptions::replace`] is false.
    /// - `ClusterFull` if there is no space.
    /// - `Io` if `reader` fails.
    /// - `UnknownOutcome` if the final reply was lost and the name does not refer to the uploaded file. The message
    ///   says what to do.
    /// - `OldReceipt`, without retries, if disks joined or left the cluster during the upload.
    /// - `SessionLost` if the session expired during the upload, because the machine was suspended or the metaservers
    ///   were unreachable for too long.
    ///
    /// After the last two, nothing was published: repeat the upload with a new reader (see [`is_upload_retryable`]).
    pub async fn publish(
        &self,
        path: &[u8],
        reader: impl AsyncRead + Send + Unpin,
        options: PublishOptions,
    ) -> Result<Attr> {
        self.publish_boxed(path, Box::new(reader), options).await
    }

    #[inline(never)]
    fn publish_boxed<'a>(
        &'a self,
        path: &'a [u8],
        reader: Box<dyn AsyncRead + Send + Unpin + 'a>,
        options: PublishOptions,
    ) -> BoxFuture<'a, Result<Attr>> {
        Box::pin(async move {
            let named = |error: Error| error.context(shown(path));
            let mut source = ReaderSource::new(reader);
            let is_small = self.can_publish_by_path(path, &options) && {
                let ends = source.ends_within(SMALL_CHUNK_LEN_MAX as u64);
                let ends = tokio::time::timeout(SHORT_READ_WAIT, ends).await;
                ends.unwrap_or(Ok(false)).map_err(named)?
            };
            if !is_small {
                let source = BoxedSource::new(source);
                return self.resolve_and_publish(path, source, &options).await;
            }
            let again = source.buffered();
            let to = Destination::Path(path);
            let source = BoxedSource::new(source);
            match self.publish_to(to, source, &options).await {
                Err(error) if error.code == Code::CrossDevice => {
                    // The bytes have been counted.
                    let options = PublishOptions {
                        progress: None,
                        ..options
                    };
                    self.resolve_and_publish(path, BoxedSource::new(again), &options)
                        .await
                }
                published => published.map_err(named),
            }
        })
    }

    async fn resolve_and_publish(
        &self,
        path: &[u8],
        source: BoxedSource<'_>,
        options: &PublishOptions,
    ) -> Result<Attr> {
        let place = self.resolve_through(path).await?;
        let to = Destination::Name(place.parent.inode, &place.name);
        let published = self.publish_to(to, source, options);
        published.await.map_err(|error| error.context(shown(path)))
    }

    fn can_publish_by_path(&self, path: &[u8], options: &PublishOptions) -> bool {
        let mut xattrs = options.xattrs.iter();
        self.context.snapshot_view.is_none()
            && self.begin(path).is_ok()
            && path.starts_with(b"/")
            && !path.ends_with(b"/")
            && !xattrs.any(|(name, _)| is_set_early(options, name))
            && self.file_ops().is_likely()
            && !self.is_sharded()
    }

    /// Whether this connection has met a second shard, so that it cannot assume a path to lie in the first.
    pub(crate) fn is_sharded(&self) -> bool {
        self.context.shared.shards.is_sharded()
    }

    /// Whether the cluster publishes by path, and copies a file in one operation.
    pub(crate) fn file_ops(&self) -> &Support {
        &self.context.shared.meta.file_ops
    }

    /// Like [`Client::mutate`], but may share a request with other mutations that are in progress. The mutation is
    /// submitted by the call.
    pub(crate) fn mutate_grouped(&self, op: Op) -> impl Future<Output = Result<OpReply>> + use<> {
        self.context.mutate_grouped(op)
    }

    /// Like [`Client::publish`], but reads from a [`Source`] and publishes to a name in the directory `parent`.
    ///
    /// # Errors
    /// Same as [`Client::publish`].
    pub async fn publish_at(
        &self,
        parent: InodeId,
        name: &[u8],
        source: impl Source,
        options: &PublishOptions,
    ) -> Result<Attr> {
        let to = Destination::Name(parent, name);
        self.publish_to(to, BoxedSource::new(source), options).await
    }

    #[inline(never)]
    fn publish_to<'a>(
        &'a self,
        to: Destination<'a>,
        source: BoxedSource<'a>,
        options: &'a PublishOptions,
    ) -> BoxFuture<'a, Result<Attr>> {
        Box::pin(async move {
            let mut unnamed = None;
            let published = self.upload_and_publish(to, &mut unnamed, source, options);
            let published = published.await;
            if let (Some(inode), Err(error)) = (unnamed, &published) {
                self.abandon_upload(to.parts().0, inode, error).await;
            }
            published
        })
    }

    /// Creates the unnamed file of an upload.
    pub(crate) async fn begin_upload(&self, parent: InodeId) -> Result<Attr> {
        // The contents may be those of a private file. `Publish` sets the final mode.
        let mode = NewMode::from(0o600);
        let begun = Instant::now();
        let made = self.mutate(Op::CreateUnnamed { parent, mode }).await;
        attr_of(made.map_err(|error| self.unseen(error, begun))?)
    }

    /// Releases the unnamed file of an upload that has failed with `error`.
    pub(crate) async fn abandon_upload(&self, parent: InodeId, inode: InodeId, error: &Error) {
        if !matches!(error.code, Code::Unreachable | Code::UnknownOutcome) {
            // If this fails too, the file ends with the session.
            self.release_unnamed(parent, inode).await.ok();
        }
    }

    /// Publishes an unnamed file that has all of its contents.
    pub(crate) async fn publish_filled(
        &self,
        (parent, name): (InodeId, &[u8]),
        inode: InodeId,
        options: &PublishOptions,
    ) -> Result<Attr> {
        let nothing = BoxedSource::new(ReaderSource::new(tokio::io::empty()));
        let to = Destination::Name(parent, name);
        self.upload_and_publish(to, &mut Some(inode), nothing, options)
            .await
    }

    /// Creates an assembler for a file in `shard`.
    pub(crate) fn assembler(&self, shard: ShardId) -> Assembler {
        Assembler::new(self.context.data(), shard)
    }

    async fn upload_and_publish(
        &self,
        to: Destination<'_>,
        unnamed: &mut Option<InodeId>,
        source: BoxedSource<'_>,
        options: &PublishOptions,
    ) -> Result<Attr> {
        let (mut contents, written) = self.upload(to.parts().0, unnamed, source, options).await?;
        let mut published = self.publish_contents(to, options, &contents).await;
        if let (Destination::Path(path), Err(error)) = (to, &published)
            && matches!(error.code, Code::NotSupported | Code::NotFound)
        {
            if error.code == Code::NotSupported {
                self.file_ops().handle_refused();
            }
            // For `NotFound` this yields the more helpful error, for example about a dangling link.
            let place = Box::pin(self.resolve_through(path)).await?;
            if place.parent.inode.shard() != ShardId::FIRST {
                return Err(Error::new(
                    Code::CrossDevice,
                    "the path leads to another shard",
                ));
            }
            let to = Destination::Name(place.parent.inode, &place.name);
            published = self.publish_contents(to, options, &contents).await;
        }
        // Replacing a remote entry takes a transaction, and that carries no receipts.
        if let (Destination::Name(parent, _), Err(error)) = (to, &published)
            && error.code == Code::CrossDevice
            && let Contents::Extents { size, .. } = contents
        {
            let filled = self.finish_unnamed(parent, options, unnamed, &written, size);
            published = match Box::pin(filled).await {
                Ok(inode) => {
                    contents = Contents::Unnamed(inode);
                    self.publish_contents(to, options, &contents).await
                }
                Err(error) => Err(error),
            };
        }
        // A new session is refused the chunks and the unnamed inode of a lost one.
        let is_lost = any_lost(&written);
        let is_not_held = |code| match code {
            Code::BadReceipt => true,
            Code::Stale => unnamed.is_some(),
            _ => false,
        };
        // The chunks had to stay open until the commit was answered.
        drop(written);
        match published {
            Err(error) if is_lost && is_not_held(error.code) => {
                Err(Error::new(Code::SessionLost, error.text))
            }
            Err(error) if error.code == Code::UnknownOutcome => {
                Box::pin(self.resolve_in_doubt(to, options, &contents, error)).await
            }
            // Do not check the name: another client may already have replaced the file.
            published => published,
        }
    }

    /// Writes the contents of `source` durably to `inode`, an empty unnamed file that was created in `parent`.
    #[inline(never)]
    pub(crate) fn fill_unnamed<'a>(
        &'a self,
        parent: InodeId,
        inode: InodeId,
        source: BoxedSource<'a>,
        options: &'a PublishOptions,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut unnamed = Some(inode);
            let uploaded = self.upload(parent, &mut unnamed, source, options).await;
            uploaded.map(drop)
        })
    }

    /// Writes the contents of `source` durably, without making them visible. `unnamed` is the inode that holds
    /// them, if one is given or becomes necessary.
    async fn upload(
        &self,
        parent: InodeId,
        unnamed: &mut Option<InodeId>,
        mut source: BoxedSource<'_>,
        options: &PublishOptions,
    ) -> Result<(Contents, Vec<Written>)> {
        let mut assembler = self.assembler(parent.shard());
        let mut size = 0;
        while let Some(piece) = source.next().await? {
            let len = match piece {
                Piece::Data(bytes) => {
                    let len = bytes.len() as u64;
                    assembler.write(size, bytes).await?;
                    len
                }
                Piece::Zeros(len) => {
                    assembler.end_range().await?;
                    len
                }
            };
            size += len;
            if let Some(progress) = &options.progress {
                Progress::add(&progress.bytes, len);
            }
            if assembler.done_count() >= EXTENTS_AT_ONCE {
                let written = assembler.take_done();
                Box::pin(self.commit_unnamed(parent, unnamed, &written)).await?;
            }
        }
        let rest = assembler.take().await?;
        let mut xattrs = options.xattrs.iter();
        let has_early = xattrs.any(|(name, _)| is_set_early(options, name));
        if unnamed.is_none() && rest.len() <= EXTENTS_AT_ONCE && !has_early {
            let Batch { extents, receipts } = Batch::of(&rest);
            let contents = Contents::Extents {
                size,
                extents,
                receipts,
            };
            return Ok((contents, rest));
        }
        let finished = self.finish_unnamed(parent, options, unnamed, &rest, size);
        Ok((Contents::Unnamed(Box::pin(finished).await?), Vec::new()))
    }

    /// Gives the unnamed inode its last ranges, its size and its early attributes, and returns it.
    async fn finish_unnamed(
        &self,
        parent: InodeId,
        options: &PublishOptions,
        unnamed: &mut Option<InodeId>,
        rest: &[Written],
        size: u64,
    ) -> Result<InodeId> {
        let early = options.xattrs.iter();
        let early: Vec<_> = early
            .filter(|(name, _)| is_set_early(options, name))
            .collect();
        self.commit_unnamed(parent, unnamed, rest).await?;
        let inode = unnamed.ok_or_else(|| Error::bug("no inode to publish"))?;
        let begun = Instant::now();
        self.commit_invisible(inode, &[], Some(size)).await?;
        if !early.is_empty() {
            // `Publish` sets the final mode.
            let writable = SetAttr {
                mode: Some(0o600),
                ..SetAttr::default()
            };
            let set = self.set_attr_inode(inode, writable).await;
            set.map_err(|error| self.unseen(error, begun))?;
        }
        for (name, value) in early {
            let set = self
                .set_xattr_inode(inode, name, value, XattrMode::Set)
                .await;
            set.map_err(|error| self.unseen(error, begun))?;
        }
        Ok(inode)
    }

    async fn publish_contents(
        &self,
        to: Destination<'_>,
        options: &PublishOptions,
        contents: &Contents,
    ) -> Result<Attr> {
        let xattrs = options.xattrs.iter();
        let xattrs = xattrs.filter(|(name, _)| !is_set_early(options, name));
        let (parent, name) = to.parts();
        let file = Publish {
            parent,
            name: name.to_vec(),
            mode: options.mode,
            mtime: options.mtime,
            replace: options.replace,
            xattrs: xattrs.cloned().collect(),
            contents: contents.clone(),
        };
        let op = match to {
            Destination::Name(..) => Op::Publish(file),
            Destination::Path(_) => Op::PublishPath(file),
        };
        let reply = self.context.commit(op).await?;
        expect_reply!(reply, OpReply::Attr(attr) => attr, "attributes")
    }

    /// Maps an unknown outcome to a definite error. The step is invisible until publication, so its outcome does not
    /// matter.
    pub(crate) fn unseen(&self, mut error: Error, begun: Instant) -> Error {
        if error.code == Code::UnknownOutcome {
            error.code = if begun.elapsed() < self.context.shared.options.meta_deadline {
                Code::SessionLost
            } else {
                Code::Unreachable
            };
        }
        error
    }

    /// Commits ranges to the unnamed inode, which the first call creates.
    async fn commit_unnamed(
        &self,
        parent: InodeId,
        unnamed: &mut Option<InodeId>,
        written: &[Written],
    ) -> Result<()> {
        let inode = match *unnamed {
            Some(inode) => inode,
            None => *unnamed.insert(self.begin_upload(parent).await?.inode),
        };
        self.commit_invisible(inode, written, None).await
    }

    /// Commits ranges to a file that has no name yet, and then makes it at least `size` bytes long.
    #[inline(never)]
    pub(crate) fn commit_invisible<'a>(
        &'a self,
        inode: InodeId,
        written: &'a [Written],
        size: Option<u64>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let steps = written
                .len()
                .div_ceil(EXTENTS_AT_ONCE)
                .max(usize::from(size.is_some()));
            for step in 0..steps {
                let start = step * EXTENTS_AT_ONCE;
                let some = &written[start..written.len().min(start + EXTENTS_AT_ONCE)];
                let begun = Instant::now();
                let size = size.filter(|_| step + 1 == steps);
                let committed = self.commit_extents(inode, some, size, None).await;
                committed.map_err(|error| self.unseen(error, begun))?;
            }
            Ok(())
        })
    }

    /// Commits written ranges to a file.
    async fn commit_extents(
        &self,
        inode: InodeId,
        written: &[Written],
        size: Option<u64>,
        mtime: Option<Nanos>,
    ) -> Result<Attr> {
        let Batch { extents, receipts } = Batch::of(written);
        let op = Op::CommitExtents {
            inode,
            extents,
            receipts,
            size,
            mtime,
        };
        let reply = self.context.commit(op).await?;
        expect_reply!(reply, OpReply::Attr(attr) => attr, "attributes")
    }
}

/// Returns whether an upload that failed with `error` may succeed if it is repeated from the start.
///
/// This is the case if its session was lost, or the disks that acknowledged its chunks were replaced. Nothing was
/// published.
pub fn is_upload_retryable(error: &Error) -> bool {
    matches!(
        error.code,
        Code::OldReceipt | Code::BadReceipt | Code::SessionLost | Code::Stale
    )
}
