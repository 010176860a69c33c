//! Protects local writes from the kernel's zeroing of a file's last page.
//!
//! When a probe lowers the kernel's size, the kernel zeroes the rest of that page in place, without the lock that
//! excludes writers. A buffered write passes through the same page, so the zeros can replace its bytes before or after
//! the mount has received them. So a probe holds that lock if it can. Otherwise the rule is: **a write to that range is
//! refused from the start of the zeroing until the lock has been free of writers once.**

use crate::coherence::page_invalidator::page_len;
use crate::coherence::sizes::RETRY_INTERVAL;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

/// The limit on the pauses of [`Zeroings::delay_unlock`].
const UNLOCK_CHECKS_MAX: u32 = 25;

/// The zeroings and writes in progress.
#[derive(Debug, Default)]
pub struct Zeroings(Mutex<Entries>);

type Key = (InodeId, u64);
type Entries = BTreeMap<Key, (Range<u64>, State)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Write,
    Planned,
    /// A write came first, so the probe's size is outdated. Or all damaged writes have arrived.
    Cancelled,
    Sent,
    /// The page was zeroed, but a write from before may still arrive.
    Done,
}

/// A zeroing or a write, which ends when this is dropped.
#[derive(Debug)]
pub struct PageUse {
    all: Arc<Zeroings>,
    key: Key,
    range: Range<u64>,
}

fn intersection(a: &Range<u64>, b: &Range<u64>) -> Range<u64> {
    a.start.max(b.start)..a.end.min(b.end)
}

impl Zeroings {
    /// Registers a probe that may lower a file's size to `size`.
    pub fn plan(self: &Arc<Self>, inode: InodeId, size: u64) -> PageUse {
        self.begin(
            inode,
            size..size.next_multiple_of(page_len()),
            State::Planned,
        )
    }

    /// Registers a write. Keep it until the file's attributes include the write.
    pub fn write(self: &Arc<Self>, inode: InodeId, range: Range<u64>) -> PageUse {
        self.begin(inode, range, State::Write)
    }

    fn threatens(&self, inode: InodeId, bytes: &Range<u64>) -> bool {
        lock(&self.0)
            .range((inode, 0)..=(inode, u64::MAX))
            .any(|(_, (range, state))| {
                matches!(state, State::Sent | State::Done) && !intersection(range, bytes).is_empty()
            })
    }

    /// Whether an earlier probe is still waiting for the file's lock.
    pub fn awaits_lock(&self, inode: InodeId) -> bool {
        self.any_is(inode, State::Done)
    }

    fn any_is(&self, inode: InodeId, wanted: State) -> bool {
        lock(&self.0)
            .range((inode, 0)..=(inode, u64::MAX))
            .any(|(_, (_, state))| *state == wanted)
    }

    /// Records that an unanswered request holds the file's lock, so that no earlier write is left.
    pub fn handle_locked(&self, inode: InodeId) {
        for (_, (_, state)) in lock(&self.0).range_mut((inode, 0)..=(inode, u64::MAX)) {
            if *state == State::Done {
                *state = State::Cancelled;
            }
        }
    }

    /// Keeps a request that holds the file's lock from letting a writer in during a zeroing, unless that is slow.
    pub async fn delay_unlock(&self, inode: InodeId) {
        for _ in 0..UNLOCK_CHECKS_MAX {
            if !self.any_is(inode, State::Sent) {
                return;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Waits until no write to a file would be refused.
    pub async fn settled(&self, inode: InodeId) {
        while self.threatens(inode, &(0..u64::MAX)) {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    fn begin(self: &Arc<Self>, inode: InodeId, range: Range<u64>, mut state: State) -> PageUse {
        let (mut entries, mut key) = (lock(&self.0), (inode, 0));
        for ((_, number), (bytes, other)) in entries.range_mut((inode, 0)..=(inode, u64::MAX)) {
            key.1 = number + 1;
            match (state, *other) {
                _ if intersection(&range, bytes).is_empty() => {}
                (State::Write, State::Planned) => *other = State::Cancelled,
                (State::Planned, State::Write) => state = State::Cancelled,
                _ => {}
            }
        }
        entries.insert(key, (range.clone(), state));
        let all = self.clone();
        PageUse { all, key, range }
    }
}

impl PageUse {
    fn advance(&self, from: State, to: State) -> bool {
        let mut entries = lock(&self.all.0);
        let entry = entries.get_mut(&self.key).filter(|entry| entry.1 == from);
        entry.map(|entry| entry.1 = to).is_some()
    }

    /// Records that a probe is about to send its size. Returns false if it must not.
    pub fn try_send(&self) -> bool {
        self.advance(State::Planned, State::Sent)
    }

    /// Records that a probe's lookup has returned. Returns whether it may have zeroed any bytes.
    pub fn finish(&self) -> bool {
        self.advance(State::Sent, State::Done) && !self.range.is_empty()
    }

    /// Whether the kernel may zero bytes of this write, or may have done so.
    pub fn may_be_damaged(&self) -> bool {
        self.all.threatens(self.key.0, &self.range)
    }
}

impl Drop for PageUse {
    fn drop(&mut self) {
        lock(&self.all.0).remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId(7);

    #[test]
    fn a_write_cancels_the_unsent_probes_that_would_zero_it() {
        let all = Arc::<Zeroings>::default();
        let (earlier, beyond) = (all.plan(FILE, 65), all.plan(FILE, 468));
        let write = all.write(FILE, 0..468);
        let (during, aligned) = (all.plan(FILE, 65), all.plan(FILE, 0));
        drop(write);
        let sent = [&earlier, &beyond, &during, &aligned].map(PageUse::try_send);
        assert_eq!(sent, [false, true, false, true]);
    }

    #[test]
    fn a_write_is_refused_only_where_and_while_a_probe_may_zero_it() {
        let all = Arc::<Zeroings>::default();
        let probe = all.plan(FILE, 12);
        assert!(probe.try_send());
        let write = all.write(FILE, 10..15);
        all.handle_locked(FILE);
        assert!(write.may_be_damaged() && probe.finish() && write.may_be_damaged());
        assert!(!all.write(FILE, 0..12).may_be_damaged());
        all.handle_locked(FILE);
        assert!(!write.may_be_damaged());
    }
}
