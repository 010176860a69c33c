//! Brings the kernel's pages and size up to date, for all calls that wait for that.
//!
//! A *refresh* drops all pages and then raises the size. One runs at a time. If the size may still be wrong, its waiters go
//! on to wait for a [probe](super::probe).

use super::ranges::{ALL, Serial};
use super::{Action, Current, Need, PageState, Step};
use crate::coherence::call::{CallId, Verdict};
use crate::coherence::deadlines;
use std::time::Instant;

/// A growth locks one page. It lies this far before the end, away from readers that follow the file's tail.
const LOCKED_BEFORE_END: u64 = 64 << 20;

/// A refresh in progress.
#[derive(Debug)]
pub struct Refresh {
    /// Whether the contents have changed since it began.
    pub is_outdated: bool,
    /// The size bound at its start. Later writes raise the size rightly.
    size_bound: u64,
    /// Identifies the fetch, invalidation or growth that it waits for.
    awaited: Serial,
    phase: Phase,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Fetching,
    /// With `None`, the file's state is unknown.
    Dropping(Option<Current>),
    Growing(Current, Instant),
}

/// A revalidation.
#[derive(Debug)]
pub struct Waiter {
    /// `None` in the background.
    call: Option<CallId>,
    need: Need,
    arrived_at: Instant,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The revalidation needs the next refresh.
    Queued,
    Refreshing,
    /// The revalidation needs a round of a probe that begins after this serial and time.
    Probing(Serial, Instant),
    Done,
}

impl Step<'_> {
    pub(super) fn revalidate(&mut self, call: CallId, current: Current, need: Need) {
        if self.file.is_valid(&current) && !self.work.is_revalidating() {
            return self.answer(call, Verdict::Proceed);
        }
        // The caller's attributes will be old by the time of its reply.
        self.actions.push(Action::InvalidateAttributes);
        self.add_waiter(Some(call), need);
        let is_newest = current.contents.version >= self.file.newest;
        if self.work.refresh.is_none() && is_newest && !self.file.pages_match(&current) {
            let serial = self.begin_refresh();
            self.handle_refresh_fetched(serial, Some(current));
        }
    }

    pub(super) fn revalidate_later(&mut self) {
        self.work.waiters.retain(|waiter| waiter.call.is_some());
        self.add_waiter(None, Need::Size);
    }

    fn add_waiter(&mut self, call: Option<CallId>, need: Need) {
        self.work.waiters.push(Waiter {
            call,
            need,
            arrived_at: self.clock.now,
            stage: Stage::Queued,
        });
    }

    fn move_waiters(&mut self, from: Stage, to: Stage) {
        for waiter in self
            .work
            .waiters
            .iter_mut()
            .filter(|waiter| waiter.stage == from)
        {
            waiter.stage = to;
        }
    }

    fn begin_refresh(&mut self) -> Serial {
        let awaited = self.next_serial();
        self.move_waiters(Stage::Queued, Stage::Refreshing);
        self.work.refresh = Some(Refresh {
            is_outdated: false,
            size_bound: self.file.size_bound,
            awaited,
            phase: Phase::Fetching,
        });
        awaited
    }

    fn fetch_for_refresh(&mut self) {
        let serial = self.begin_refresh();
        self.actions.push(Action::Fetch(serial));
    }

    fn take_refresh(&mut self, awaited: Serial) -> Option<Refresh> {
        self.work
            .refresh
            .take_if(|refresh| refresh.awaited == awaited)
    }

    pub(super) fn handle_refresh_fetched(&mut self, serial: Serial, current: Option<Current>) {
        let Some(refresh) = self.take_refresh(serial) else {
            return;
        };
        if let Some(current) = current {
            self.file.newest = self.file.newest.max(current.contents.version);
            if self.file.pages_match(&current) {
                return self.end_refresh(&refresh, &current);
            }
        }
        self.file.pages = PageState::Mixed;
        self.work.refresh = Some(Refresh {
            awaited: self.invalidate([ALL], None),
            phase: Phase::Dropping(current),
            ..refresh
        });
    }

    pub(super) fn advance_refresh(&mut self) -> bool {
        let Some(Refresh { awaited, phase, .. }) = self.work.refresh else {
            let is_wanted = self
                .work
                .waiters
                .iter()
                .any(|waiter| waiter.stage == Stage::Queued);
            if is_wanted {
                self.fetch_for_refresh();
            }
            return is_wanted;
        };
        match phase {
            Phase::Fetching | Phase::Growing(..) => false,
            Phase::Dropping(_) if self.is_invalidating(awaited) => false,
            Phase::Dropping(Some(current)) => self.grow(current),
            Phase::Dropping(None) => {
                self.work.refresh = None;
                self.move_waiters(Stage::Refreshing, Stage::Done);
                true
            }
        }
    }

    /// Raises the kernel's size, unless that must wait. Returns whether the refresh has advanced.
    fn grow(&mut self, current: Current) -> bool {
        let size = current.size;
        if self.awaits_truncation(size) || self.pending_zeroings().any(|zeros| zeros.start < size) {
            return false;
        }
        if self.file.exposes_padding(size) {
            // The file has been shorter since the pages were dropped.
            self.fetch_for_refresh();
            return true;
        }
        let Some(start) = self.growth_start(size) else {
            return false;
        };
        if let Some(truncation) = &mut self.work.truncation {
            truncation.refreshed = Some(current);
        }
        // The reply to a local truncation may yet undo this growth.
        self.file.needs_probe |= self
            .file
            .unconfirmed
            .as_ref()
            .is_some_and(|reply| reply.size < size);
        let serial = self.next_serial();
        if let Some(refresh) = &mut self.work.refresh {
            refresh.awaited = serial;
            refresh.phase = Phase::Growing(current, self.clock.now);
        }
        if size == 0 {
            self.handle_grown(serial);
        } else {
            self.raise_size_bound(size);
            self.actions.push(Action::Grow(serial, start..size));
        }
        true
    }

    /// An offset in a page that a growth to `size` can lock without waiting for a read.
    pub(super) fn growth_start(&self, size: u64) -> Option<u64> {
        let starts = [LOCKED_BEFORE_END, 1].map(|distance| size.saturating_sub(distance));
        starts
            .into_iter()
            .find(|at| size == 0 || !self.is_reading(&(*at..at + 1)))
    }

    fn growth(&self) -> Option<(u64, Instant)> {
        match self.work.refresh.as_ref()?.phase {
            Phase::Growing(current, sent_at) => Some((current.size, sent_at)),
            _ => None,
        }
    }

    /// The size of the growth in flight, or zero.
    pub(super) fn growth_size(&self) -> u64 {
        self.growth().map_or(0, |(size, _)| size)
    }

    /// Whether a growth may not have taken effect. An older one has, and is waiting for a locked page.
    pub(super) fn is_growth_pending(&mut self) -> bool {
        self.growth()
            .is_some_and(|(_, sent_at)| !self.clock.is_due(sent_at + deadlines::FILE_LOCK))
    }

    pub(super) fn handle_grown(&mut self, serial: Serial) {
        let Some(
            refresh @ Refresh {
                phase: Phase::Growing(current, _),
                ..
            },
        ) = self.take_refresh(serial)
        else {
            return;
        };
        // A probe may have overtaken the growth.
        self.raise_size_bound(current.size);
        if self.file.exposes_padding(current.size) {
            return self.fetch_for_refresh();
        }
        if !refresh.is_outdated {
            self.file.pages = PageState::Of(current.contents);
        }
        self.end_refresh(&refresh, &current);
    }

    fn end_refresh(&mut self, refresh: &Refresh, current: &Current) {
        let may_be_long =
            refresh.size_bound.min(self.file.size_bound) > current.size && !current.is_appending;
        self.file.needs_probe |= may_be_long;
        let probing = Stage::Probing(self.next_serial(), self.clock.now);
        self.move_waiters(
            Stage::Refreshing,
            if self.file.needs_probe { probing } else { Stage::Done },
        );
    }

    /// Whether a growth waits for a probe to get the file's lock.
    pub(super) fn awaits_lock(&mut self) -> bool {
        let phase = self.work.refresh.as_ref().map(|refresh| refresh.phase);
        matches!(phase, Some(Phase::Dropping(Some(current))) if !self.file.cannot_probe && self.awaits_truncation(current.size))
    }

    /// Whether a revalidation waits for a probe.
    pub(super) fn awaits_probe(&self) -> bool {
        self.work
            .waiters
            .iter()
            .any(|waiter| matches!(waiter.stage, Stage::Probing(..)))
    }

    /// Continues the revalidations from before a probe's round that has left a size that is not too high.
    pub(super) fn handle_size_checked(&mut self, round: Serial, needs_refresh: bool) {
        for waiter in &mut self.work.waiters {
            if matches!(waiter.stage, Stage::Probing(since, _) if since < round) {
                waiter.stage = if needs_refresh { Stage::Queued } else { Stage::Done };
            }
        }
        self.file.needs_probe &= self.awaits_probe() || self.growth().is_some();
        if needs_refresh {
            self.mark_stale();
            self.revalidate_later();
        }
    }

    pub(super) fn advance_waiters(&mut self) -> bool {
        let mut waiters = std::mem::take(&mut self.work.waiters);
        let mut has_advanced = false;
        for waiter in &mut waiters {
            has_advanced |= self.answer_if_due(waiter);
        }
        // The newest background waiter stands for the others.
        let mut is_covered = false;
        for waiter in waiters
            .iter_mut()
            .rev()
            .filter(|waiter| waiter.call.is_none() && waiter.stage == Stage::Queued)
        {
            if std::mem::replace(&mut is_covered, true) {
                waiter.stage = Stage::Done;
            }
        }
        waiters.retain(|waiter| waiter.call.is_some() || waiter.stage != Stage::Done);
        self.work.waiters = waiters;
        has_advanced
    }

    /// Answers a waiter's call if it has what it needs, or can wait no longer. The rest follows in the background.
    fn answer_if_due(&mut self, waiter: &mut Waiter) -> bool {
        if let Stage::Probing(_, since) = waiter.stage
            && self.work.truncation.is_none()
            && self.clock.is_due(since + deadlines::PROBE)
        {
            // The next revalidation or short read tries again.
            waiter.stage = Stage::Done;
        }
        let Some(call) = waiter.call else {
            return false;
        };
        let probe = self.work.probe.as_ref();
        let is_ready = match (waiter.stage, waiter.need) {
            (Stage::Queued | Stage::Refreshing, _) => false,
            (Stage::Done, Need::Lock) => !probe.is_some_and(|probe| probe.may_zero()),
            // A lookup that may still zero a page would fail a write that begins after the truncation has returned.
            (Stage::Done, Need::Acknowledgement) => self.pending_zeroings().next().is_none(),
            (Stage::Done, _) | (Stage::Probing(..), Need::Growth) => true,
            // A local call may be waiting for another mount, which waits for this one.
            (Stage::Probing(..), _) if self.work.truncation.is_some() => true,
            (Stage::Probing(..), Need::Acknowledgement) => {
                probe.is_some_and(|probe| probe.is_obstructed)
            }
            (Stage::Probing(..), Need::Size | Need::Lock) => false,
        };
        let has_deadline = matches!(waiter.need, Need::Growth | Need::Acknowledgement);
        if is_ready {
            self.answer(call, Verdict::Proceed);
        } else if has_deadline
            && self
                .clock
                .is_due(waiter.arrived_at + deadlines::ACKNOWLEDGEMENT)
        {
            self.invalidate([ALL], Some(call));
        } else {
            return false;
        }
        waiter.call = None;
        true
    }
}
