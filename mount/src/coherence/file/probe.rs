//! Reads and lowers the kernel's size of a file, for which FUSE has no notification.
//!
//! The kernel takes a size from the reply to any lookup of the inode, unless another change has overtaken it. So a *probe*
//! opens the file under a hidden name, and looks that name up again in *rounds*.
//!
//! The kernel then zeroes the rest of the last page in place, even under a write. So a probe first waits for the file's
//! lock, which also proves that the replies to earlier writes and truncations have been applied. The lock's holder may be
//! waiting for the probe, so after a deadline rounds run without the lock. One more follows with it.

use super::ranges::{ALL, Serial, overlap, rest_of_page};
use super::{Action, Current, ProbeAction, ProbeEvent, Step};
use crate::coherence::call::{CallId, Verdict};
use crate::coherence::deadlines;
use std::ops::Range;
use std::time::Instant;

/// A probe in progress.
#[derive(Debug)]
pub struct Probe {
    serial: Serial,
    lock: Lock,
    round: Option<Round>,
    /// The earliest start of the next round.
    next_round_at: Instant,
    /// The highest size that the kernel was sent since the last round, or since the probe got the lock.
    raised: u64,
    /// The lookups that were given a lower size and have not returned, each with the bytes that it will zero.
    pending_zeroings: Vec<(Serial, Range<u64>)>,
    /// The bytes that were zeroed without the lock, until every write that they may have damaged has arrived.
    finished_zeroings: Vec<Range<u64>>,
    /// The size of the lookups that have not returned, unless a local write has been admitted since.
    unfinished_size: Option<u64>,
    /// Whether a round has failed, and the probe is still waiting for the lock.
    pub is_obstructed: bool,
}

/// A probe's hold of the file's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lock {
    /// The probe has no descriptor yet.
    Opening,
    Awaited,
    /// `is_checked` is set once a round has succeeded under the lock.
    Held {
        call: CallId,
        since: Instant,
        is_checked: bool,
    },
    Released,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    serial: Serial,
    /// Whether it began under the lock.
    is_locked: bool,
    /// The file's size, once it is fetched.
    size: u64,
    phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Fetching,
    /// The round waits for this invalidation of the last page, which a reader or a pipe may be using.
    Dropping(Serial),
    LookingUp,
    /// The lookup got the size at this time. It may have applied it, and be waiting for the page of a held read.
    Answered {
        at: Instant,
        measure_at: Option<Instant>,
    },
}

impl Probe {
    /// Records that the kernel may raise its size to `size`.
    pub fn handle_raise(&mut self, size: u64) {
        self.raised = self.raised.max(size);
    }

    /// Records that a write will be stored, which no earlier size may hide.
    pub fn handle_write_admitted(&mut self) {
        self.unfinished_size = None;
    }

    /// The size to set for a file of `size` bytes.
    ///
    /// A lookup may be waiting to zero the page of a held read, when a [direct write's reply](super::direct_reply) raises the
    /// size again. Only that lookup's size can release the read. Any later growth of the file is still waiting for the lookup.
    fn size_to_set(&self, size: u64) -> u64 {
        self.unfinished_size
            .map_or(size, |unfinished| unfinished.min(size))
    }

    /// Records that a read returns these bytes. The round must not zero them under their reader.
    pub fn handle_pages_filled(&mut self, data: Range<u64>) {
        if let Some(Round {
            size,
            phase: Phase::Dropping(_) | Phase::LookingUp,
            ..
        }) = self.round
            && overlap(&data, &rest_of_page(size))
        {
            self.handle_raise(data.end);
        }
    }

    /// Whether a write could be refused for this probe.
    pub fn may_zero(&self) -> bool {
        !self.pending_zeroings.is_empty() || !self.finished_zeroings.is_empty()
    }

    fn is_locked(&self) -> bool {
        matches!(self.lock, Lock::Held { .. })
    }

    fn action(&self, action: ProbeAction) -> Action {
        Action::Probe(self.serial, action)
    }

    fn await_lock(&mut self, now: Instant) -> Action {
        self.lock = Lock::Awaited;
        self.next_round_at = now + deadlines::FILE_LOCK;
        self.action(ProbeAction::Lock)
    }
}

impl Step<'_> {
    /// The bytes that a lookup may zero at any moment. Each range starts at the lookup's size, and may be empty.
    pub(super) fn pending_zeroings(&self) -> impl Iterator<Item = Range<u64>> {
        let zeroings = self
            .work
            .probe
            .iter()
            .flat_map(|probe| &probe.pending_zeroings);
        zeroings.map(|(_, zeros)| zeros.clone())
    }

    /// The bytes that may have been zeroed under a write that has not arrived yet.
    pub(super) fn finished_zeroings(&self) -> impl Iterator<Item = Range<u64>> {
        self.work
            .probe
            .iter()
            .flat_map(|probe| &probe.finished_zeroings)
            .cloned()
    }

    pub(super) fn forget_finished_zeroings(&mut self) {
        if let Some(probe) = &mut self.work.probe {
            probe.finished_zeroings.clear();
        }
    }

    pub(super) fn handle_probe_event(&mut self, serial: Serial, event: ProbeEvent) {
        let now = self.clock.now;
        let write_end = self.unanswered_write_end();
        let Some(probe) = self
            .work
            .probe
            .as_mut()
            .filter(|probe| probe.serial == serial)
        else {
            if let ProbeEvent::Locked(call) | ProbeEvent::Asked { call, .. } = event {
                self.answer(call, Verdict::Refuse);
            }
            return;
        };
        match event {
            ProbeEvent::Opened => {
                self.file.cannot_probe = false;
                self.actions.push(probe.await_lock(now));
            }
            ProbeEvent::Failed => self.abandon_probe(),
            ProbeEvent::Locked(call) => {
                probe.lock = Lock::Held {
                    call,
                    since: now,
                    is_checked: false,
                };
                probe.next_round_at = now;
                probe.is_obstructed = false;
                probe.finished_zeroings.clear();
                self.handle_lock_held();
            }
            ProbeEvent::Asked {
                call,
                size,
                kernel_size,
            } => {
                let size = probe.size_to_set(size);
                let may_lower = (probe.raised.max(write_end)..kernel_size).contains(&size);
                let is_expected =
                    |round: &&mut Round| round.phase == Phase::LookingUp && round.size == size;
                let Some(round) = probe
                    .round
                    .as_mut()
                    .filter(is_expected)
                    .filter(|_| may_lower)
                else {
                    return self.answer(call, Verdict::Refuse);
                };
                let measure_at = Some(now + deadlines::RECHECK);
                round.phase = Phase::Answered {
                    at: now,
                    measure_at,
                };
                probe
                    .pending_zeroings
                    .push((round.serial, rest_of_page(size)));
                probe.unfinished_size = Some(size);
                self.file.has_dropped = true;
                self.file.has_shrunk = true;
                self.answer(call, Verdict::ReplyWithSize(size));
            }
            ProbeEvent::Measured(lookup, kernel_size) => {
                if let Some(round) = probe.round.as_mut().filter(|round| round.serial == lookup)
                    && let Phase::Answered { at, measure_at } = &mut round.phase
                {
                    *measure_at = Some(now + deadlines::RECHECK);
                    if kernel_size <= round.size {
                        self.end_round(lookup, kernel_size);
                    } else if now >= *at + deadlines::FILE_LOCK {
                        self.end_round(lookup, kernel_size.max(self.file.size_bound));
                    }
                }
            }
            ProbeEvent::Returned(lookup, kernel_size) => {
                let returned = probe
                    .pending_zeroings
                    .extract_if(.., |(serial, _)| *serial == lookup)
                    .next();
                if probe.pending_zeroings.is_empty() {
                    probe.unfinished_size = None;
                }
                if let Some((_, zeros)) = returned.filter(|(_, zeros)| !zeros.is_empty()) {
                    if !probe.is_locked() {
                        probe.finished_zeroings.push(zeros.clone());
                    }
                    // The kernel may have zeroed what a read or a write had just put there.
                    let serial = self.next_serial();
                    self.file.padding.add(zeros.clone(), serial);
                    self.file.refilled.add(zeros.clone(), serial);
                    self.invalidate([zeros], None);
                }
                self.end_round(lookup, kernel_size);
            }
        }
    }

    pub(super) fn handle_probe_fetched(&mut self, serial: Serial, current: Option<Current>) {
        let Some(round) = self.round().copied().filter(|round| round.serial == serial) else {
            return;
        };
        let Some(Current {
            mut size,
            is_appending,
            ..
        }) = current
        else {
            return self.abandon_probe();
        };
        if is_appending {
            // A lower size would end a read of those appends early.
            size = size.max(self.file.size_bound.min(ALL.end));
        }
        let lower = self
            .work
            .probe
            .as_ref()
            .map(|probe| probe.size_to_set(size));
        if let Some(lower) = lower.filter(|lower| *lower < size) {
            size = lower;
            // A refresh raises the size again once the lookups have returned.
            self.mark_stale();
            self.revalidate_later();
        }
        let last_page = (size < self.file.size_bound).then(|| rest_of_page(size));
        let phase =
            Phase::Dropping(self.invalidate(last_page.filter(|page| !self.is_reading(page)), None));
        if let Some(running) = self.round() {
            *running = Round {
                size,
                phase,
                ..round
            };
        }
    }

    fn round(&mut self) -> Option<&mut Round> {
        self.work.probe.as_mut()?.round.as_mut()
    }

    /// Leaves the size to the kernel, which usually takes it from a short read or from the next attributes.
    fn abandon_probe(&mut self) {
        // A probe that could not open the file has ended.
        self.work.probe.take_if(|probe| probe.lock == Lock::Opening);
        if let Some(probe) = &mut self.work.probe {
            probe.round = None;
            if let Lock::Held { is_checked, .. } = &mut probe.lock {
                *is_checked = true;
            }
        }
        self.file.cannot_probe = true;
        self.release_held_reads();
        let serial = self.next_serial();
        self.handle_size_checked(serial, false);
    }

    fn end_round(&mut self, serial: Serial, kernel_size: u64) {
        let write_end = self.unanswered_write_end();
        let delayed_end = self.delayed_write_end();
        let Some(probe) = &mut self.work.probe else {
            return;
        };
        let Some(round) = probe.round.take_if(|round| round.serial == serial) else {
            return;
        };
        let unapplied = std::mem::take(&mut probe.raised).max(write_end);
        let bound_for = |unapplied| self.file.size_bound.min(unapplied).max(kernel_size);
        let bound_until_unlock = bound_for(unapplied);
        self.file.size_bound = bound_for(unapplied.max(delayed_end));
        let fits = kernel_size <= round.size;
        let is_contended = !probe.is_locked();
        probe.is_obstructed = is_contended && !fits;
        probe.next_round_at =
            self.clock.now + if is_contended { deadlines::FILE_LOCK } else { deadlines::RECHECK };
        if let Lock::Held { is_checked, .. } = &mut probe.lock {
            *is_checked = round.is_locked && fits;
        }
        self.release_delaying_read(bound_until_unlock);
        self.review_held_reads(round.size, is_contended);
        if fits {
            let needs_refresh = kernel_size < round.size || self.file.exposes_padding(kernel_size);
            self.handle_size_checked(serial, needs_refresh);
        }
    }

    pub(super) fn advance_probe(&mut self) -> bool {
        let is_wanted = self.work.truncation.is_none()
            && (self.awaits_probe()
                || self.awaits_lock()
                || self.work.reads.iter().any(|read| read.is_held()));
        let Some(mut probe) = self.work.probe.take() else {
            if is_wanted {
                self.open_probe();
            }
            return is_wanted;
        };
        let actions = self.actions.len();
        self.advance_round(&mut probe, is_wanted);
        let is_idle = !is_wanted && probe.round.is_none() && !probe.may_zero();
        match probe.lock {
            Lock::Held {
                call,
                since,
                is_checked,
            } if is_idle && is_checked || self.clock.is_due(since + deadlines::PROBE) => {
                probe.lock = Lock::Released;
                self.answer(call, Verdict::Proceed);
            }
            Lock::Released if is_idle => {
                self.actions.push(probe.action(ProbeAction::Close));
                return true;
            }
            Lock::Released
                if probe.round.is_none() && (is_wanted || probe.pending_zeroings.is_empty()) =>
            {
                self.actions.push(probe.await_lock(self.clock.now));
            }
            _ => {}
        }
        self.work.probe = Some(probe);
        self.actions.len() > actions
    }

    fn open_probe(&mut self) {
        let probe = Probe {
            serial: self.next_serial(),
            lock: Lock::Opening,
            round: None,
            next_round_at: self.clock.now,
            raised: 0,
            pending_zeroings: Vec::new(),
            finished_zeroings: Vec::new(),
            unfinished_size: None,
            is_obstructed: false,
        };
        self.actions.push(probe.action(ProbeAction::Open));
        self.work.probe = Some(probe);
    }

    fn advance_round(&mut self, probe: &mut Probe, is_wanted: bool) {
        let Some(round) = &mut probe.round else {
            return self.begin_round_if_due(probe, is_wanted);
        };
        let action = match round.phase {
            Phase::Dropping(invalidation) if !self.is_invalidating(invalidation) => {
                round.phase = Phase::LookingUp;
                ProbeAction::LookUp(round.serial)
            }
            Phase::Answered {
                at,
                measure_at: Some(measure_at),
            } if self.clock.is_due(measure_at) => {
                round.phase = Phase::Answered {
                    at,
                    measure_at: None,
                };
                ProbeAction::Measure(round.serial)
            }
            _ => return,
        };
        self.actions.push(probe.action(action));
    }

    fn begin_round_if_due(&mut self, probe: &mut Probe, is_wanted: bool) {
        let is_needed = match probe.lock {
            Lock::Awaited => is_wanted,
            Lock::Held { is_checked, .. } => is_wanted || !is_checked,
            Lock::Opening | Lock::Released => false,
        };
        if !is_needed || self.is_growth_pending() || !self.clock.is_due(probe.next_round_at) {
            return;
        }
        if probe.is_locked() {
            probe.raised = 0;
        }
        let serial = self.next_serial();
        probe.round = Some(Round {
            serial,
            is_locked: probe.is_locked(),
            size: 0,
            phase: Phase::Fetching,
        });
        self.actions.push(Action::Fetch(serial));
    }
}
