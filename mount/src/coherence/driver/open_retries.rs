//! Recognizes the kernel's retry of a call that got `ESTALE`.
//!
//! The kernel looks the whole path up again and retries, but only once. A second `ESTALE` would reach the program, so
//! the refusals outlive the mount's process.

use crate::fuse::errno::FsResult;
use crate::restart::entry::Entry;
use crate::restart::store::{Record, Store};
use fuser::{Request, RequestId};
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
}

impl Refusal {
    /// The thread's next request, once it has arrived.
    fn retry(&self) -> Option<RequestId> {
        let id = self.record.counter().load(Ordering::Relaxed);
        (id != 0).then_some(RequestId(id))
    }
}

/// The latest refusal of each thread, until its retry is answered.
#[derive(Debug)]
pub struct OpenRetries {
    store: Arc<Store>,
    refusals: Mutex<VecDeque<Refusal>>,
}

impl OpenRetries {
    /// Creates an empty list.
    pub fn new(store: Arc<Store>) -> OpenRetries {
        let refusals = Mutex::default();
        OpenRetries { store, refusals }
    }

    /// Starts an attempt, and returns whether the kernel would retry it. A request that is repeated after a restart gets
    /// the same answer.
    pub fn begin(&self, attempt: Attempt) -> bool {
        let mut refusals = lock(&self.refusals);
        let is_own = |refusal: &Refusal| refusal.attempt.thread == attempt.thread;
        if let Some(refusal) = refusals.iter().find(|refusal| is_own(refusal))
            && refusal.attempt != attempt
        {
            if refusal.retry().is_none_or(|retry| retry == attempt.request) {
                let counter = refusal.record.counter();
                counter.store(attempt.request.0, Ordering::Relaxed);
                return false;
            }
            refusals.retain(|refusal| !is_own(refusal));
        }
        attempt.thread != 0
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
        refusals.push_front(Refusal { attempt, record });
    }

    /// Removes the refusals whose retries were answered.
    pub fn sweep(&self, is_pending: impl Fn(RequestId) -> bool) {
        lock(&self.refusals).retain(|refusal| refusal.retry().is_none_or(&is_pending));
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
                    let may_retry = retries.begin(attempt);
                    let result = if may_retry { Err(Errno::ESTALE.into()) } else { Ok(()) };
                    retries.end(attempt, result).is_err()
                };
                if restarts.next().unwrap() {
                    retries = restart(&retries);
                }
                if restarts.next().unwrap() {
                    retries.begin(attempt);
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
}
