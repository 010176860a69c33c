//! Protects local writes from the kernel's zeroing of a file's last page.
//!
//! When a probe lowers the kernel's size, the kernel zeroes the rest of that page in place, without the lock that
//! excludes writers. A buffered write passes through the same page, so the zeros can replace its bytes before or after
//! the mount has received them. So a probe holds that lock if it can. Otherwise the rule is: **a write to that range is
//! refused from the start of the zeroing until the lock has been free of writers once.**

use crate::coherence::in_flight::{InFlight, Ticket};
use crate::coherence::page_invalidator::{overlap, page_len};
use crate::coherence::sizes::RETRY_INTERVAL;
use quarry_common::ids::InodeId;
use std::ops::Range;

/// The limit on the pauses of [`Zeroings::delay_unlock`].
const UNLOCK_CHECKS_MAX: u32 = 25;

/// The zeroings and writes in progress.
pub type Zeroings = InFlight<PageUse>;

/// A zeroing, which ends when this is dropped.
pub type Zeroing = Ticket<PageUse>;

/// The bytes and the state of a zeroing or a write.
#[derive(Debug)]
pub struct PageUse(Range<u64>, State);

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

impl PageUse {
    fn advance(&mut self, from: State, to: State) -> Option<()> {
        (self.1 == from).then(|| self.1 = to)
    }

    fn meet(&mut self, other: &mut PageUse) {
        if overlap(&self.0, &other.0) && [self.1, other.1].contains(&State::Write) {
            self.advance(State::Planned, State::Cancelled);
            other.advance(State::Planned, State::Cancelled);
        }
    }
}

impl Zeroings {
    /// Registers a probe that may lower a file's size to `size`.
    pub fn plan(&self, inode: InodeId, size: u64) -> Zeroing {
        let rest = size..size.next_multiple_of(page_len());
        self.begin(inode, PageUse(rest, State::Planned), PageUse::meet)
    }

    /// Registers a write. Keep it until the file's attributes include the write.
    pub fn write(&self, inode: InodeId, range: Range<u64>) -> Ticket<PageUse> {
        self.begin(inode, PageUse(range, State::Write), PageUse::meet)
    }

    /// Whether the kernel may zero any of these bytes, or may have done so.
    pub fn threatens(&self, inode: InodeId, bytes: Range<u64>) -> bool {
        self.any(inode, |PageUse(range, state)| {
            matches!(state, State::Sent | State::Done) && overlap(range, &bytes)
        })
    }

    /// Whether an earlier probe is still waiting for the file's lock.
    pub fn awaits_lock(&self, inode: InodeId) -> bool {
        self.any(inode, |page| page.1 == State::Done)
    }

    /// Records that an unanswered request holds the file's lock, so that no earlier write is left.
    pub fn handle_locked(&self, inode: InodeId) {
        self.visit(inode, |page| page.advance(State::Done, State::Cancelled));
    }

    /// Keeps a request that holds the file's lock from letting a writer in during a zeroing, unless that is slow.
    pub async fn delay_unlock(&self, inode: InodeId) {
        for _ in 0..UNLOCK_CHECKS_MAX {
            if !self.any(inode, |page| page.1 == State::Sent) {
                return;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Waits until no write to a file would be refused.
    pub async fn settled(&self, inode: InodeId) {
        while self.threatens(inode, 0..u64::MAX) {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

impl Zeroing {
    /// Records that a probe is about to send its size. Returns false if it must not.
    pub fn try_send(&self) -> bool {
        self.update(|page| page.advance(State::Planned, State::Sent).is_some())
    }

    /// Records that a probe's lookup has returned. Returns whether it may have zeroed any bytes.
    pub fn finish(&self) -> bool {
        self.update(|page| page.advance(State::Sent, State::Done).is_some() && !page.0.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId(7);

    #[test]
    fn a_write_cancels_the_unsent_probes_that_would_zero_it() {
        let all = Zeroings::default();
        let (earlier, beyond) = (all.plan(FILE, 65), all.plan(FILE, 468));
        let write = all.write(FILE, 0..468);
        let (during, aligned) = (all.plan(FILE, 65), all.plan(FILE, 0));
        drop(write);
        let sent = [&earlier, &beyond, &during, &aligned].map(Zeroing::try_send);
        assert_eq!(sent, [false, true, false, true]);
    }

    #[test]
    fn a_write_is_refused_only_where_and_while_a_probe_may_zero_it() {
        let all = Zeroings::default();
        let probe = all.plan(FILE, 12);
        assert!(probe.try_send());
        let is_refused = |range| all.threatens(FILE, range);
        all.handle_locked(FILE);
        assert!(is_refused(10..15) && probe.finish() && is_refused(10..15));
        assert!(!is_refused(0..12));
        all.handle_locked(FILE);
        assert!(!is_refused(10..15));
    }
}
