//! Sends page cache invalidations to the kernel without blocking on reads in flight.
//!
//! The kernel locks pages while it reads them, and invalidating a locked page blocks a thread until
//! the read completes. If the chunk is unavailable that can take forever, and prevents unmounting
//! (`killsb` in fs/fuse, Linux 6.18). So pages that are being read are invalidated after their
//! read, and all others at once. A slow read starts again instead.

use crate::coherence::inodes::InodeTable;
use crate::coherence::resizes::Resize;
use crate::coherence::sizes::RETRY_INTERVAL;
use crate::fuse::errno::FsResult;
use fuser::{Errno, Notifier};
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_common::task;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The kernel's page size in bytes.
pub fn page_len() -> u64 {
    // SAFETY: the call has no preconditions.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as u64 }
}

/// The part of a write in its last page, unless it fills that page. The kernel may keep that page locked until the reply.
pub fn locked_part(Range { start, end }: Range<u64>) -> Range<u64> {
    let from = start.max(end.saturating_sub(1) / page_len() * page_len());
    if end - from == page_len() {
        end..end
    } else {
        from..end
    }
}

/// An invalidation does not wait for a read that is older than this, but discards its result.
const SLOW_AFTER: Duration = Duration::from_millis(200);

/// The range that covers every page of a file.
pub const ALL: Range<u64> = 0..END;

/// The maximum file size.
const END: u64 = i64::MAX as u64;

/// Extending a file locks one page. It lies this far before the end, away from readers that follow
/// the file's tail.
const LOCKED_BEFORE_END: u64 = 64 << 20;

/// Invalidates pages in order with the reads in flight.
pub struct PageInvalidator {
    inodes: Arc<InodeTable>,
    notifier: OnceLock<Notifier>,
    reads: Mutex<Reads>,
}

#[derive(Debug, Default)]
struct Reads {
    in_flight: HashMap<InodeId, Vec<Read>>,
    next: u64,
}

#[derive(Debug)]
struct Read {
    number: u64,
    range: Range<u64>,
    /// The read may return stale data, so its pages must be invalidated when it ends.
    is_stale: bool,
    /// Tasks that wait for that invalidation.
    waiting: Vec<Waiter>,
    /// When its current attempt began. `None` once it has a result.
    began_at: Option<Instant>,
    /// Ends that attempt.
    discard: CancellationToken,
    /// It is the last page of a write, which the kernel keeps locked if it had no copy of it.
    is_write: bool,
}

impl Read {
    fn overlaps(&self, range: &Range<u64>) -> bool {
        self.range.start < range.end && range.start < self.range.end
    }

    fn is_slow(&self) -> bool {
        self.began_at.is_some_and(|at| at.elapsed() >= SLOW_AFTER)
    }
}

/// Dropped once the pages are invalidated.
type Waiter = oneshot::Sender<()>;

impl Reads {
    fn begin(&mut self, inode: InodeId, offset: u64, len: u32) -> u64 {
        self.next += 1;
        let end = (offset + u64::from(len)).next_multiple_of(page_len());
        self.in_flight.entry(inode).or_default().push(Read {
            number: self.next,
            range: offset - offset % page_len()..end,
            is_stale: false,
            waiting: Vec::new(),
            began_at: Some(Instant::now()),
            discard: CancellationToken::new(),
            is_write: false,
        });
        self.next
    }

    fn of(&mut self, inode: InodeId) -> impl Iterator<Item = &mut Read> {
        self.in_flight.get_mut(&inode).into_iter().flatten()
    }

    /// Whether the page at `offset` is being read.
    fn cover(&self, inode: InodeId, offset: u64) -> bool {
        let mut reads = self.in_flight.get(&inode).into_iter().flatten();
        reads.any(|read| read.range.contains(&offset))
    }

    /// Ends a read. If it is stale, returns its range and the tasks that wait for its invalidation.
    fn end(&mut self, inode: InodeId, number: u64) -> Option<(Range<u64>, Vec<Waiter>)> {
        let reads = self.in_flight.get_mut(&inode)?;
        let at = reads.iter().position(|read| read.number == number)?;
        let read = reads.swap_remove(at);
        if reads.is_empty() {
            self.in_flight.remove(&inode);
        }
        read.is_stale.then_some((read.range, read.waiting))
    }

    /// Marks the reads that overlap `range` as stale. Returns the subranges that can be invalidated
    /// at once, and one receiver per read that closes when its pages are invalidated.
    fn mark_stale(
        &mut self,
        inode: InodeId,
        range: &Range<u64>,
    ) -> (Vec<Range<u64>>, Vec<oneshot::Receiver<()>>) {
        let (mut later, mut ends) = (Vec::new(), Vec::new());
        for read in self.in_flight.get_mut(&inode).into_iter().flatten() {
            if read.is_write {
                later.extend((read.is_stale && read.overlaps(range)).then(|| read.range.clone()));
            } else if read.overlaps(range) {
                let (waiting, end) = oneshot::channel();
                // Waiters that timed out would otherwise accumulate.
                read.waiting.retain(|waiting| !waiting.is_closed());
                read.waiting.push(waiting);
                read.is_stale = true;
                later.push(read.range.clone());
                ends.push(end);
            }
        }
        later.sort_by_key(|read| read.start);
        let (mut now, mut at) = (Vec::new(), range.start);
        for read in later {
            if at < read.start {
                now.push(at..read.start);
            }
            at = at.max(read.end);
        }
        if at < range.end {
            now.push(at..range.end);
        }
        (now, ends)
    }
}

/// Registers a read in flight. Drop it after the reply is sent.
pub struct ReadGuard {
    page_invalidator: Arc<PageInvalidator>,
    inode: InodeId,
    number: u64,
}

/// Runs the attempts of a registered read.
pub struct ReadTicket(Arc<PageInvalidator>, InodeId, u64);

impl ReadGuard {
    /// The ticket for the task that reads.
    pub fn ticket(&self) -> ReadTicket {
        ReadTicket(self.page_invalidator.clone(), self.inode, self.number)
    }
}

impl ReadTicket {
    fn update<T>(&self, update: impl FnOnce(&mut Read) -> Option<T>) -> Option<T> {
        self.0
            .reads()
            .of(self.1)
            .find(|read| read.number == self.2)
            .and_then(update)
    }

    /// Repeats `attempt` until no invalidation has discarded it. Readahead fails instead, which unlocks its pages. The
    /// kernel then reads the one that it needs.
    pub async fn read<T, F: Future<Output = FsResult<T>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> FsResult<T> {
        let begin = |read: &mut Read| {
            if read.discard.is_cancelled() {
                if read.range.end - read.range.start > page_len() {
                    return None;
                }
                (read.began_at, read.discard) = (Some(Instant::now()), CancellationToken::new());
            }
            Some(read.discard.clone())
        };
        while let Some(discard) = self.update(begin) {
            if let Some(result) = discard.run_until_cancelled(attempt()).await
                && self
                    .update(|read| read.began_at.take_if(|_| !discard.is_cancelled()))
                    .is_some()
            {
                return result;
            }
        }
        Err(Errno::EINTR.into())
    }
}

impl Drop for ReadGuard {
    fn drop(&mut self) {
        let ended = self.page_invalidator.reads().end(self.inode, self.number);
        // When the mount ends there is no runtime, and there are no pages either.
        if let Some((range, waiting)) = ended
            && Handle::try_current().is_ok()
        {
            let (page_invalidator, inode) = (self.page_invalidator.clone(), self.inode);
            task::spawn(async move {
                // Another read of these pages may have started.
                page_invalidator.invalidate_pages(inode, range, true).await;
                drop(waiting);
            });
        }
    }
}

impl PageInvalidator {
    /// Creates an invalidator that is not yet connected to the kernel.
    pub fn new(inodes: Arc<InodeTable>) -> PageInvalidator {
        PageInvalidator {
            inodes,
            notifier: OnceLock::new(),
            reads: Mutex::default(),
        }
    }

    /// Connects the invalidator to the kernel.
    pub fn begin(&self, notifier: Notifier) {
        self.notifier.get_or_init(|| notifier);
    }

    fn reads(&self) -> MutexGuard<'_, Reads> {
        lock(&self.reads)
    }

    /// Registers a read by the kernel.
    pub fn read(self: &Arc<Self>, inode: InodeId, offset: u64, len: u32) -> ReadGuard {
        ReadGuard {
            page_invalidator: self.clone(),
            inode,
            number: self.reads().begin(inode, offset, len),
        }
    }

    /// Registers a write through the page cache.
    pub fn write(self: &Arc<Self>, inode: InodeId, range: Range<u64>) -> Option<ReadGuard> {
        let last = locked_part(range).next()?;
        let mut reads = self.reads();
        let number = reads.begin(inode, last, 1);
        reads.of(inode).last()?.is_write = true;
        Some(ReadGuard {
            page_invalidator: self.clone(),
            inode,
            number,
        })
    }

    /// Whether a request may be keeping a page of a file locked.
    pub fn is_reading(&self, inode: InodeId) -> bool {
        self.reads().in_flight.contains_key(&inode)
    }

    /// Waits for the reads of these files that are in flight now.
    pub async fn wait_for_reads(&self, inodes: &[InodeId]) {
        let newest = self.reads().next;
        for inode in inodes {
            while self.reads().of(*inode).any(|read| read.number <= newest) {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Sends the invalidation on a blocking thread, where it waits for locked pages. The result is
    /// whether the kernel has the file cached.
    fn notify(&self, inode: InodeId, ranges: Vec<Range<u64>>, record: bool) -> JoinHandle<bool> {
        let (notifier, inodes) = (self.notifier.get().cloned(), self.inodes.clone());
        spawn_blocking(move || {
            let note = |step| record.then(|| inodes.record_invalidation(inode, step));
            let Some(notifier) = notifier else {
                return false;
            };
            note(1);
            let number = inodes.number(inode);
            let all = ranges.into_iter().all(|Range { start, end }| {
                let padding = inodes.padding(inode, &(start..end));
                // A length of 0 means "to the end of the file".
                let len = if end == END { 0 } else { end - start };
                let dropped = notifier.inval_inode(number, start as i64, len as i64);
                if let Err(error) = &dropped {
                    tracing::debug!("cannot invalidate the pages of inode {inode}: {error}");
                }
                if let Some(padding) = padding {
                    inodes.forget_padding(inode, padding);
                }
                dropped.is_ok()
            });
            note(-1);
            all
        })
    }

    /// Invalidates a range of pages once their current users are done. Returns false if the kernel
    /// does not have the file cached. The invalidation completes even if the caller stops waiting.
    ///
    /// With `record`, concurrent buffered writes can detect that their bytes may have been
    /// discarded from the pages ([`InodeTable::record_buffered_write`]).
    pub async fn invalidate_pages(&self, inode: InodeId, range: Range<u64>, record: bool) -> bool {
        loop {
            let (now, later) = self.reads().mark_stale(inode, &range);
            let sent = self.notify(inode, now, record);
            let done = async {
                for end in later {
                    // The channel closes when the pages are invalidated, or the read is discarded.
                    end.await.ok();
                }
                sent.await.unwrap_or(false)
            };
            tokio::select! {
              biased;
              is_known = done => return is_known,
              () = self.discard_slow_reads(inode, &range) => {}
            }
        }
    }

    /// Keeps slow requests from delaying an invalidation. Returns if the notification may be waiting for one.
    async fn discard_slow_reads(&self, inode: InodeId, range: &Range<u64>) {
        let skipped: Vec<u64> = self
            .reads()
            .of(inode)
            .filter(|read| read.is_stale)
            .map(|read| read.number)
            .collect();
        let mut is_blocked = false;
        while !is_blocked {
            sleep(SLOW_AFTER / 8).await;
            for read in self
                .reads()
                .of(inode)
                .filter(|read| read.is_slow() && read.overlaps(range))
            {
                is_blocked |= !skipped.contains(&read.number);
                read.is_stale = true;
                if !std::mem::take(&mut read.waiting).is_empty() {
                    read.discard.cancel();
                }
            }
        }
    }

    /// Invalidates the page at `offset`, and waits for that only while the page is not being read.
    pub async fn invalidate_unless_read(&self, inode: InodeId, offset: u64) {
        let mut sent = None;
        while !self.reads().cover(inode, offset) {
            let notify = || self.notify(inode, std::iter::once(offset..offset + 1).collect(), true);
            if tokio::time::timeout(RETRY_INTERVAL, sent.get_or_insert_with(notify))
                .await
                .is_ok()
            {
                return;
            }
        }
    }

    /// Extends the kernel's size of a file to at least `len`, which locks one page. Returns false if
    /// `growth` was cancelled.
    pub async fn grow(&self, inode: InodeId, len: u64, growth: Resize) -> bool {
        let Some(notifier) = self.notifier.get().filter(|_| len > 0).cloned() else {
            return true;
        };
        let (inodes, first) = (self.inodes.clone(), len.saturating_sub(LOCKED_BEFORE_END));
        let at = loop {
            match [first, len - 1]
                .into_iter()
                .find(|at| !self.reads().cover(inode, *at))
            {
                Some(at) => break at,
                None => sleep(RETRY_INTERVAL).await,
            }
        };
        let growing = spawn_blocking(move || {
            growth.mark_sent();
            if growth.is_cancelled() {
                return false;
            }
            inodes.raise_size_bound(inode, len);
            if let Err(error) = notifier.grow(inodes.number(inode), at, (len - at) as u32) {
                // Usually the kernel has evicted the file.
                tracing::debug!("cannot extend the cached size of inode {inode}: {error}");
            }
            // A local truncation may have lowered the bound meanwhile.
            inodes.raise_size_bound(inode, len);
            !growth.is_cancelled()
        });
        // The task fails only when the mount is ending.
        growing.await.unwrap_or(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId(17);

    #[test]
    fn pages_that_are_being_read_are_dropped_when_they_have_been() {
        let mut reads = Reads::default();
        assert_eq!(reads.mark_stale(FILE, &ALL).0, [ALL]);
        let first = reads.begin(FILE, 3 * page_len(), 2 * page_len() as u32);
        let second = reads.begin(FILE, 8 * page_len(), 100);
        let (now, mut ends) = reads.mark_stale(FILE, &ALL);
        let page = |at: u64| at * page_len();
        assert_eq!(now, [0..page(3), page(5)..page(8), page(9)..END]);
        let (range, waiting) = reads.end(FILE, first).unwrap();
        assert_eq!(range, page(3)..page(5));
        assert!(ends[0].try_recv() == Err(oneshot::error::TryRecvError::Empty));
        drop(waiting);
        assert!(ends[0].try_recv() == Err(oneshot::error::TryRecvError::Closed));
        // Reads of other ranges do not matter.
        let third = reads.begin(FILE, 0, 1);
        assert_eq!(reads.mark_stale(FILE, &(10..20)).0, []);
        let (second_page, _) = reads.mark_stale(FILE, &(page(1)..page(2)));
        assert!(second_page.len() == 1 && second_page[0] == (page(1)..page(2)));
        assert!(reads.end(FILE, second).is_some());
        assert!(reads.end(FILE, third).is_some());
        let after = reads.begin(FILE, 0, 1);
        assert!(reads.end(FILE, after).is_none() && reads.in_flight.is_empty());
    }
}
