//! Has the kernel drop pages of files.
//!
//! It keeps pages locked while they are read. Who tells it to drop those waits there in a thread until the read is answered, which takes for
//! ever where nobody has the chunk, and nobody can unmount meanwhile (`killsb` in fs/fuse of Linux 6.18). So all others are dropped at
//! once, and those when they have been read.

use crate::coherence::inodes::InodeTable;
use fuser::Notifier;
use quarry_common::ids::InodeId;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_blocking};

/// Of a page of the kernel.
pub const PAGE_LEN: u64 = 4_096;

/// Every page of a file.
pub const ALL: Range<u64> = 0..END;

/// No file is longer.
const END: u64 = i64::MAX as u64;

/// The page that is locked to make a file longer is so far from its end, where those read who follow it.
const LOCKED_BEFORE_END: u64 = 64 << 20;

/// Drops pages, in order with reads that are under way.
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
    /// Its pages are to be dropped: what it brings may be old.
    is_stale: bool,
    /// Who waits until they are.
    waiting: Vec<Waiter>,
}

/// Dropped when the pages are.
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

    /// Whether the page at an offset is being read.
    fn cover(&self, inode: InodeId, offset: u64) -> bool {
        let mut reads = self.in_flight.get(&inode).into_iter().flatten();
        reads.any(|read| read.range.contains(&offset))
    }

    /// Returns its pages if they are to be dropped, and who waits for that.
    fn end(&mut self, inode: InodeId, number: u64) -> Option<(Range<u64>, Vec<Waiter>)> {
        let reads = self.in_flight.get_mut(&inode)?;
        let at = reads.iter().position(|read| read.number == number)?;
        let read = reads.swap_remove(at);
        if reads.is_empty() {
            self.in_flight.remove(&inode);
        }
        read.is_stale.then_some((read.range, read.waiting))
    }

    /// What of a range can be dropped now. The rest is being read and follows; each receiver ends then.
    fn mark_stale(
        &mut self,
        inode: InodeId,
        range: &Range<u64>,
    ) -> (Vec<Range<u64>>, Vec<oneshot::Receiver<()>>) {
        let (mut later, mut ends) = (Vec::new(), Vec::new());
        for read in self.in_flight.get_mut(&inode).into_iter().flatten() {
            if read.range.start < range.end && range.start < read.range.end {
                let (waiting, end) = oneshot::channel();
                // There may be many over time who have given up.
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

/// The kernel is reading until this is dropped, when it has its answer.
pub struct ReadGuard {
    page_invalidator: Arc<PageInvalidator>,
    inode: InodeId,
    number: u64,
}

impl Drop for ReadGuard {
    fn drop(&mut self) {
        let ended = self.page_invalidator.reads().end(self.inode, self.number);
        // There is none any more when the mount ends, nor pages.
        if let Some((range, waiting)) = ended
            && Handle::try_current().is_ok()
        {
            let (page_invalidator, inode) = (self.page_invalidator.clone(), self.inode);
            tokio::spawn(async move {
                // Somebody else may be reading them by now.
                page_invalidator.invalidate_pages(inode, range, true).await;
                drop(waiting);
            });
        }
    }
}

impl PageInvalidator {
    /// One that can not reach the kernel yet.
    pub fn new(inodes: Arc<InodeTable>) -> PageInvalidator {
        PageInvalidator {
            inodes,
            notifier: OnceLock::new(),
            reads: Mutex::default(),
        }
    }

    /// The kernel can be told from now on.
    pub fn begin(&self, notifier: Notifier) {
        self.notifier.get_or_init(|| notifier);
    }

    fn reads(&self) -> MutexGuard<'_, Reads> {
        self.reads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The kernel wants to read.
    pub fn read(self: &Arc<Self>, inode: InodeId, offset: u64, len: u32) -> ReadGuard {
        ReadGuard {
            page_invalidator: self.clone(),
            inode,
            number: self.reads().begin(inode, offset, len),
        }
    }

    /// Tells the kernel, in a thread, where it waits for who uses the pages. Whether it knows the file.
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
                // 0 is all that follows.
                let len = if end == END { 0 } else { end - start };
                let dropped = notifier.inval_inode(number, start as i64, len as i64);
                if let Err(error) = &dropped {
                    tracing::debug!("cannot invalidate the pages of inode {inode}: {error}");
                }
                dropped.is_ok()
            });
            note();
            all
        })
    }

    /// Drops pages of a file, after those who use them; false if the kernel does not know it. Who does not wait for the end has them dropped all
    /// the same. `record`: bytes that are written into them meanwhile may be lost from there ([`InodeTable::invalidation_raced`]).
    pub async fn invalidate_pages(&self, inode: InodeId, range: Range<u64>, record: bool) -> bool {
        let (now, later) = self.reads().mark_stale(inode, &range);
        let is_known = self.notify(inode, now, record).await.unwrap_or(false);
        for end in later {
            // That it is closed says that they are dropped.
            end.await.ok();
        }
        is_known
    }

    /// Makes a file at least so long for the kernel, which locks one page for that. False if that page is being read: nothing was done.
    pub async fn try_grow(self: &Arc<Self>, inode: InodeId, len: u64) -> bool {
        let Some(notifier) = self.notifier.get().filter(|_| len > 0).cloned() else {
            return true;
        };
        let (page_invalidator, at) = (self.clone(), len.saturating_sub(LOCKED_BEFORE_END));
        let growing = spawn_blocking(move || {
            if page_invalidator.reads().cover(inode, at) {
                return false;
            }
            if let Err(error) =
                notifier.grow(page_invalidator.inodes.number(inode), at, (len - at) as u32)
            {
                // Above all that it has forgotten the file.
                tracing::debug!("cannot extend the cached size of inode {inode}: {error}");
            }
            true
        });
        // Else the mount ends.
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
        // What is read elsewhere does not matter.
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
