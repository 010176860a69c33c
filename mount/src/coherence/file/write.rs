//! Keeps the page cache from damaging, hiding or undoing a write.
//!
//! - A probe without the file's lock can zero a buffered write in its page, before the mount receives it. Such a write is
//!   refused.
//! - A buffered write's pages can be dropped, and read again before the write is stored. They are dropped once more.
//! - A direct write leaves old pages behind, which are dropped before its reply. Before Linux 6.6 they can be dirty, and
//!   later kernels cannot keep a mapping from dirtying them again. Their write-back omits the bytes of the write.
//! - From Linux 6.17 on, a write-back zeroes its page past the kernel's size (`iomap_writeback_handle_eof` in
//!   fs/iomap/buffered-io.c). That may hit a direct write's bytes just before the kernel raises its size, and the next
//!   write-back would store the zeros. So the size is raised before the reply, and pages read until then are dropped.

use super::ranges::{Serial, intersection, overlap, page_len, pages_of, rest_of_page, subtract};
use super::{Action, Step, WritePath, WriteRequest};
use crate::coherence::call::{CallId, Verdict};
use crate::coherence::deadlines;
use std::ops::Range;
use std::time::Instant;

/// A write request.
#[derive(Debug)]
pub struct Write {
    call: CallId,
    path: WritePath,
    range: Range<u64>,
    is_append: bool,
    /// Whether the kernel's size must still be raised before the reply.
    needs_growth: bool,
    /// When it entered its state.
    since: Instant,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The write waits for a probe's lookup, or for another write. `may_be_zeroed` refers to its data.
    Arrived {
        may_be_zeroed: bool,
    },
    Storing,
    /// The write waits for this invalidation.
    Invalidating(Serial),
    /// The write waits for this growth, which locks the page at this offset.
    Growing(Serial, u64),
    Answered,
    Refused,
}

impl Write {
    /// The page that the kernel may keep locked until the reply, and the time from which no invalidation waits for it.
    pub fn last_page(&self) -> Option<(Range<u64>, Instant)> {
        let page = pages_of(&(self.range.end.checked_sub(1)?..self.range.end));
        let is_filled = self.range.start <= page.start && self.range.end.is_multiple_of(page_len());
        let slow_at = match self.state {
            State::Invalidating(_) => self.since,
            _ => self.since + deadlines::SLOW_REQUEST,
        };
        (self.path == WritePath::Buffered && !is_filled).then_some((page, slow_at))
    }

    /// Whether one of two writes is direct, and the other writes back a page that may lack its bytes.
    fn conflicts_with(&self, other: &Write) -> bool {
        let paths = [self.path, other.path];
        paths.contains(&WritePath::Direct)
            && paths.contains(&WritePath::Mapped)
            && overlap(&self.range, &other.range)
    }
}

impl Step<'_> {
    pub(super) fn begin_write(&mut self, call: CallId, request: WriteRequest<'_>) {
        let range = request.offset..request.offset + request.data.len() as u64;
        let mut may_be_zeroed = false;
        if request.path == WritePath::Buffered {
            self.file.was_written = true;
            self.handle_lock_held();
            let index = |offset| (offset - range.start) as usize;
            let zeroings = self.pending_zeroings().chain(self.finished_zeroings());
            may_be_zeroed = zeroings
                .filter_map(|zeros| intersection(&zeros, &range))
                .any(|part| request.data[index(part.start)..index(part.end)].contains(&0));
        }
        self.file.direct_writes += u32::from(request.path == WritePath::Direct);
        let needs_growth = request.path == WritePath::Direct
            && request.may_be_mapped
            && self.may_extend_last_page(&range, request.is_append);
        self.work.writes.push(Write {
            call,
            path: request.path,
            range,
            is_append: request.is_append,
            needs_growth,
            since: self.clock.now,
            state: State::Arrived { may_be_zeroed },
        });
    }

    /// Whether the kernel's size may lie inside a page of this write, and before the write's end.
    fn may_extend_last_page(&self, range: &Range<u64>, is_append: bool) -> bool {
        let reply = self.file.unconfirmed.as_ref();
        let bound = reply.map_or(u64::MAX, |reply| reply.later_bound);
        let size = if is_append { range.start } else { self.file.size_bound.min(bound) };
        // An earlier part of the same call may raise the size to the start of this one.
        size < range.end
            && [size, range.start]
                .iter()
                .any(|size| overlap(&rest_of_page(*size), range))
    }

    pub(super) fn handle_stored(&mut self, call: CallId) {
        let Some(index) = self.work.writes.iter().position(|write| write.call == call) else {
            return;
        };
        let write = &self.work.writes[index];
        let range = write.range.clone();
        let mut stale = Vec::new();
        match write.path {
            WritePath::Mapped => {
                return self.answer_write(index, State::Answered, Verdict::Proceed);
            }
            WritePath::Direct => {
                stale.extend(self.file.padding.within(0..range.start));
                stale.extend(self.file.may_have_pages().then(|| range.clone()));
                self.file.has_dropped |= write.needs_growth;
            }
            WritePath::Buffered => {
                stale.extend(self.file.refilled.within(range.clone()));
                let reads = self.work.reads.iter().filter(|read| read.locks_pages());
                stale.extend(reads.filter_map(|read| intersection(&read.pages, &range)));
            }
        }
        // The cluster decides the offset of an append. An asynchronous write that a truncation has overtaken extends the
        // file, but not the kernel's size.
        if write.is_append || write.path == WritePath::Direct && self.file.has_shrunk {
            self.mark_stale();
        }
        self.raise_size_bound(range.end);
        let invalidation = self.invalidate(stale, None);
        self.set_write_state(index, State::Invalidating(invalidation));
    }

    fn set_write_state(&mut self, index: usize, state: State) {
        let write = &mut self.work.writes[index];
        write.state = state;
        write.since = self.clock.now;
    }

    pub(super) fn end_write(&mut self, call: CallId) {
        let Some(write) = self
            .work
            .writes
            .extract_if(.., |write| write.call == call)
            .next()
        else {
            return;
        };
        self.file.direct_writes -= u32::from(write.path == WritePath::Direct);
        if write.path == WritePath::Direct && write.state == State::Answered {
            self.handle_direct_reply(write.range.clone());
        }
        // The kernel raises its size from now on. After a failure, it does so for the earlier parts of the same call.
        match (write.path, write.state) {
            (WritePath::Mapped, _) => {}
            (_, State::Answered) => self.raise_size_bound(write.range.end),
            _ => self.raise_size_bound(write.range.start),
        }
    }

    /// The highest size that the reply to a write in flight can give the file.
    pub(super) fn unanswered_write_end(&self) -> u64 {
        let is_admitted = |write: &&Write| !matches!(write.state, State::Arrived { .. });
        let writes = self.work.writes.iter().filter(is_admitted);
        let raising = writes.filter(|write| write.path != WritePath::Mapped);
        raising.map(|write| write.range.end).max().unwrap_or(0)
    }

    pub(super) fn advance_writes(&mut self) -> bool {
        let mut has_advanced = false;
        for index in 0..self.work.writes.len() {
            let state = self.work.writes[index].state;
            match state {
                State::Arrived { may_be_zeroed } => self.admit(index, may_be_zeroed),
                State::Invalidating(serial) => self.reply_if_invalidated(index, serial),
                State::Growing(serial, locked) => self.invalidate_if_grown(index, serial, locked),
                State::Storing | State::Answered | State::Refused => {}
            }
            has_advanced |= self.work.writes[index].state != state;
        }
        has_advanced
    }

    fn admit(&mut self, index: usize, mut may_be_zeroed: bool) {
        let write = &self.work.writes[index];
        let mut kept = vec![write.range.clone()];
        for other in self
            .work
            .writes
            .iter()
            .filter(|other| other.conflicts_with(write))
        {
            match other.state {
                // An append may itself be waiting for this page.
                State::Storing if !other.is_append => return,
                State::Storing | State::Invalidating(_) | State::Growing(..) => {
                    subtract(&mut kept, &other.range);
                }
                _ => {}
            }
        }
        if write.path == WritePath::Mapped {
            return self.answer_write(index, State::Storing, Verdict::ProceedWith(kept));
        }
        // The reply would raise the size over the zeros. But the lookup may be waiting for a buffered write's last page.
        // Otherwise it waits for a held read, which takes a few rounds to release.
        let is_buffered = write.path == WritePath::Buffered;
        let wait_max = if is_buffered { deadlines::FILE_LOCK } else { deadlines::ACKNOWLEDGEMENT };
        let is_exposed = |zeros: &Range<u64>| zeros.start < write.range.end;
        let first = self
            .pending_zeroings()
            .filter(is_exposed)
            .min_by_key(|zeros| zeros.start);
        // After the write, no size could hide the zeros from a read of that page, so the read would fail.
        if let Some(zeros) = first
            && (!is_buffered && self.is_reading(&zeros)
                || !self.clock.is_due(write.since + wait_max))
        {
            return;
        }
        if is_buffered {
            may_be_zeroed |= self
                .pending_zeroings()
                .any(|zeros| overlap(&zeros, &write.range));
            // This write holds the file's lock, so it is the last that they can have damaged.
            self.forget_finished_zeroings();
        }
        if may_be_zeroed {
            self.answer_write(index, State::Refused, Verdict::Refuse);
        } else {
            if let Some(probe) = &mut self.work.probe {
                probe.handle_write_admitted();
            }
            self.answer_write(index, State::Storing, Verdict::Proceed);
        }
    }

    fn reply_if_invalidated(&mut self, index: usize, invalidation: Serial) {
        let write = &self.work.writes[index];
        let is_buffered = write.path == WritePath::Buffered;
        // Before Linux 5.13, a buffered write keeps all its pages locked.
        if self.is_invalidating(invalidation)
            && !(is_buffered && self.clock.is_due(write.since + deadlines::ACKNOWLEDGEMENT))
        {
            return;
        }
        // During a truncation, the write does not hold the file's lock, and its reply raises no size.
        if write.needs_growth && self.work.truncation.is_none() {
            return self.grow_for_write(index);
        }
        if is_buffered {
            // The write has replaced that padding, or made it a hole.
            self.file
                .padding
                .remove(&(0..write.range.end), invalidation);
            self.forget_refills();
        }
        self.answer_write(index, State::Answered, Verdict::Proceed);
    }

    fn grow_for_write(&mut self, index: usize) {
        self.work.writes[index].needs_growth = false;
        let end = self.work.writes[index].range.end;
        let locked = self.growth_start(end).unwrap_or(end - 1);
        let serial = self.next_serial();
        self.work.notifications.push(serial);
        self.actions.push(Action::Grow(serial, locked..end));
        self.set_write_state(index, State::Growing(serial, locked));
    }

    fn invalidate_if_grown(&mut self, index: usize, growth: Serial, locked: u64) {
        let write = &self.work.writes[index];
        // A growth takes effect before it waits for its page. The read of that page may be waiting for this write.
        let has_grown = !self.work.notifications.contains(&growth)
            || self.is_reading(&(locked..locked + 1))
                && self.clock.is_due(write.since + deadlines::FILE_LOCK);
        if has_grown {
            let refilled = Vec::from_iter(self.file.refilled.within(write.range.clone()));
            let invalidation = self.invalidate(refilled, None);
            self.set_write_state(index, State::Invalidating(invalidation));
        }
    }

    /// Prepares for the reply to a request that holds the file's lock. The kernel copies the next write only afterwards.
    pub(super) fn forget_refills(&mut self) {
        self.file.refilled = Default::default();
        self.file.has_dropped =
            !self.work.notifications.is_empty() || self.pending_zeroings().next().is_some();
    }

    fn answer_write(&mut self, index: usize, state: State, verdict: Verdict) {
        self.work.writes[index].state = state;
        self.answer(self.work.writes[index].call, verdict);
    }
}
