//! Sends page cache invalidations to the kernel without blocking on reads in flight.
//!
//! The kernel locks pages while it reads them, and invalidating a locked page blocks a thread until
//! the read completes. If the chunk is unavailable that can take forever, and prevents unmounting
//! (`killsb` in fs/fuse, Linux 6.18). So pages that are being read are invalidated after their
//! read, and all others at once.

use crate::coherence::inodes::InodeTable;
use crate::coherence::resizes::Resize;
use crate::coherence::sizes::RETRY_INTERVAL;
use fuser::Notifier;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_common::task;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_blocking};

/// The kernel's page size in bytes.
pub const PAGE_LEN: u64 = 4_096;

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
}

/// Dropped once the pages are invalidated.
type Waiter = oneshot::Sender<()>;

impl Reads {
    fn begin(&mut self, inode: InodeId, offset: u64, len: u32) -> u64 {
        self.next += 1;
        let end = (offset + u64::from(len)).next_multiple_of(PAGE_LEN);
        self.in_flight.entry(inode).or_default().push(Read {
            number: self.next,
            range: offset - offset % PAGE_LEN..end,
            is_stale: false,
            waiting: Vec::new(),
        });
        self.next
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
            if read.range.start < range.end && range.start < read.range.end {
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

    /// Whether any page of a file is being read.
    pub fn is_reading(&self, inode: InodeId) -> bool {
        self.reads().in_flight.contains_key(&inode)
    }

    /// Sends the invalidation on a blocking thread, where it waits for locked pages. The result is
    /// whether the kernel has the file cached.
    fn notify(&self, inode: InodeId, ranges: Vec<Range<u64>>, record: bool) -> JoinHandle<bool> {
        let (notifier, inodes) = (self.notifier.get().cloned(), self.inodes.clone());
        spawn_blocking(move || {
            let note = || {
                if record {
                    inodes.record_invalidation(inode);
                }
            };
            let Some(notifier) = notifier else {
                return false;
            };
            note();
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
            note();
            all
        })
    }

    /// Invalidates a range of pages once their current users are done. Returns false if the kernel
    /// does not have the file cached. The invalidation completes even if the caller stops waiting.
    ///
    /// With `record`, concurrent buffered writes can detect that their bytes may have been
    /// discarded from the pages ([`InodeTable::invalidation_raced`]).
    pub async fn invalidate_pages(&self, inode: InodeId, range: Range<u64>, record: bool) -> bool {
        let (now, later) = self.reads().mark_stale(inode, &range);
        let is_known = self.notify(inode, now, record).await.unwrap_or(false);
        for end in later {
            // The channel closes when the pages are invalidated.
            end.await.ok();
        }
        is_known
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
        let (inodes, at) = (self.inodes.clone(), len.saturating_sub(LOCKED_BEFORE_END));
        while self.reads().cover(inode, at) {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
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
        let first = reads.begin(FILE, 3 * PAGE_LEN, 2 * PAGE_LEN as u32);
        let second = reads.begin(FILE, 8 * PAGE_LEN, 100);
        let (now, mut ends) = reads.mark_stale(FILE, &ALL);
        let page = |at: u64| at * PAGE_LEN;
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
