//! Sends page cache invalidations to the kernel without blocking on reads in flight.
//!
//! The kernel locks pages while it reads them, and invalidating a locked page blocks a thread until
//! the read completes. If the chunk is unavailable that can take forever, and prevents unmounting
//! (`killsb` in fs/fuse, Linux 6.18). So pages that are being read are invalidated after their
//! read, and all others at once. A slow read starts again instead.

use crate::coherence::in_flight::{InFlight, Ticket};
use crate::coherence::inodes::InodeTable;
use crate::coherence::resizes::Resize;
use crate::coherence::sizes::RETRY_INTERVAL;
use crate::fuse::errno::FsResult;
use fuser::{Errno, Notifier};
use quarry_common::ids::InodeId;
use quarry_common::task;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// The kernel's page size in bytes.
pub fn page_len() -> u64 {
    // SAFETY: the call has no preconditions.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as u64 }
}

/// Whether two ranges share a byte.
pub fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start.max(b.start) < a.end.min(b.end)
}

/// The part of a write in its last page, unless it fills that page. The kernel may keep that page locked until the reply.
pub fn locked_part(Range { start, end }: Range<u64>) -> Range<u64> {
    let from = start.max(end.saturating_sub(1) / page_len() * page_len());
    (if end - from == page_len() { end } else { from })..end
}

/// An invalidation does not wait for a read that is older than this, but discards its result.
const SLOW_AFTER: Duration = Duration::from_millis(200);

/// The range that covers every page of a file of the maximum size.
pub const ALL: Range<u64> = 0..i64::MAX as u64;

/// Extending a file locks one page. It lies this far before the end, away from readers that follow
/// the file's tail.
const LOCKED_BEFORE_END: u64 = 64 << 20;

/// Invalidates pages in order with the reads in flight.
pub struct PageInvalidator {
    inodes: Arc<InodeTable>,
    /// Set once mounted.
    pub notifier: OnceLock<Notifier>,
    reads: InFlight<Read>,
    reads_begun: AtomicU64,
}

/// A request that may keep pages locked.
pub struct Read {
    file: (Weak<PageInvalidator>, InodeId),
    number: u64,
    range: Range<u64>,
    /// The read may return stale data, so its pages must be invalidated when it ends.
    is_stale: bool,
    /// Dropped after that invalidation.
    waiting: Vec<oneshot::Sender<()>>,
    /// When its current attempt began. `None` once it has a result.
    began_at: Option<Instant>,
    /// Ends that attempt.
    discard: CancellationToken,
    /// It is the last page of a write, which the kernel keeps locked if it had no copy of it.
    is_write: bool,
}

impl Drop for Read {
    fn drop(&mut self) {
        // When the mount ends there is no runtime, and there are no pages either.
        if self.is_stale
            && let (Some(pages), Ok(_)) = (self.file.0.upgrade(), Handle::try_current())
        {
            let (inode, range) = (self.file.1, self.range.clone());
            let waiting = std::mem::take(&mut self.waiting);
            task::spawn(async move {
                // Another read of these pages may have started.
                pages.invalidate_pages(inode, range, true).await;
                drop(waiting);
            });
        }
    }
}

/// Repeats `attempt` until no invalidation has discarded it. Readahead fails instead, which unlocks its pages. The kernel
/// then reads the one that it needs.
pub async fn repeat_read<T, F: Future<Output = FsResult<T>>>(
    ticket: Weak<Ticket<Read>>,
    attempt: impl Fn() -> F,
) -> FsResult<T> {
    let begin = |read: &mut Read| {
        if read.discard.is_cancelled() && read.range.end - read.range.start <= page_len() {
            (read.began_at, read.discard) = (Some(Instant::now()), CancellationToken::new());
        }
        Some(read.discard.clone()).filter(|discard| !discard.is_cancelled())
    };
    while let Some(discard) = ticket.upgrade().and_then(|read| read.update(begin)) {
        let end = |read: &mut Read| read.began_at.take_if(|_| !discard.is_cancelled());
        if let Some(result) = discard.run_until_cancelled(attempt()).await
            && ticket.upgrade().and_then(|read| read.update(end)).is_some()
        {
            return result;
        }
    }
    Err(Errno::EINTR.into())
}

impl PageInvalidator {
    /// Creates an invalidator that is not yet connected to the kernel.
    pub fn new(inodes: Arc<InodeTable>) -> PageInvalidator {
        PageInvalidator {
            inodes,
            notifier: OnceLock::new(),
            reads: InFlight::default(),
            reads_begun: AtomicU64::new(0),
        }
    }

    /// Registers a read by the kernel, or the [`locked_part`] of a write. Drop the ticket after the reply is sent.
    pub fn begin(self: &Arc<Self>, inode: InodeId, at: Range<u64>, is_write: bool) -> Ticket<Read> {
        let read = Read {
            file: (Arc::downgrade(self), inode),
            number: self.reads_begun.fetch_add(1, Ordering::SeqCst),
            range: at.start - at.start % page_len()..at.end.next_multiple_of(page_len()),
            is_stale: false,
            waiting: Vec::new(),
            began_at: Some(Instant::now()),
            discard: CancellationToken::new(),
            is_write,
        };
        self.reads.begin(inode, read, |_, _| {})
    }

    /// Whether a request may be keeping a page of this range locked.
    pub fn is_reading(&self, inode: InodeId, range: Range<u64>) -> bool {
        self.reads.any(inode, |read| overlap(&read.range, &range))
    }

    /// Waits for the reads of these files that are in flight now.
    pub async fn wait_for_reads(&self, inodes: &[InodeId]) {
        let next = self.reads_begun.load(Ordering::SeqCst);
        for inode in inodes {
            while self.reads.any(*inode, |read| read.number < next) {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Marks the reads that overlap `range` as stale. Returns the subranges that can be invalidated
    /// at once, and one receiver per read that closes when its pages are invalidated.
    fn mark_stale(
        &self,
        inode: InodeId,
        range: &Range<u64>,
    ) -> (Vec<Range<u64>>, Vec<oneshot::Receiver<()>>) {
        let (mut now, mut ends, mut at) = (Vec::new(), Vec::new(), range.start);
        let mut later = self.reads.visit(inode, |read| {
            if overlap(&read.range, range) && !read.is_write {
                let (waiting, end) = oneshot::channel();
                // Waiters that timed out would otherwise accumulate.
                read.waiting.retain(|waiting| !waiting.is_closed());
                read.waiting.push(waiting);
                read.is_stale = true;
                ends.push(end);
            }
            (read.is_stale && overlap(&read.range, range)).then(|| read.range.clone())
        });
        later.sort_by_key(|read| read.start);
        for read in later {
            now.push(at..read.start);
            at = at.max(read.end);
        }
        now.push(at..range.end);
        now.retain(|gap| !gap.is_empty());
        (now, ends)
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
            let all = ranges.into_iter().all(|Range { start, end }| {
                let padding = inodes.padding(inode, &(start..end));
                // A length of 0 means "to the end of the file".
                let len = if end == ALL.end { 0 } else { end - start };
                let dropped = notifier.inval_inode(inodes.number(inode), start as i64, len as i64);
                if let Err(error) = &dropped {
                    tracing::debug!("cannot invalidate the pages of inode {inode}: {error}");
                }
                inodes.forget_padding(inode, padding);
                dropped.is_ok()
            });
            note(-1);
            all
        })
    }

    /// [`PageInvalidator::invalidate_pages`] for a whole file.
    pub async fn invalidate_all(&self, inode: InodeId) -> bool {
        self.invalidate_pages(inode, ALL, true).await
    }

    /// Invalidates a range of pages once their current users are done. Returns false if the kernel
    /// does not have the file cached. The invalidation completes even if the caller stops waiting.
    ///
    /// With `record`, concurrent buffered writes can detect that their bytes may have been
    /// discarded from the pages ([`InodeTable::record_buffered_write`]).
    pub async fn invalidate_pages(&self, inode: InodeId, range: Range<u64>, record: bool) -> bool {
        loop {
            let (now, later) = self.mark_stale(inode, &range);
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
        let if_stale = |read: &mut Read| read.is_stale.then_some(read.number);
        let (skipped, mut slow) = (self.reads.visit(inode, if_stale), Vec::new());
        while slow.iter().all(|number| skipped.contains(number)) {
            sleep(SLOW_AFTER / 8).await;
            slow = self.reads.visit(inode, |read| {
                let began_at = read.began_at.filter(|_| overlap(&read.range, range));
                began_at.filter(|at| at.elapsed() >= SLOW_AFTER)?;
                read.is_stale = true;
                if !std::mem::take(&mut read.waiting).is_empty() {
                    read.discard.cancel();
                }
                Some(read.number)
            });
        }
    }

    /// Invalidates the page at `offset`, and waits for that only while the page is not being read.
    pub async fn invalidate_unless_read(&self, inode: InodeId, offset: u64) {
        let (mut sent, page) = (None, offset..offset + 1);
        while !self.is_reading(inode, page.clone()) {
            let sent = sent.get_or_insert_with(|| self.notify(inode, vec![page.clone()], true));
            if timeout(RETRY_INTERVAL, sent).await.is_ok() {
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
        let is_free = |at: &u64| !self.is_reading(inode, *at..at + 1);
        let at = loop {
            match [first, len - 1].into_iter().find(is_free) {
                Some(at) => break at,
                None => sleep(RETRY_INTERVAL).await,
            }
        };
        let growing = spawn_blocking(move || {
            if !growth.try_send() {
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
    use crate::restart::store::Store;
    use tokio::sync::oneshot::error::TryRecvError;

    const FILE: InodeId = InodeId(17);

    #[tokio::test]
    async fn pages_that_are_being_read_are_invalidated_after_the_read() {
        let inodes = InodeTable::new(InodeId::ROOT, Store::new().unwrap());
        let pages = Arc::new(PageInvalidator::new(Arc::new(inodes)));
        let page = |at: u64| at * page_len();
        assert_eq!(pages.mark_stale(FILE, &ALL).0, [ALL]);
        let first = pages.begin(FILE, page(3)..page(5), false);
        let second = pages.begin(FILE, page(8)..page(8) + 100, false);
        let (now, mut ends) = pages.mark_stale(FILE, &ALL);
        assert_eq!(now, [0..page(3), page(5)..page(8), page(9)..ALL.end]);
        drop(first);
        assert_eq!(ends[0].try_recv(), Err(TryRecvError::Empty));
        assert!(ends.remove(0).await.is_err());
        assert_eq!(ends[0].try_recv(), Err(TryRecvError::Empty));
        // Reads of other ranges do not matter.
        let third = pages.begin(FILE, 0..1, false);
        let (second_page, _) = pages.mark_stale(FILE, &(page(1)..page(2)));
        assert!(second_page.len() == 1 && second_page[0] == (page(1)..page(2)));
        assert!(!third.update(|read| read.is_stale));
        assert_eq!(pages.mark_stale(FILE, &(10..20)).0, []);
        assert!(third.update(|read| read.is_stale));
        drop((second, third));
        assert!(!pages.is_reading(FILE, ALL));
    }
}
