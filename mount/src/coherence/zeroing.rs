//! Protects local writes from the kernel's zeroing of a file's last page. This module performs no IO.
//!
//! When a probe lowers the kernel's size, the kernel zeroes the rest of that page in place, without the lock that
//! excludes writers. A buffered write passes through the same page, so the zeros can replace its bytes before or after
//! the mount has received them. The rule is: **a write to that range is accepted only if it arrived intact, and
//! only while no zeroing is pending.**

use crate::coherence::page_invalidator::PAGE_LEN;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

/// The length of a cache line. A zeroing that runs during the copy of a write leaves whole lines of zeros at one end.
const LINE_LEN: usize = 64;

/// The zeroings and writes in progress.
#[derive(Debug, Default)]
pub struct Zeroings(Mutex<Entries>);

type Key = (InodeId, u64);
type Entries = BTreeMap<Key, (Range<u64>, State)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Write,
    Planned,
    /// A write came first, so the probe's size is outdated.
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
        self.begin(inode, size..size.next_multiple_of(PAGE_LEN), State::Planned)
    }

    /// Registers a write. Keep it until the file's attributes include the write.
    pub fn write(self: &Arc<Self>, inode: InodeId, range: Range<u64>) -> PageUse {
        self.begin(inode, range, State::Write)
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

    fn any_overlap(&self, test: impl Fn(Range<u64>, State) -> bool) -> bool {
        let (entries, inode) = (lock(&self.all.0), self.key.0);
        entries
            .range((inode, 0)..=(inode, u64::MAX))
            .map(|(_, (range, state))| (intersection(range, &self.range), *state))
            .any(|(common, state)| !common.is_empty() && test(common, state))
    }

    /// Whether the kernel is about to zero bytes of this write.
    pub fn must_wait(&self) -> bool {
        self.any_overlap(|_, state| state == State::Sent)
    }

    /// Whether the data of this write has zeros that may be the kernel's.
    pub fn may_be_damaged(&self, data: &[u8]) -> bool {
        let index = |offset: u64| (offset - self.range.start) as usize;
        self.any_overlap(|common, state| {
            let part = &data[index(common.start)..index(common.end)];
            let (head, tail) = (part.chunks(LINE_LEN).next(), part.rchunks(LINE_LEN).next());
            let is_zeros = |line: &[u8]| line.iter().all(|byte| *byte == 0);
            matches!(state, State::Sent | State::Done) && head.into_iter().chain(tail).any(is_zeros)
        })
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
    fn zeros_are_suspect_only_where_and_while_a_probe_may_have_written_them() {
        let all = Arc::<Zeroings>::default();
        let probe = all.plan(FILE, 12);
        assert!(probe.try_send());
        let write = all.write(FILE, 10..15);
        assert!(write.must_wait() && probe.finish() && !write.must_wait());
        assert!(write.may_be_damaged(b"ab\0\0\0") && !write.may_be_damaged(b"\0\0c\0\0"));
        drop(probe);
        assert!(!write.may_be_damaged(b"ab\0\0\0"));
    }
}
