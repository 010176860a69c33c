//! Holds a short read back until the kernel's size hides its padding.
//!
//! The kernel would lower the size by itself, but not if a write or an invalidation has overtaken the read
//! (`fuse_read_update_size` in fs/fuse/file.c).

use super::ranges::{Serial, overlap, page_len, pages_of};
use super::{Action, Step};
use crate::coherence::call::{CallId, Clock, Verdict};
use crate::coherence::deadlines;
use std::ops::Range;
use std::time::Instant;

/// The failed attempts to lower the size after which a read fails. An extending write is then waiting for its page.
const FAILURES_MAX: u32 = 25;

/// A read for the page cache.
#[derive(Debug)]
pub struct Read {
    pub call: CallId,
    pub pages: Range<u64>,
    arrival: Serial,
    arrived_at: Instant,
    /// The start of the current attempt.
    attempt: Serial,
    failures: u32,
    state: State,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Reading {
        since: Instant,
        size_bound: u64,
    },
    /// The data ends at `end`, and the kernel's size may be higher.
    Held {
        since: Instant,
        end: u64,
    },
    /// The next attempt has not begun.
    Retrying,
    Answered,
}

impl Read {
    /// Whether the pages stay locked, and without valid data, until the core decides.
    pub fn locks_pages(&self) -> bool {
        !matches!(self.state, State::Answered)
    }

    /// Whether the read waits for a probe.
    pub fn is_held(&self) -> bool {
        matches!(self.state, State::Held { .. })
    }

    /// Whether the pages may stay locked for long.
    pub fn is_stalled(&self, clock: &mut Clock) -> bool {
        self.is_held()
            || self.locks_pages() && clock.is_due(self.arrived_at + deadlines::SLOW_REQUEST)
    }

    /// Whether the read is old enough to keep a truncation from returning in time.
    pub fn is_slow(&self, now: Instant) -> bool {
        now >= self.arrived_at + deadlines::FILE_LOCK
    }

    /// Whether the data may be older than `serial`.
    pub fn has_begun_before(&self, serial: Serial) -> bool {
        self.attempt < serial && !matches!(self.state, State::Retrying)
    }

    /// Discards the current attempt, unless it should end soon.
    pub fn discard_if_slow(&mut self, clock: &mut Clock) -> Option<Action> {
        match self.state {
            State::Reading { since, .. } => clock
                .is_due(since + deadlines::SLOW_REQUEST)
                .then(|| self.give_up()),
            _ => Some(self.answer(Verdict::Retry)),
        }
    }

    fn is_readahead(&self) -> bool {
        self.pages.end - self.pages.start > page_len()
    }

    /// Ends an attempt in vain. Readahead fails, which unlocks its pages. The kernel then reads the one that it needs.
    fn give_up(&mut self) -> Action {
        self.answer(if self.is_readahead() || self.failures >= FAILURES_MAX {
            Verdict::Refuse
        } else {
            Verdict::Retry
        })
    }

    fn answer(&mut self, verdict: Verdict) -> Action {
        self.state = if verdict == Verdict::Retry { State::Retrying } else { State::Answered };
        Action::Answer(self.call, verdict)
    }
}

impl Step<'_> {
    pub(super) fn begin_read(&mut self, call: CallId, range: Range<u64>) {
        let attempt = self.next_serial();
        let state = State::Reading {
            since: self.clock.now,
            size_bound: self.file.size_bound,
        };
        if let Some(read) = self.work.reads.iter_mut().find(|read| read.call == call) {
            read.attempt = attempt;
            read.state = state;
            return;
        }
        self.expire_direct_reply();
        let pages = pages_of(&range);
        self.file.was_read = true;
        self.file.padding.remove(&pages, attempt);
        self.work.reads.push(Read {
            call,
            pages,
            arrival: attempt,
            arrived_at: self.clock.now,
            attempt,
            failures: 0,
            state,
        });
    }

    pub(super) fn finish_read(&mut self, call: CallId, end: u64) {
        let Some(index) = self.work.reads.iter().position(|read| read.call == call) else {
            return;
        };
        let read = &mut self.work.reads[index];
        let State::Reading { size_bound, .. } = read.state else {
            return;
        };
        if end < read.pages.end && (size_bound..self.file.size_bound).contains(&end) {
            // The file has grown during the attempt.
            return self.actions.push(read.answer(Verdict::Retry));
        }
        let since = self.clock.now;
        read.state = State::Held { since, end };
        self.release_if_safe(index, end);
    }

    /// Whether a read keeps a page of this range locked.
    pub(super) fn is_reading(&self, range: &Range<u64>) -> bool {
        let mut reads = self.work.reads.iter();
        reads.any(|read| read.locks_pages() && overlap(&read.pages, range))
    }

    pub(super) fn advance_reads(&mut self) -> bool {
        let actions = self.actions.len();
        for index in 0..self.work.reads.len() {
            if let State::Held { since, end } = self.work.reads[index].state
                && !self.release_if_safe(index, end)
                && self.clock.is_due(since + deadlines::SLOW_REQUEST)
            {
                self.count_failure(index, end);
            }
        }
        let reads = &self.work.reads;
        let is_over =
            |(_, serial): &mut (CallId, Serial)| reads.iter().all(|read| read.arrival > *serial);
        for (call, _) in self.work.after_reads.extract_if(.., is_over) {
            self.actions.push(Action::Answer(call, Verdict::Proceed));
        }
        self.actions.len() > actions
    }

    /// Decides on the held reads after a probe's round, which found that the file has `size` bytes.
    pub(super) fn review_held_reads(&mut self, size: u64, is_contended: bool) {
        for index in 0..self.work.reads.len() {
            if let State::Held { end, .. } = self.work.reads[index].state
                && !self.release_if_safe(index, end)
            {
                // A full read is held by a lookup that is about to zero its page, and may itself be waiting for that page.
                if end < size.min(self.work.reads[index].pages.end) {
                    self.actions
                        .push(self.work.reads[index].answer(Verdict::Retry));
                } else if is_contended {
                    self.count_failure(index, end);
                }
            }
        }
    }

    /// Releases the last page that delays a [direct write's reply](super::direct_reply), if the kernel's size hides its
    /// padding until then. The kernel drops that page before it raises the size. Readahead gives way by itself.
    pub(super) fn release_delaying_read(&mut self, size_bound: u64) {
        let reads = &self.work.reads;
        let last = self.delaying_reads();
        if let Some(index) = last.max_by_key(|index| reads[*index].pages.end)
            && let State::Held { end, .. } = reads[index].state
            && !reads[index].is_readahead()
        {
            self.release_if_hidden(index, end, size_bound);
        }
    }

    /// Leaves it to the held reads themselves to lower the kernel's size.
    pub(super) fn release_held_reads(&mut self) {
        for index in 0..self.work.reads.len() {
            if let State::Held { end, .. } = self.work.reads[index].state {
                self.release(index, end);
            }
        }
    }

    fn count_failure(&mut self, index: usize, end: u64) {
        // A request that has reached the mount needs no page, so it ends by itself.
        let may_be_deadlock = self.work.truncation.is_none() && self.unanswered_write_end() <= end;
        let read = &mut self.work.reads[index];
        read.failures += u32::from(may_be_deadlock);
        self.actions.push(read.give_up());
    }

    fn release_if_safe(&mut self, index: usize, end: u64) -> bool {
        self.release_if_hidden(index, end, self.file.size_bound)
    }

    /// Releases a read unless a size of up to `size_bound` would show zeros in its pages.
    fn release_if_hidden(&mut self, index: usize, end: u64, size_bound: u64) -> bool {
        let pages = &self.work.reads[index].pages;
        let zeroings = self
            .pending_zeroings()
            .filter(|zeros| overlap(zeros, pages));
        let zeros_from = zeroings.map(|zeros| zeros.start).fold(end, u64::min);
        let is_safe = zeros_from >= pages.end || size_bound <= zeros_from;
        if is_safe {
            self.release(index, end);
        }
        is_safe
    }

    fn release(&mut self, index: usize, end: u64) {
        let read = &mut self.work.reads[index];
        self.file.padding.add(end..read.pages.end, read.attempt);
        if self.file.has_dropped {
            self.file.refilled.add(read.pages.clone(), read.attempt);
        }
        if let Some(probe) = &mut self.work.probe {
            probe.handle_pages_filled(read.pages.start..end);
        }
        self.actions.push(read.answer(Verdict::Proceed));
    }
}
