//! Drops pages without waiting for stalled requests.
//!
//! The kernel locks pages while it reads them, and a notification waits for each locked page. If a chunk is unavailable,
//! that can take forever and prevents unmounting (`killsb` in fs/fuse). So pages that are being read are dropped after their
//! read, and all others at once. A slow read starts again instead.

use super::ranges::{Serial, overlap, pages_of, subtract};
use super::{Action, Step};
use crate::coherence::call::{CallId, Verdict};
use crate::coherence::deadlines;
use std::ops::Range;
use std::time::Instant;

/// Ends when no page of its ranges holds data from before its start.
#[derive(Debug)]
pub struct Invalidation {
    serial: Serial,
    call: Option<CallId>,
    ranges: Vec<Range<u64>>,
    unsent: Vec<Range<u64>>,
    sent: Option<Notification>,
}

#[derive(Debug)]
struct Notification {
    serial: Serial,
    ranges: Vec<Range<u64>>,
    sent_at: Instant,
}

impl Step<'_> {
    /// Starts to drop the pages that the ranges touch, and answers `call` afterwards.
    pub(super) fn invalidate(
        &mut self,
        ranges: impl IntoIterator<Item = Range<u64>>,
        call: Option<CallId>,
    ) -> Serial {
        let serial = self.next_serial();
        let ranges = ranges.into_iter().filter(|range| !range.is_empty());
        let ranges = Vec::from_iter(ranges.map(|range| pages_of(&range)));
        self.work.invalidations.push(Invalidation {
            serial,
            call,
            unsent: ranges.clone(),
            ranges,
            sent: None,
        });
        serial
    }

    /// Whether an invalidation has not ended.
    pub(super) fn is_invalidating(&self, serial: Serial) -> bool {
        self.work
            .invalidations
            .iter()
            .any(|one| one.serial == serial)
    }

    pub(super) fn advance_invalidations(&mut self) -> bool {
        let mut invalidations = std::mem::take(&mut self.work.invalidations);
        let count = invalidations.len();
        invalidations.retain_mut(|one| {
            self.check_notification(one);
            self.send_unlocked(one);
            if one.sent.is_some() || !one.unsent.is_empty() {
                return true;
            }
            for range in &one.ranges {
                self.file.padding.remove(range, one.serial);
                self.file.refilled.remove(range, one.serial);
            }
            if let Some(call) = one.call {
                self.answer(call, Verdict::Proceed);
            }
            false
        });
        self.work.invalidations = invalidations;
        self.work.invalidations.len() < count
    }

    /// Stops waiting for a notification that has returned, or that a request may block for long.
    fn check_notification(&mut self, one: &mut Invalidation) {
        one.sent
            .take_if(|sent| !self.work.notifications.contains(&sent.serial));
        let Some(sent) = &mut one.sent else { return };
        let is_covered = |pages: &Range<u64>| sent.ranges.iter().any(|range| overlap(range, pages));
        let mut reads = self.work.reads.iter();
        if !reads.any(|read| is_covered(&read.pages) && read.is_stalled(&mut self.clock)) {
            let blocked_at = sent.sent_at + deadlines::LOCKED_PAGE;
            let mut locked = self
                .work
                .writes
                .iter()
                .filter_map(|write| write.last_page());
            let Some((page, _)) = locked.find(|(page, slow_at)| {
                is_covered(page) && self.clock.is_due(blocked_at.max(*slow_at))
            }) else {
                return;
            };
            // A write locks only a page without valid data. The blocked notification drops it later.
            subtract(&mut sent.ranges, &page);
        }
        one.unsent.append(&mut sent.ranges);
        one.sent = None;
    }

    /// Sends the ranges that no read keeps locked.
    fn send_unlocked(&mut self, one: &mut Invalidation) {
        let mut after_reads = Vec::new();
        for read in self.work.reads.iter_mut().filter(|read| read.locks_pages()) {
            let locked = subtract(&mut one.unsent, &read.pages);
            if locked.is_empty() || !read.has_begun_before(one.serial) {
                continue;
            }
            match read.discard_if_slow(&mut self.clock) {
                Some(answer) => self.actions.push(answer),
                None => after_reads.extend(locked),
            }
        }
        if one.sent.is_none() && !one.unsent.is_empty() {
            let sent = Notification {
                serial: self.next_serial(),
                ranges: std::mem::take(&mut one.unsent),
                sent_at: self.clock.now,
            };
            self.file.has_dropped = true;
            self.work.notifications.push(sent.serial);
            self.actions
                .push(Action::DropPages(sent.serial, sent.ranges.clone()));
            one.sent = Some(sent);
            // This sets the timer.
            self.check_notification(one);
        }
        one.unsent.extend(after_reads);
    }
}
