//! Write-back: sends buffered writes to the dataservers, waits until they are durable, and commits them.

use super::appended::Appended;
use super::deferred_attrs::DeferredAttrs;
use super::{FRESH_DUE, SharedFile};
use crate::context::RequestContext;
use crate::context::commit::RETRIES_MAX;
use crate::data::assembler::{
    Assembler, Batch, COALESCED_WRITE_LEN_MAX, LARGE_COALESCED_LEN_MIN, Written,
};
use crate::data::incremental::IncrementalWriter;
use crate::meta::{list_op, unexpected};
use quarry_common::error::{Code, Error, Result};
use quarry_common::limits::{CHUNK_LEN_MAX, SMALL_CHUNK_LEN_MAX};
use quarry_common::task::BoxFuture;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, Op, OpReply, SetAttr};
use std::iter;
use std::ops::Range;
use std::time::{Duration, Instant};

/// A contiguous run of fresh data is sent once it reaches this length.
const RUN_LEN: u64 = 1 << 20;

/// Sent data is kept until it is committed, because it must be rewritten if the session is lost. Above this limit, the
/// oldest data is committed.
const IN_FLIGHT_MAX: u64 = 2 * CHUNK_LEN_MAX as u64;

/// Durable ranges are committed at once when this many have accumulated.
const UNCOMMITTED_MAX: usize = 128;

/// Limit on the ranges of one commit. A chunk of coalesced writes makes many durable at once.
const COMMIT_RANGES_MAX: usize = 256;

/// Delay before retrying a commit that was not applied.
const PAUSE: Duration = Duration::from_millis(20);

/// Data that was sent and is not committed yet.
pub(super) struct WriteBack {
    writer: IncrementalWriter,
    /// Durable, non-overlapping ranges, in the order of the writes.
    uncommitted: Vec<Written>,
}

impl WriteBack {
    pub(super) fn new(writer: IncrementalWriter) -> WriteBack {
        WriteBack {
            writer,
            uncommitted: Vec::new(),
        }
    }
}

impl SharedFile {
    /// Cancels the transfers in progress, and abandons the chunks that are not committed.
    pub(super) fn abandon(&self, write_back: &mut WriteBack) {
        *write_back = WriteBack::new(self.new_writer());
    }

    pub(super) fn new_writer(&self) -> IncrementalWriter {
        IncrementalWriter::new(self.context.data(), self.inode.shard())
    }

    /// Discards all uncommitted data, and records the cause.
    pub(super) fn lose(&self, write_back: &mut WriteBack, why: Error) {
        self.abandon(write_back);
        self.change(|state| {
            state.dirty.discard();
            state.deferred = DeferredAttrs::default();
            state.appended = Appended::default();
            state.failed.get_or_insert(why);
        });
        self.table.handle_loss(self);
        self.fewer.notify_waiters();
    }

    /// Sends the long runs of fresh data, and the rest too if much remains. Handle errors as for [`SharedFile::send`].
    pub(super) async fn send_bulk(&self, write_back: &mut WriteBack) -> Result<()> {
        self.send(write_back, RUN_LEN).await?;
        let are_few = self.state().dirty.fresh_len() < FRESH_DUE;
        if are_few { Ok(()) } else { self.send(write_back, 1).await }
    }

    /// Sends the runs of fresh data that are at least `least` bytes long. After an error, the caller must call
    /// [`SharedFile::lose`] or [`SharedFile::stall_or_lose`].
    pub(super) async fn send(&self, write_back: &mut WriteBack, least: u64) -> Result<()> {
        let runs = self.state().dirty.runs(least);
        self.send_runs(write_back, runs).await
    }

    /// Sends these ranges of fresh data. Handle errors as for [`SharedFile::send`].
    pub(super) async fn send_runs(
        &self,
        write_back: &mut WriteBack,
        runs: Vec<Range<u64>>,
    ) -> Result<()> {
        let lens = runs.iter().map(|run| run.end - run.start);
        let short_len: u64 = lens.filter(|len| *len <= COALESCED_WRITE_LEN_MAX).sum();
        // A few writes keep their own chunks, which can grow, and which an overwrite frees.
        let coalesced_len_max = if self.state().is_block_device {
            SMALL_CHUNK_LEN_MAX as u64 / 2
        } else if short_len >= LARGE_COALESCED_LEN_MIN as u64 {
            COALESCED_WRITE_LEN_MAX
        } else {
            0
        };
        for run in runs {
            if self.state().dirty.is_in_flight(&run) {
                // Commit older data in the same range first.
                self.commit_in_flight(write_back).await?;
            }
            let pieces = self.change(|state| state.dirty.send(&run));
            self.fewer.notify_waiters();
            let is_coalesced = run.end - run.start <= coalesced_len_max;
            for (offset, bytes) in pieces {
                write_back.writer.write(offset, bytes, is_coalesced).await?;
            }
            self.limit_uncommitted(write_back).await?;
        }
        Ok(())
    }

    /// Commits durable ranges while there are too many or they hold too much memory.
    async fn limit_uncommitted(&self, write_back: &mut WriteBack) -> Result<()> {
        write_back.uncommitted.extend(write_back.writer.take_done());
        if write_back.uncommitted.len() >= UNCOMMITTED_MAX {
            self.commit_durable(write_back).await?;
        }
        while self.state().dirty.in_flight_len() > IN_FLIGHT_MAX {
            let waited = write_back.writer.settle_oldest().await?;
            write_back.uncommitted.extend(write_back.writer.take_done());
            self.commit_durable(write_back).await?;
            if !waited {
                break;
            }
        }
        Ok(())
    }

    /// Commits the writes that have reached their age limit. While they keep several pipelines busy, each range is
    /// committed once it is durable, because waiting for all would leave most disks idle.
    pub(super) async fn commit_due(&self, write_back: &mut WriteBack) -> Result<()> {
        let has_appends = !self.state().appended.is_empty();
        if has_appends || !write_back.writer.is_striping() || !self.budget.has_space() {
            return self.commit_all(write_back).await;
        }
        self.send(write_back, 1).await?;
        write_back.writer.settle_ready().await?;
        write_back.uncommitted.extend(write_back.writer.take_done());
        self.commit_durable(write_back).await
    }

    /// Commits all data in flight.
    pub(super) async fn commit_in_flight(&self, write_back: &mut WriteBack) -> Result<()> {
        let rest = write_back.writer.end_step(false).finish().await?;
        write_back.uncommitted.extend(rest);
        self.commit_durable(write_back).await
    }

    /// Returns the time of the last write, as `attr` has already reported it. If the local clock is behind, returns
    /// `None`, and the metaserver's time applies.
    fn written_at(&self) -> Option<Nanos> {
        let state = self.state();
        let at = state.written.map(|(.., at)| at);
        at.filter(|at| *at >= state.mtime_seen)
    }

    /// Returns the modification time for a commit. A partial commit gets an earlier time than the final one, or
    /// programs that compare times would miss the rest of the data.
    fn time_of(&self, some: &[Written], written_at: Option<Nanos>) -> Option<Nanos> {
        let is_all = self.state().dirty.len() <= len_of(some);
        written_at.map(|at| if is_all { at } else { Nanos(at.0 - 1) })
    }

    async fn commit_durable(&self, write_back: &mut WriteBack) -> Result<()> {
        let begun = Instant::now();
        let timeout = self.context.shared.options.data_deadline;
        let written_at = self.written_at();
        let mut rest = std::mem::take(&mut write_back.uncommitted);
        while !rest.is_empty() {
            let after = rest.split_off(rest.len().min(COMMIT_RANGES_MAX));
            let mut some = std::mem::replace(&mut rest, after);
            let mut repeats = 0;
            loop {
                let mtime = self.time_of(&some, written_at);
                let committing = self.committing.write().await;
                let committed = self.commit_checked(&some, mtime).await;
                if committed.is_ok() {
                    self.handle_committed(&some);
                }
                drop(committing);
                match committed {
                    // The commit was not applied, and a retry may succeed.
                    Err(error) if is_transient(&error) && begun.elapsed() < timeout => {
                        tokio::time::sleep(PAUSE).await;
                    }
                    Err(error)
                        if self
                            .context
                            .shared
                            .data
                            .staging
                            .handle_refusal(&some, &error) =>
                    {
                        some = self.write_again(&ranges(&some)).await?;
                    }
                    // The commit was rejected: the session was lost, or the members of a placement group changed.
                    Err(error) if is_outdated(&error) && repeats < RETRIES_MAX => {
                        tracing::info!(name = self.name, %error, "rewriting uncommitted data");
                        repeats += 1;
                        some = self.write_again(&ranges(&some)).await?;
                    }
                    // The session ended before the reply arrived. Writing the same data again is idempotent.
                    Err(error)
                        if error.code == Code::UnknownOutcome && begun.elapsed() < timeout =>
                    {
                        tracing::info!(name = self.name, %error, "rewriting data whose commit has an unknown outcome");
                        self.handle_unknown_outcome();
                        some = self.write_again(&ranges(&some)).await?;
                    }
                    // The commit replaces more extents than one mutation may. Halve the batch, or the range if there is
                    // only one.
                    Err(error) if error.code == Code::TooBig && some.len() > 1 => {
                        rest.splice(0..0, some.split_off(some.len() / 2));
                    }
                    Err(error) if error.code == Code::TooBig && len_of(&some) > 1 => {
                        some = self.write_again(&halves(&some)).await?;
                    }
                    committed => {
                        committed?;
                        break;
                    }
                }
            }
        }
        self.fewer.notify_waiters();
        Ok(())
    }

    fn handle_committed(&self, some: &[Written]) {
        // Invalidate the extents before dropping the buffer, so that readers find the data in at least one of them.
        self.forget_extents();
        self.change(|state| {
            let ranges = some.iter().map(Written::range);
            ranges.for_each(|range| state.dirty.handle_committed(&range));
            state.is_commit_overtaken = false;
        });
    }

    /// Commits all earlier writes and sets attributes in one mutation, which halves the work of extracting small files
    /// with their times. Returns `None` if that is not possible or was rejected; it is then safe to do both separately.
    #[inline(never)]
    pub(super) fn commit_with<'a>(
        &'a self,
        write_back: &'a mut WriteBack,
        context: &'a RequestContext,
        sets: &'a [SetAttr],
    ) -> BoxFuture<'a, Result<Option<Attr>>> {
        Box::pin(async move {
            self.send(write_back, 1).await?;
            let rest = write_back.writer.end_step(false).finish().await?;
            write_back.uncommitted.extend(rest);
            let some = &write_back.uncommitted;
            let has_size = sets.iter().any(|set| set.size.is_some());
            if some.is_empty() || some.len() > UNCOMMITTED_MAX || has_size {
                return Ok(None);
            }
            let Batch { extents, receipts } = Batch::of(some);
            let bytes = Op::CommitExtents {
                inode: self.inode,
                extents,
                receipts,
                size: None,
                mtime: self.written_at(),
            };
            let attrs = sets.iter().map(|set| Op::SetAttr {
                inode: self.inode,
                set: set.clone(),
            });
            let all = list_op(iter::once(bytes).chain(attrs).collect());
            let Ok((session, None)) = self.commit_session().await else {
                return Ok(None);
            };
            let committing = self.committing.write().await;
            let replies = match context.submit_in(Some(session), all).await {
                Ok(OpReply::List(replies)) => replies,
                Ok(_) => return Err(unexpected("the results of a batch")),
                Err(error) if context.shared.data.staging.handle_refusal(some, &error) => {
                    drop(committing);
                    write_back.uncommitted = self.write_again(&ranges(some)).await?;
                    return self.commit_with(write_back, context, sets).await;
                }
                Err(error) => {
                    tracing::debug!(name = self.name, %error, "committing data and attributes separately");
                    if error.code == Code::UnknownOutcome {
                        self.handle_unknown_outcome();
                    }
                    return Ok(None);
                }
            };
            let some = std::mem::take(&mut write_back.uncommitted);
            self.handle_committed(&some);
            self.fewer.notify_waiters();
            match replies.into_iter().last() {
                Some(OpReply::Attr(attr)) => {
                    self.handle_changed_in(Some(session), &attr);
                    Ok(Some(attr))
                }
                _ => Err(unexpected("attributes")),
            }
        })
    }

    /// Rewrites the data of each range to new chunks of its own.
    async fn write_again(&self, ranges: &[Range<u64>]) -> Result<Vec<Written>> {
        let mut assembler = Assembler::new(self.context.data(), self.inode.shard());
        for range in ranges {
            assembler.end_range().await?;
            let pieces = self.state().dirty.in_flight(range);
            let len: usize = pieces.iter().map(|(_, bytes)| bytes.len()).sum();
            if len as u64 != range.end - range.start {
                let text = format!(
                    "{}: uncommitted data is missing from the write buffer",
                    self.name
                );
                return Err(Error::bug(text));
            }
            for (offset, bytes) in pieces {
                assembler.write(offset, bytes).await?;
            }
        }
        assembler.take().await
    }

    /// Commits all earlier writes. Handle errors as for [`SharedFile::send`].
    #[inline(never)]
    pub(super) fn commit_all<'a>(
        &'a self,
        write_back: &'a mut WriteBack,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.change(|state| {
                if let Some((first, ..)) = &mut state.written {
                    // Restart the age limit for later writes.
                    *first = Instant::now();
                }
            });
            if self.is_stalled() {
                Box::pin(self.resume(write_back)).await?;
            }
            self.send(write_back, 1).await?;
            self.commit_deferred(write_back).await?;
            self.commit_in_flight(write_back).await?;
            self.commit_appended().await;
            Ok(())
        })
    }
}

fn ranges(written: &[Written]) -> Vec<Range<u64>> {
    written.iter().map(Written::range).collect()
}

fn halves(written: &[Written]) -> Vec<Range<u64>> {
    let halves = ranges(written).into_iter().flat_map(|range| {
        let middle = range.start + (range.end - range.start) / 2;
        [range.start..middle, middle..range.end]
    });
    halves.collect()
}

fn len_of(written: &[Written]) -> u64 {
    let ranges = ranges(written).into_iter();
    ranges.map(|range| range.end - range.start).sum()
}

/// Returns whether a commit was not applied because of a lost session, a concurrent change or a missing leader.
fn is_transient(error: &Error) -> bool {
    matches!(
        error.code,
        Code::SessionLost | Code::Changed | Code::Unreachable
    )
}

/// Returns whether a commit was rejected for its receipts, so that rewriting the data can help.
pub(super) fn is_outdated(error: &Error) -> bool {
    matches!(error.code, Code::OldReceipt | Code::BadReceipt)
}
