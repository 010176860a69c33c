//! Recognizes the kernel's retry of a call that got `ESTALE`.
//!
//! The kernel looks the whole path up again and retries, but only once. A second `ESTALE` would reach the program, so
//! the refusals outlive the mount's process.
//!
//! A lookup that finds nothing may end the retry. But if it only revalidated a dentry, the kernel repeats it and may find
//! a new file. The mount cannot tell that from a later call, so it lets the kernel cache no name of that file. Either way,
//! an `open` of the file has then looked its name up, and needs no refusal.

use crate::coherence::marks::{Mark, Marks};
use crate::fuse::errno::FsResult;
use crate::restart::entry::Entry;
use crate::restart::store::{Record, Store};
use crate::state::Dentry;
use fuser::{Request, RequestId};
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

/// A retry can fail before it reaches the mount, so old refusals must be dropped.
const REFUSALS_MAX: usize = 1_024;

/// A request that may be the first attempt of a call, or its retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// The caller's thread. Threads of outer pid namespaces all have id 0.
    pub thread: u32,
    pub request: RequestId,
}

impl Attempt {
    /// The attempt that a request makes.
    pub fn of(request: &Request) -> Attempt {
        Attempt {
            thread: request.pid(),
            request: request.unique(),
        }
    }
}

/// An attempt that got `ESTALE`.
#[derive(Debug)]
struct Refusal {
    attempt: Attempt,
    record: Record,
    /// Set if a lookup of the retry has found nothing.
    miss: Option<Miss>,
}

/// The latest lookup of a retry that may have ended with `ENOENT`.
#[derive(Debug)]
struct Miss {
    parent: InodeId,
    name: Box<[u8]>,
    /// The inode that has appeared under the name since.
    found: Option<Mark>,
}

impl Miss {
    fn has_found(&self, inode: InodeId) -> bool {
        self.found.as_ref().map(Mark::inode) == Some(inode)
    }

    /// Whether the same walk of a path could look this name up next.
    fn leads_to(&self, Dentry { parent, name }: Dentry) -> bool {
        self.parent == parent && *self.name == *name || self.has_found(parent)
    }
}

impl Refusal {
    /// The thread's next request, once it has arrived.
    fn retry(&self) -> Option<RequestId> {
        let id = self.record.counter().load(Ordering::Relaxed);
        (id != 0).then_some(RequestId(id))
    }

    /// Whether a request is the thread's next one, which a restart may repeat.
    fn awaits(&self, request: RequestId) -> bool {
        self.retry().is_none_or(|retry| retry == request)
    }

    fn set_retry(&mut self, request: RequestId, miss: Option<Miss>) {
        self.record.counter().store(request.0, Ordering::Relaxed);
        self.miss = miss;
    }
}

/// The latest refusal of each thread, until its retry is answered.
#[derive(Debug)]
pub struct OpenRetries {
    store: Arc<Store>,
    refusals: Mutex<VecDeque<Refusal>>,
    /// The inodes of all [`Miss::found`].
    found: Arc<Marks>,
}

impl OpenRetries {
    /// Creates an empty list.
    pub fn new(store: Arc<Store>) -> OpenRetries {
        OpenRetries {
            store,
            refusals: Mutex::default(),
            found: Marks::new(),
        }
    }

    /// Starts an attempt on an inode or, without one, a create. Returns whether the kernel would retry it. A request that
    /// is repeated after a restart gets the same answer.
    pub fn begin(&self, attempt: Attempt, inode: Option<InodeId>) -> bool {
        let mut refusals = lock(&self.refusals);
        let is_own = |refusal: &Refusal| refusal.attempt.thread == attempt.thread;
        if let Some(refusal) = refusals.iter_mut().find(|refusal| is_own(refusal))
            && refusal.attempt != attempt
        {
            let follows_miss = (refusal.miss.as_ref().zip(inode))
                .is_some_and(|(miss, inode)| miss.has_found(inode));
            if follows_miss || refusal.awaits(attempt.request) {
                refusal.set_retry(attempt.request, None);
                return false;
            }
            refusals.retain(|refusal| !is_own(refusal));
        }
        attempt.thread != 0
    }

    /// Records the result of a lookup, before the TTL of its reply is chosen.
    pub fn handle_lookup(&self, attempt: Attempt, dentry: Dentry, found: Option<InodeId>) {
        let mut refusals = lock(&self.refusals);
        let is_own = |refusal: &Refusal| refusal.attempt.thread == attempt.thread;
        let Some(refusal) = refusals.iter_mut().find(|refusal| is_own(refusal)) else {
            return;
        };
        let is_in_retry = match &refusal.miss {
            Some(miss) => miss.leads_to(dentry),
            None if found.is_some() => return,
            None => refusal.awaits(attempt.request),
        };
        if is_in_retry {
            let miss = Miss {
                parent: dentry.parent,
                name: dentry.name.into(),
                found: found.map(|inode| self.found.mark(inode)),
            };
            refusal.set_retry(attempt.request, Some(miss));
        } else {
            refusals.retain(|refusal| !is_own(refusal));
        }
    }

    /// Whether the kernel may cache a name of this inode.
    pub fn allows_caching(&self, inode: InodeId) -> bool {
        !self.found.contains(inode)
    }

    /// Records the result of an attempt.
    pub fn end<T>(&self, attempt: Attempt, result: FsResult<T>) -> FsResult<T> {
        if result.as_ref().is_err_and(|error| error.is_stale()) {
            self.add(attempt, 0);
        } else {
            // The previous process may have refused this request without replying.
            lock(&self.refusals).retain(|refusal| refusal.attempt != attempt);
        }
        result
    }

    /// Adds a refusal, unless it is known. `retry` is the counter of its [`Entry::Refusal`].
    pub fn add(&self, attempt: Attempt, retry: u64) {
        let mut refusals = lock(&self.refusals);
        if refusals.iter().any(|refusal| refusal.attempt == attempt) {
            return;
        }
        refusals.retain(|refusal| refusal.attempt.thread != attempt.thread);
        refusals.truncate(REFUSALS_MAX - 1);
        let record = self.store.add(&Entry::Refusal {
            thread: attempt.thread,
            request: attempt.request.0,
        });
        record.counter().store(retry, Ordering::Relaxed);
        refusals.push_front(Refusal {
            attempt,
            record,
            miss: None,
        });
    }

    /// Removes the refusals whose retries were answered.
    pub fn sweep(&self, is_pending: impl Fn(RequestId) -> bool) {
        lock(&self.refusals)
            .retain(|refusal| refusal.miss.is_some() || refusal.retry().is_none_or(&is_pending));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restart::store::read_all;
    use fuser::Errno;

    fn restart(old: &OpenRetries) -> OpenRetries {
        let new = OpenRetries::new(Store::new().unwrap());
        for (entry, retry) in read_all(&old.store.copy().unwrap()).unwrap() {
            let Entry::Refusal { thread, request } = entry else {
                panic!("{entry:?}");
            };
            let request = RequestId(request);
            new.add(Attempt { thread, request }, retry);
        }
        new
    }

    /// The name always seems stale, as for a path in /proc/self/fd. Each bit of `case` restarts the mount at one point.
    #[test]
    fn each_call_is_refused_exactly_once_wherever_the_mount_restarts() {
        const REQUESTS: u64 = 4;
        for case in (0..1_u32 << (3 * REQUESTS)).filter(|case| case.count_ones() <= 2) {
            let mut restarts = (0..).map(|bit| case >> bit & 1 == 1);
            let mut retries = OpenRetries::new(Store::new().unwrap());
            for number in 1..=REQUESTS {
                let request = RequestId(number);
                let attempt = Attempt { thread: 7, request };
                let is_refused = |retries: &OpenRetries| {
                    let may_retry = retries.begin(attempt, None);
                    let result = if may_retry { Err(Errno::ESTALE.into()) } else { Ok(()) };
                    retries.end(attempt, result).is_err()
                };
                if restarts.next().unwrap() {
                    retries = restart(&retries);
                }
                if restarts.next().unwrap() {
                    retries.begin(attempt, None);
                    retries = restart(&retries);
                }
                if restarts.next().unwrap() {
                    is_refused(&retries);
                    retries.sweep(|id| id == request);
                    retries = restart(&retries);
                }
                assert_eq!(is_refused(&retries), number % 2 == 1, "case {case}");
            }
            retries.sweep(|_| false);
            assert!(lock(&retries.refusals).is_empty(), "case {case}");
        }
    }

    /// After a refusal, the thread looks one name up several times and gets each sequence of results. Then it opens a file.
    #[test]
    fn an_open_after_a_miss_is_the_retry_only_if_its_name_cannot_be_cached() {
        const LOOKUPS: u32 = 4;
        let [parent, first, second] = [1, 2, 3].map(InodeId);
        let results = [None, Some(first), Some(second)];
        let dentry = Dentry {
            parent,
            name: b"file",
        };
        let attempt = |number| Attempt {
            thread: 7,
            request: RequestId(number),
        };
        for (case, opened) in
            (0..3_usize.pow(LOOKUPS)).flat_map(|case| [(case, first), (case, second)])
        {
            let found = Vec::from_iter((0..LOOKUPS).map(|at| results[case / 3_usize.pow(at) % 3]));
            let retries = OpenRetries::new(Store::new().unwrap());
            retries.add(attempt(1), 0);
            for (number, found) in (2..).zip(&found) {
                retries.handle_lookup(attempt(number), dentry, *found);
                retries.sweep(|_| false);
            }
            let has_missed = found.contains(&None);
            let is_latest = found.last() == Some(&Some(opened));
            assert_eq!(
                retries.allows_caching(opened),
                !(has_missed && is_latest),
                "{found:?}"
            );
            let is_retry = !retries.begin(attempt(10), Some(opened));
            assert_eq!(is_retry, is_latest || !has_missed, "{found:?}");
            assert!(retries.allows_caching(opened) && retries.begin(attempt(11), Some(opened)));
        }
    }

    #[test]
    fn a_retry_continues_only_below_the_name_that_it_missed() {
        let [root, dir, file] = [1, 2, 3].map(InodeId);
        let attempt = |number| Attempt {
            thread: 7,
            request: RequestId(number),
        };
        let named = |parent, name| Dentry { parent, name };
        for (parent, is_retry) in [(dir, true), (root, false)] {
            let retries = OpenRetries::new(Store::new().unwrap());
            retries.add(attempt(1), 0);
            retries.handle_lookup(attempt(2), named(root, b"dir"), None);
            retries.handle_lookup(attempt(3), named(root, b"dir"), Some(dir));
            retries.handle_lookup(attempt(4), named(parent, b"file"), Some(file));
            assert_eq!(retries.begin(attempt(5), Some(file)), !is_retry);
        }
    }
}
