//! Keeps the reply to a `setattr` from undoing a later change of the size.
//!
//! The kernel always takes the size in that reply, at an unknown time before it releases the file's lock. During a
//! truncation it takes none from a probe (`fuse_do_setattr` in fs/fuse/dir.c).

use super::{Action, Current, Step};
use crate::coherence::call::{CallId, Verdict};
use crate::coherence::deadlines;
use std::time::Instant;

/// A truncation that has not replied.
#[derive(Debug)]
pub struct Truncation {
    pub call: CallId,
    /// The state of the last refresh since it arrived.
    pub refreshed: Option<Current>,
    phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Committing,
    /// A growth in flight could overtake the reply, and no probe could lower that size until the truncation has returned.
    AwaitingGrowth,
    Replying,
}

/// A reply that the kernel may not have applied yet.
#[derive(Debug)]
pub struct SizeReply {
    pub size: u64,
    /// The bound on the kernel's size afterwards.
    pub later_bound: u64,
    /// The time of the reply, or the end of the last slow read since then.
    renewed_at: Instant,
}

impl Step<'_> {
    pub(super) fn begin_truncation(&mut self, call: CallId) {
        self.handle_lock_held();
        self.file.has_shrunk |= self.file.size_bound > 0;
        self.work.truncation = Some(Truncation {
            call,
            refreshed: None,
            phase: Phase::Committing,
        });
    }

    pub(super) fn handle_truncation_committed(&mut self, call: CallId) {
        match &mut self.work.truncation {
            Some(truncation) if truncation.call == call => truncation.phase = Phase::AwaitingGrowth,
            _ => self.answer(call, Verdict::Proceed),
        }
    }

    fn truncation_phase(&self) -> Option<Phase> {
        Some(self.work.truncation.as_ref()?.phase)
    }

    pub(super) fn advance_truncation(&mut self) -> bool {
        let is_ready =
            self.truncation_phase() == Some(Phase::AwaitingGrowth) && !self.is_growth_pending();
        if is_ready && let Some(truncation) = &mut self.work.truncation {
            truncation.phase = Phase::Replying;
            (self.actions).push(Action::Answer(truncation.call, Verdict::Proceed));
        }
        is_ready
    }

    pub(super) fn handle_attributes_set(&mut self, call: CallId, result: Current) {
        let truncation = self
            .work
            .truncation
            .take_if(|truncation| truncation.call == call);
        let refreshed = truncation.and_then(|truncation| truncation.refreshed);
        let newer =
            refreshed.filter(|refreshed| refreshed.contents.version > result.contents.version);
        // If the reply changes the kernel's size, the kernel waits for the reads in flight. A larger size could be outdated by then,
        // and those reads would wait for it to be lowered.
        let is_known = |size| size == self.file.size_bound && self.work.refresh.is_none();
        let safe = newer.filter(|newer| newer.size < result.size || is_known(newer.size));
        let Current { size, contents, .. } = safe.unwrap_or(result);
        self.raise_size_bound(size);
        let later_bound = size
            .max(self.unanswered_write_end())
            .max(self.growth_size());
        self.file.unconfirmed = Some(Box::new(SizeReply {
            size,
            later_bound,
            renewed_at: self.clock.now,
        }));
        if let Some(probe) = &mut self.work.probe {
            // The probe's last measurement no longer holds.
            probe.handle_raise(u64::MAX);
        }
        if self.file.newest > contents.version || self.work.refresh.is_some() {
            self.mark_stale();
            self.revalidate_later();
        }
        self.forget_refills();
        self.answer(call, Verdict::ReplyWithSize(size));
    }

    /// Whether a growth to `size` should wait for a truncation to return, which would undo it or keep it from being lowered.
    pub(super) fn awaits_truncation(&mut self, size: u64) -> bool {
        if self.truncation_phase() == Some(Phase::Replying) {
            return true;
        }
        let reply = self.file.unconfirmed.as_ref();
        let Some(reply) = reply.filter(|reply| reply.size < size) else {
            return false;
        };
        let deadline = reply.renewed_at + deadlines::TRUNCATION_REPLY;
        // The truncation waits for the pages of a slow read, which would in turn wait for a lower size.
        let mut reads = self.work.reads.iter();
        !self.clock.is_due(deadline) || reads.any(|read| read.is_slow(self.clock.now))
    }

    /// Records the end of a call. After a slow read, a truncation that has waited for its pages needs time to return.
    pub(super) fn renew_size_reply(&mut self, call: CallId) {
        let mut reads = self.work.reads.iter();
        if reads.any(|read| read.call == call && read.is_slow(self.clock.now))
            && let Some(reply) = &mut self.file.unconfirmed
        {
            reply.renewed_at = self.clock.now;
        }
    }

    /// Records that a request holds the file's lock, so the kernel has applied the last reply.
    pub(super) fn handle_lock_held(&mut self) {
        self.file.direct_reply = None;
        if let Some(reply) = self.file.unconfirmed.take() {
            self.file.size_bound = self.file.size_bound.min(reply.later_bound);
        }
    }
}
