//! Operations on an open file that are ordered after all earlier writes: append, truncate, hole punching, cloning and
//! seeking for holes.

use super::SharedFile;
use super::write_back::is_outdated;
use crate::context::RequestContext;
use crate::context::commit::RETRIES_MAX;
use crate::data::assembler::{Assembler, Batch, Written};
use crate::file::extents::{Segment, Window};
use crate::meta::unexpected;
use crate::transport::SyncFuture;
use bytes::Bytes;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::FileOffset;
use quarry_common::limits::CHUNK_LEN_MAX;
use quarry_common::task::{self, BoxFuture};
use quarry_common::token::OpenFileToken;
use quarry_common::wire::meta::{Attr, NewExtent, Op, OpReply, SetAttr, Source};
use std::ops::Range;
use std::sync::Arc;

impl SharedFile {
    /// Appends up to 64 MiB at the current end of the file, atomically and exactly once, and returns the offset of the
    /// data. The data is durable and visible to other clients when this returns.
    ///
    /// # Errors
    /// `TooBig`; `UnknownOutcome` if the session was lost before the reply arrived.
    pub async fn append(self: &Arc<Self>, bytes: Bytes) -> Result<u64> {
        if bytes.len() > CHUNK_LEN_MAX as usize {
            let most = CHUNK_LEN_MAX >> 20;
            let text = format!("{}: a single append is limited to {most} MiB", self.name);
            return Err(Error::new(Code::TooBig, text));
        }
        self.check_access(OpenFileToken::WRITE).await?;
        self.exclusively(async move |file| file.append_now(bytes).await)
            .await
    }

    /// Appends while the caller holds the write-back lock.
    #[inline(never)]
    pub(super) fn append_now(&self, bytes: Bytes) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let link = &self.context.data();
            let len = bytes.len() as u64;
            let appender = self.state().appender.take();
            let mut appender = appender.unwrap_or_else(|| Box::new((self.new_writer(), 0)));
            let (writer, end) = &mut *appender;
            let mut start = std::mem::replace(end, *end + len);
            writer.write(start, bytes.clone(), false).await?;
            let mut written = writer.end_step(false).finish().await?;
            self.state().appender = Some(appender);
            for _ in 0..RETRIES_MAX {
                match self.commit_append(&written, start, len).await {
                    // The commit was rejected, so nothing was appended. Write the data to new chunks.
                    Err(error) if link.staging.handle_refusal(&written, &error) => {}
                    Err(error) if is_outdated(&error) => {
                        tracing::info!(name = self.name, %error, "retrying an append");
                    }
                    other => return other,
                }
                let mut record = Assembler::new(link.clone(), self.inode.shard());
                record.write(0, bytes.clone()).await?;
                (written, start) = (record.take().await?, 0);
            }
            self.commit_append(&written, start, len).await
        })
    }

    /// Commits a record that its writer has placed at `start`.
    async fn commit_append(&self, written: &[Written], start: u64, len: u64) -> Result<u64> {
        let Batch {
            mut extents,
            receipts,
        } = Batch::of(written);
        for extent in &mut extents {
            extent.offset.0 -= start;
        }
        let op = Op::Append {
            inode: self.inode,
            extents,
            receipts,
            len,
        };
        let _committing = self.committing.write().await;
        let OpReply::Appended { offset, attr } = self.context.commit(op).await? else {
            return Err(unexpected("the offset of an append"));
        };
        self.handle_changed_here(&attr);
        self.forget_extents();
        self.change(|state| state.appended.committing = 0);
        Ok(offset.0)
    }

    /// Commits earlier writes, and then sets attributes. Setting `size` truncates the file or extends it with zeros.
    ///
    /// # Errors
    /// `FileTooBig`, `NotPermitted`, or the failure of an earlier write.
    pub async fn set_attr(self: &Arc<Self>, set: SetAttr) -> Result<Attr> {
        self.exclusively(async move |file| {
            let done = file.context.set_attr_inode(file.inode, set).await;
            file.forget_extents();
            let attr = done?;
            file.handle_changed_here(&attr);
            Ok(attr)
        })
        .await
    }

    /// Sets attributes with the identity of `context`, in one command with the pending writes if possible.
    #[inline(never)]
    pub(crate) fn set_attr_with(
        self: &Arc<Self>,
        context: RequestContext,
        set: SetAttr,
    ) -> SyncFuture<'_, Result<Attr>> {
        Box::pin(async move {
            self.sync_siblings().await;
            let file = Arc::clone(self);
            let with = context.clone();
            let wanted = set.clone();
            let task = task::spawn(async move {
                let mut write_back = file.write_back.lock().await;
                // Apply earlier deferred attributes first.
                let done = match file.commit_deferred(&mut write_back).await {
                    Ok(()) => file.commit_with(&mut write_back, &with, &[wanted]).await,
                    Err(error) => Err(error),
                };
                done.unwrap_or_else(|error| {
                    file.lose(&mut write_back, error);
                    None
                })
            });
            let ended = task.await;
            let done =
                ended.map_err(|error| Error::bug("a write-back task failed").with_source(error));
            if let Some(attr) = done? {
                return Ok(attr);
            }
            self.exclusively(async move |file| context.set_attr_inode(file.inode, set).await)
                .await
        })
    }

    /// Truncates the file, or extends it with zeros.
    ///
    /// # Errors
    /// Same as [`SharedFile::set_attr`].
    pub async fn set_len(self: &Arc<Self>, len: u64) -> Result<Attr> {
        let set = SetAttr {
            size: Some(len),
            ..SetAttr::default()
        };
        self.set_attr(set).await
    }

    /// Extends the file with a hole to at least `len` bytes.
    ///
    /// # Errors
    /// `FileTooBig`, or the failure of an earlier write.
    pub async fn extend(self: &Arc<Self>, len: u64) -> Result<Attr> {
        self.check_len(len, 0)?;
        self.exclusively(async move |file| file.commit_holes(Vec::new(), Some(len)).await)
            .await
    }

    /// Punches a hole, which reads as zeros and takes no space. A hole past the end extends the file unless `keep_size`
    /// is set.
    ///
    /// # Errors
    /// Same as [`SharedFile::extend`].
    pub async fn punch(self: &Arc<Self>, range: Range<u64>, keep_size: bool) -> Result<()> {
        self.check_len(range.end, 0)?;
        self.exclusively(async move |file| {
            let source = if keep_size { Source::Punch } else { Source::Hole };
            file.clear(range, source).await
        })
        .await
    }

    /// Turns a range into a hole, in several mutations if it has more extents than one may remove.
    #[inline(never)]
    pub(super) fn clear(&self, range: Range<u64>, source: Source) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let Range { mut start, end } = range;
            let mut step = end.saturating_sub(start);
            while start < end {
                let len = step.min(end - start);
                let hole = NewExtent {
                    offset: FileOffset(start),
                    len,
                    source: source.clone(),
                };
                match self.commit_holes(vec![hole], None).await {
                    Ok(_) => start += len,
                    Err(error) if error.code == Code::TooBig && step > 1 => step = len.div_ceil(2),
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        })
    }

    async fn commit_holes(&self, extents: Vec<NewExtent>, size: Option<u64>) -> Result<Attr> {
        let op = Op::CommitExtents {
            inode: self.inode,
            extents,
            receipts: Vec::new(),
            size,
            mtime: None,
        };
        let committed = self.context.commit(op).await;
        self.forget_extents();
        match committed? {
            OpReply::Attr(attr) => {
                self.handle_changed_here(&attr);
                Ok(attr)
            }
            _ => Err(unexpected("attributes")),
        }
    }

    /// Makes the range at `offset` share the chunks of a range of `from`, which may be this file. Returns the number of
    /// bytes cloned, which may be less than `len` and is 0 at the end of the source.
    ///
    /// # Errors
    /// `Invalid` if the ranges overlap within one file, or the failure of an earlier write to either file.
    pub async fn clone_range_from(
        self: &Arc<Self>,
        offset: u64,
        from: &Arc<SharedFile>,
        from_offset: u64,
        len: u64,
    ) -> Result<u64> {
        // The request carries the tokens of both files, and those of one user must not stand in for the other's.
        self.check_access(OpenFileToken::WRITE).await?;
        from.check_access(OpenFileToken::READ).await?;
        from.sync_siblings().await;
        from.sync().await?;
        // Use the source's view, since it may be a snapshot, and the identity of the user who writes.
        let context = RequestContext {
            act_as: self.context.act_as.clone(),
            ..from.context.with_tokens_of(&self.context)
        };
        let from = (from.inode, from_offset);
        self.exclusively(async move |file| {
            let cloned = context.clone_range(from, (file.inode, offset), len).await;
            file.forget_extents();
            let (len, attr) = cloned?;
            attr.iter().for_each(|attr| file.handle_changed_here(attr));
            Ok(len)
        })
        .await
    }

    /// Returns the offset of the first data at or after `offset`, like `SEEK_DATA`, or `None` if there is none.
    ///
    /// # Errors
    /// Same as [`Client::read`](crate::Client::read).
    pub async fn next_data(self: &Arc<Self>, offset: u64) -> Result<Option<u64>> {
        self.find(offset, |segment| !matches!(segment, Segment::Hole(_)))
            .await
    }

    /// Returns the offset of the first hole at or after `offset`, like `SEEK_HOLE`. The end of the file counts as a
    /// hole. Returns `None` if `offset` is at or past the end.
    ///
    /// # Errors
    /// Same as [`Client::read`](crate::Client::read).
    pub async fn next_hole(self: &Arc<Self>, offset: u64) -> Result<Option<u64>> {
        let found = self.find(offset, |segment| matches!(segment, Segment::Hole(_)));
        if let Some(hole) = found.await? {
            return Ok(Some(hole));
        }
        let size = self.context.stat_inode(self.inode).await?.size;
        Ok((offset < size).then_some(size))
    }

    /// Returns the offset of the first segment at or after `offset` that satisfies `is_one`.
    #[inline(never)]
    fn find(
        self: &Arc<Self>,
        mut offset: u64,
        is_one: fn(&Segment) -> bool,
    ) -> SyncFuture<'_, Result<Option<u64>>> {
        Box::pin(async move {
            self.exclusively(async move |file| {
                loop {
                    // Fetch up to the end of the file, since holes can be very long.
                    let window =
                        Window::fetch_to(&file.context, file.inode, offset, u64::MAX).await?;
                    while let Some(segment) = window.at(offset, u64::MAX) {
                        if is_one(&segment) {
                            return Ok(Some(offset));
                        }
                        offset += segment.span();
                    }
                    if offset >= window.size {
                        return Ok(None);
                    }
                }
            })
            .await
        })
    }
}
