//! Queues of lock waiters, in order of arrival. This is soft state of the leader: waiters repeat their requests every
//! second, so a new leader soon knows them all.

use quarry_common::Result;
use quarry_common::ids::{InodeId, SessionId};
use quarry_common::limits::LOCK_WAIT;
use quarry_common::locks::{END, LockKind};
use quarry_common::wire::meta::Lock;
use quarry_metaserver_state::format::held_lock::{HeldBy, Holder};
use quarry_metaserver_state::sessions::locks::blocker;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// A waiter that has not repeated its request for this long has left the queue.
const GONE_AFTER: Duration = LOCK_WAIT.saturating_mul(3);

/// How long later requests yield to earlier ones, so that a stream of readers cannot starve a writer. The time is
/// bounded because the later client may hold something that the earlier one needs, unknown to the leader.
const FIFO_FOR: Duration = Duration::from_secs(5);

/// The limit on waiters across all queues, which take a few megabytes.
const WAITERS_MAX: usize = 65_536;

/// A session's request for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockRequest {
    /// The client.
    pub session: SessionId,
    /// The file.
    pub inode: InodeId,
    /// The lock.
    pub lock: Lock,
}

impl LockRequest {
    fn holder(&self) -> Holder {
        (self.session, self.lock.owner)
    }

    /// Whether it is for the whole file, through flock(2) or as a range.
    pub(crate) fn covers_file(&self) -> bool {
        (self.lock.start, self.lock.end) == (0, END)
    }

    pub(crate) fn line(&self) -> LockQueueId {
        (self.inode, self.lock.kind)
    }
}

/// Identifies the queue for one kind of lock on one file.
pub type LockQueueId = (InodeId, LockKind);

#[derive(Debug)]
struct Waiter {
    request: LockRequest,
    since: Instant,
    asked_at: Instant,
    called: Arc<Notify>,
}

impl Waiter {
    fn is_there(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.asked_at) <= GONE_AFTER
    }
}

/// The queues of waiting lock requests.
#[derive(Debug, Default)]
pub struct LockQueues {
    lines: HashMap<LockQueueId, Vec<Waiter>>,
    count: usize,
}

impl LockQueues {
    /// Queues a request, or refreshes it if it is already queued. Returns the notifier that fires when its turn may
    /// have come, or `None` if there are too many waiters.
    pub fn handle_asked(&mut self, request: LockRequest, now: Instant) -> Option<Arc<Notify>> {
        let line = self.lines.entry(request.line()).or_default();
        let before = line.len();
        line.retain(|waiter| waiter.is_there(now));
        self.count -= before - line.len();
        if let Some(waiter) = line.iter_mut().find(|waiter| waiter.request == request) {
            waiter.asked_at = now;
            return Some(waiter.called.clone());
        }
        if self.count >= WAITERS_MAX {
            return None;
        }
        let called = Arc::new(Notify::new());
        line.push(Waiter {
            request,
            since: now,
            asked_at: now,
            called: called.clone(),
        });
        self.count += 1;
        Some(called)
    }

    /// Removes a request that was granted or cancelled.
    pub fn handle_left(&mut self, request: &LockRequest) {
        self.remove(request.line(), |waiter| waiter.request == *request);
    }

    /// Removes all requests of a session that has ended.
    pub fn handle_ended(&mut self, session: SessionId) {
        for line in self.lines() {
            self.remove(line, |waiter| waiter.request.session == session);
        }
    }

    fn remove(&mut self, of: LockQueueId, is_it: impl Fn(&Waiter) -> bool) {
        if let Some(line) = self.lines.get_mut(&of) {
            let before = line.len();
            line.retain(|waiter| !is_it(waiter));
            self.count -= before - line.len();
            if line.is_empty() {
                self.lines.remove(&of);
            }
            debug_assert!(
                self.count == 0 || !self.lines.is_empty(),
                "only queued waiters count against the limit"
            );
        }
    }

    /// Removes the waiters that have stopped repeating their requests.
    pub fn forget_gone(&mut self, now: Instant) {
        for line in self.lines() {
            self.remove(line, |waiter| !waiter.is_there(now));
        }
    }

    /// The ids of all queues.
    pub fn lines(&self) -> Vec<LockQueueId> {
        self.lines.keys().copied().collect()
    }

    /// Whether this queue exists.
    pub fn has_line(&self, line: LockQueueId) -> bool {
        self.lines.contains_key(&line)
    }

    /// Whether a request, queued or not, may take its lock now. `held` are the file's current locks.
    pub fn may_have(&self, request: &LockRequest, held: &[HeldBy], now: Instant) -> bool {
        if blocker(held, request.holder(), &request.lock.held()).is_some() {
            return false;
        }
        let line = self
            .lines
            .get(&request.line())
            .map_or(&[][..], Vec::as_slice);
        let own = line.iter().position(|waiter| waiter.request == *request);
        let since = own.map_or(now, |at| line[at].since);
        // An owner that already holds a lock on the file skips the queue, because earlier waiters may be waiting for
        // it.
        let must_yield = now.saturating_duration_since(since) < FIFO_FOR
            && held.iter().all(|lock| lock.holder != request.holder());
        let excludes = |waiter: &Waiter| {
            waiter.request.holder() != request.holder()
                && waiter.is_there(now)
                && waiter.request.lock.held().excludes(&request.lock.held())
        };
        !(must_yield && line[..own.unwrap_or(line.len())].iter().any(excludes))
    }

    /// Whether the request's session has one of the locks in `held`, or an earlier waiter. A client sends one lock
    /// operation per file at a time, so holding this request would delay theirs.
    pub(crate) fn is_behind_own_session(&self, request: &LockRequest, held: &[HeldBy]) -> bool {
        let waiters = self.lines.get(&request.line()).into_iter().flatten();
        let mut earlier = waiters.take_while(|waiter| waiter.request != *request);
        held.iter().any(|lock| lock.holder.0 == request.session)
            || earlier.any(|waiter| waiter.request.session == request.session)
    }

    /// Wakes the waiters that may take their locks while only `held` are held.
    pub fn call(&self, line: LockQueueId, held: &[HeldBy], now: Instant) {
        let waiters = self.lines.get(&line).into_iter().flatten();
        for waiter in waiters.filter(|waiter| self.may_have(&waiter.request, held, now)) {
            waiter.called.notify_waiters();
        }
    }

    /// Whether a range lock request closes a wait cycle: a holder that blocks it waits for the requester, directly or
    /// transitively, on any file. `held` reads a file's locks. As on a local file system, flock(2) has no deadlock
    /// detection.
    ///
    /// # Errors
    /// Those of `held`.
    pub fn is_deadlock(
        &self,
        request: &LockRequest,
        now: Instant,
        held: impl Fn(LockQueueId) -> Result<Vec<HeldBy>>,
    ) -> Result<bool> {
        if request.lock.kind == LockKind::Whole {
            return Ok(false);
        }
        let mut next = vec![*request];
        let mut seen = HashSet::new();
        while let Some(one) = next.pop() {
            let wanted = one.lock.held();
            for lock in held(one.line())? {
                if lock.holder == one.holder() || !lock.held.excludes(&wanted) {
                    continue;
                }
                if lock.holder == request.holder() {
                    return Ok(true);
                }
                if seen.insert(lock.holder) {
                    let others = self.lines.values().flatten();
                    let its = others.filter(|waiter| {
                        waiter.request.holder() == lock.holder
                            && waiter.request.lock.kind == LockKind::Ranges
                            && waiter.is_there(now)
                    });
                    next.extend(its.map(|waiter| waiter.request));
                }
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::LockOwner;
    use quarry_common::locks::LockMode::{self, Exclusive, Shared};

    const FILE: InodeId = InodeId(7);

    /// A lock request in a session that is unique to `owner`.
    fn request(owner: u64, inode: InodeId, mode: LockMode) -> LockRequest {
        let lock = Lock {
            kind: LockKind::Ranges,
            owner: LockOwner(owner),
            start: 0,
            end: 10,
            mode,
            pid: 1,
        };
        LockRequest {
            session: SessionId(owner),
            inode,
            lock,
        }
    }

    fn has(request: &LockRequest) -> HeldBy {
        HeldBy {
            kind: request.lock.kind,
            holder: request.holder(),
            held: request.lock.held(),
        }
    }

    #[test]
    fn a_writer_waits_for_earlier_readers_but_not_for_later_ones() {
        let (mut waiting, now) = (LockQueues::default(), Instant::now());
        let (reader, writer) = (request(1, FILE, Shared), request(2, FILE, Exclusive));
        let later = request(3, FILE, Shared);
        let held = [has(&reader)];
        waiting.handle_asked(writer, now).unwrap();
        assert!(!waiting.may_have(&writer, &held, now));
        assert!(
            !waiting.may_have(&later, &held, now),
            "the writer was first"
        );
        waiting.handle_asked(later, now).unwrap();
        assert!(waiting.may_have(&writer, &[], now));
        assert!(!waiting.may_have(&later, &[], now));
        // An owner that already holds a lock on the file skips the queue.
        assert!(waiting.may_have(&reader, &held, now));
        // A request does not yield to a waiter that has left, and yields to others only for a limited time.
        let soon = now + GONE_AFTER + Duration::from_millis(1);
        assert!(waiting.may_have(&later, &held, soon));
        for second in 1..=5 {
            let at = now + Duration::from_secs(second);
            waiting.handle_asked(writer, at).unwrap();
            waiting.handle_asked(later, at).unwrap();
            assert_eq!(waiting.may_have(&later, &held, at), second == 5);
        }
        waiting.handle_left(&writer);
        assert!(waiting.may_have(&later, &held, now));
        waiting.handle_ended(later.session);
        assert!(waiting.lines.is_empty() && waiting.count == 0);
    }

    #[test]
    fn only_waiters_that_can_take_their_locks_are_woken() {
        let (mut waiting, now) = (LockQueues::default(), Instant::now());
        let wishes = [
            request(1, FILE, Shared),
            request(2, FILE, Shared),
            request(3, FILE, Exclusive),
            request(4, FILE, Shared),
        ];
        let calls = wishes.map(|request| waiting.handle_asked(request, now).unwrap());
        let mut called: Vec<_> = calls.iter().map(|call| Box::pin(call.notified())).collect();
        called.iter_mut().for_each(|call| {
            call.as_mut().enable();
        });
        waiting.call((FILE, LockKind::Ranges), &[], now);
        let called = called.iter_mut().map(|call| call.as_mut().enable());
        assert_eq!(called.collect::<Vec<_>>(), [true, true, false, false]);
    }

    #[test]
    fn deadlocks_across_files_are_detected_without_false_positives() {
        let (mut waiting, now) = (LockQueues::default(), Instant::now());
        // Each has a file of its own and waits for the next one's.
        let file = |number: u64| InodeId(100 + number);
        let held = |(inode, _): LockQueueId| {
            let owner = inode.0 - 100;
            Ok(vec![has(&request(owner, inode, Exclusive))])
        };
        let is_deadlock = |waiting: &LockQueues, request: &LockRequest| {
            waiting.is_deadlock(request, now, held).unwrap()
        };
        for last in 2..6 {
            for owner in 1..last {
                let next = request(owner, file(owner + 1), Shared);
                assert!(!is_deadlock(&waiting, &next), "{owner} of {last}");
                waiting.handle_asked(next, now).unwrap();
            }
            let closes = request(last, file(1), Exclusive);
            assert!(is_deadlock(&waiting, &closes), "{last}");
            assert!(!is_deadlock(
                &waiting,
                &request(last + 1, file(1), Exclusive)
            ));
            let gone = now + GONE_AFTER * 2;
            assert!(!waiting.is_deadlock(&closes, gone, held).unwrap());
            waiting.forget_gone(gone);
            assert_eq!(waiting.count, 0);
        }
    }

    #[test]
    fn only_the_first_request_of_a_session_without_locks_can_be_held() {
        let (mut waiting, now) = (LockQueues::default(), Instant::now());
        let [holder, first, mut second] = [1, 2, 3].map(|owner| request(owner, FILE, Exclusive));
        second.session = first.session;
        let held = [has(&holder)];
        assert!(waiting.is_behind_own_session(&second, &[has(&first)]));
        assert!(!waiting.is_behind_own_session(&second, &held));
        waiting.handle_asked(first, now).unwrap();
        waiting.handle_asked(second, now).unwrap();
        assert!(!waiting.is_behind_own_session(&first, &held));
        assert!(waiting.is_behind_own_session(&second, &held));
    }

    #[test]
    fn two_readers_that_both_upgrade_are_a_deadlock() {
        let (mut waiting, now) = (LockQueues::default(), Instant::now());
        let [one, other] = [1, 2].map(|owner| request(owner, FILE, Exclusive));
        let both = |_: LockQueueId| {
            Ok(vec![
                has(&request(1, FILE, Shared)),
                has(&request(2, FILE, Shared)),
            ])
        };
        assert!(!waiting.is_deadlock(&one, now, both).unwrap());
        waiting.handle_asked(one, now).unwrap();
        assert!(waiting.is_deadlock(&other, now, both).unwrap());
        let whole = |mut request: LockRequest| {
            request.lock.kind = LockKind::Whole;
            request
        };
        waiting.handle_asked(whole(one), now).unwrap();
        assert!(!waiting.is_deadlock(&whole(other), now, both).unwrap());
    }
}
