//! The core that orders the invalidations of each directory's dentries. It performs no IO and reads no clock.
//!
//! Invalidating a dentry takes its directory's lock, which a local change holds until the leader replies. If two mounts
//! change each other's cached names at once, neither can acknowledge. So:
//!
//! - Dentries get no long TTL while their directory is changed both here and elsewhere.
//! - If the first two changes cross, the acknowledgement is *late*: it goes out at a deadline, and the directory is *stale*
//!   until the dentry is gone.
//! - A notification is not sent while a request holds the lock. Its thread could not be killed, and would block unmounting.

use super::call::{CallId, Clock, Verdict};
use super::deadlines;
use quarry_common::ids::InodeId;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Beyond this many directories, those that only one side has changed are forgotten.
const REMEMBERED_MAX: usize = 1 << 14;

/// Dentries of one directory to invalidate.
#[derive(Debug)]
pub struct Batch {
    pub call: CallId,
    pub names: Vec<Box<[u8]>>,
    /// Whether they are known to be wrong. Removing a dentry detaches the mounts below it, so others are only expired.
    pub is_removal: bool,
}

/// How long a call waits for its [`Batch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    UntilSent,
    /// At most this long, and not while a local request holds the lock.
    UnlessLocked(Duration),
    /// Until the deadline of an acknowledgement. The answer is then [`Verdict::Late`].
    Acknowledgement,
}

/// Something that has happened to a directory. Each call gets one [`Action::Answer`].
#[derive(Debug)]
pub enum Event {
    /// A request that holds the directory's lock has arrived.
    Locked,
    /// A request that holds the directory's lock is about to reply.
    Unlocked,
    /// Dentries that may still be right are no longer covered by the invalidation stream.
    Expire(Batch, Wait),
    /// Another client is changing these names. `is_leased` says whether any may have a long TTL.
    ChangedElsewhere { batch: Batch, is_leased: bool },
    /// A local request is changing these names across shards, and waits for this acknowledgement.
    ChangedHere { batch: Batch, is_leased: bool },
    /// A `getattr` waits for the removal of stale dentries. If the kernel checks permissions, it needs these attributes at
    /// each step of a path.
    AwaitRemovals(CallId),
    /// The kernel has invalidated the batch of this call.
    Notified(CallId),
    /// The time of an [`Action::WakeAt`] has come.
    Deadline,
}

/// IO for the driver.
#[derive(Debug)]
pub enum Action {
    /// Wakes a call.
    Answer(CallId, Verdict),
    /// Sends a batch to the kernel, which waits for the directory's lock.
    Notify(Batch),
    /// Expires the directory's dentries that have a long TTL.
    EndLeases,
    /// Starts a timer.
    WakeAt(Instant),
}

/// The directories that were changed recently, or have work in progress.
#[derive(Debug, Default)]
pub struct Directories {
    records: HashMap<InodeId, Directory>,
    /// The number of records that the last pruning kept.
    kept_count: usize,
    stale_count: usize,
    late_count: u32,
    late_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct Directory {
    /// The requests that hold the lock. One whose caller was killed counts until its work ends.
    lock_holders: u32,
    changed_here_at: Option<Instant>,
    changed_elsewhere_at: Option<Instant>,
    unsent: Vec<Batch>,
    /// The batches that the kernel has not invalidated yet.
    pending: Vec<Pending>,
    getattrs: Vec<Getattr>,
    timer: Option<Instant>,
}

#[derive(Debug)]
struct Pending {
    call: CallId,
    since: Instant,
    /// `None` once the call is answered.
    wait: Option<Wait>,
    is_stale: bool,
}

#[derive(Debug)]
struct Getattr {
    call: CallId,
    since: Instant,
    limit: Duration,
}

fn is_recent(at: Option<Instant>, now: Instant) -> bool {
    at.is_some_and(|at| now < at + deadlines::RECENT_CHANGE)
}

impl Directories {
    /// Handles an event, and returns what the driver must do.
    pub fn step(&mut self, dir: InodeId, event: Event, now: Instant) -> Vec<Action> {
        if self.records.len() >= REMEMBERED_MAX + 2 * self.kept_count {
            self.records
                .retain(|_, record| !record.is_idle() || record.is_contended(now));
            self.kept_count = self.records.len();
        }
        let record = self.records.entry(dir).or_default();
        let was_contended = record.is_contended(now);
        self.stale_count -= usize::from(record.is_stale());
        let mut actions = Vec::from_iter(record.record(event, now));
        let mut clock = Clock::at(now);
        if record.advance(&mut clock, &mut actions) {
            self.late_count = self.late_count.wrapping_add(1);
            self.late_at = Some(now);
        }
        self.stale_count += usize::from(record.is_stale());
        if !was_contended && record.is_contended(now) {
            actions.push(Action::EndLeases);
        }
        actions.extend(clock.new_timer(&mut record.timer).map(Action::WakeAt));
        if record.is_idle()
            && !is_recent(record.changed_here_at.max(record.changed_elsewhere_at), now)
        {
            self.records.remove(&dir);
        }
        actions
    }

    /// Whether dentries in a directory may get a long TTL.
    pub fn allows_leases(&self, dir: InodeId, now: Instant) -> bool {
        !is_recent(self.late_at, now)
            && !self
                .records
                .get(&dir)
                .is_some_and(|record| record.is_contended(now))
    }

    /// Whether a request of this mount holds a directory's lock.
    pub fn is_locked(&self, dir: InodeId) -> bool {
        self.records
            .get(&dir)
            .is_some_and(|record| record.lock_holders > 0)
    }

    /// Whether the kernel may use a dentry in this directory whose change has been acknowledged.
    pub fn is_stale(&self, dir: InodeId) -> bool {
        self.stale_count > 0 && self.records.get(&dir).is_some_and(Directory::is_stale)
    }

    /// The number of late acknowledgements so far.
    pub fn late_count(&self) -> u32 {
        self.late_count
    }

    /// Whether a path may have led through a stale dentry since [`Directories::late_count`] had this value.
    pub fn may_be_stale_since(&self, late_count: u32) -> bool {
        self.stale_count > 0 || late_count != self.late_count
    }
}

impl Directory {
    fn is_idle(&self) -> bool {
        self.lock_holders == 0 && self.pending.is_empty()
    }

    fn is_contended(&self, now: Instant) -> bool {
        is_recent(self.changed_here_at, now) && is_recent(self.changed_elsewhere_at, now)
    }

    fn is_stale(&self) -> bool {
        self.pending.iter().any(|pending| pending.is_stale)
    }

    /// Records an event, and returns the answer that it causes at once.
    fn record(&mut self, event: Event, now: Instant) -> Option<Action> {
        match event {
            Event::Locked => {
                self.lock_holders += 1;
                self.changed_here_at = Some(now);
            }
            Event::Unlocked => self.lock_holders -= 1,
            Event::Expire(batch, wait) => self.add(batch, now).wait = Some(wait),
            Event::ChangedElsewhere { batch, is_leased } => {
                self.changed_elsewhere_at = Some(now);
                let wait = if is_leased {
                    Wait::Acknowledgement
                } else {
                    Wait::UnlessLocked(deadlines::COURTESY)
                };
                self.add(batch, now).wait = Some(wait);
            }
            Event::ChangedHere { batch, is_leased } => {
                let pending = self.add(batch, now);
                pending.is_stale = is_leased;
                return Some(Action::Answer(
                    pending.call,
                    if is_leased { Verdict::Late } else { Verdict::Proceed },
                ));
            }
            Event::AwaitRemovals(call) => self.getattrs.push(Getattr {
                call,
                since: now,
                limit: deadlines::LOCKED_DIRECTORY,
            }),
            Event::Notified(call) => {
                let done = self
                    .pending
                    .extract_if(.., |pending| pending.call == call)
                    .next()?;
                return done.wait.map(|_| Action::Answer(call, Verdict::Proceed));
            }
            Event::Deadline => {}
        }
        None
    }

    fn add(&mut self, batch: Batch, now: Instant) -> &mut Pending {
        let index = self.pending.len();
        self.pending.push(Pending {
            call: batch.call,
            since: now,
            wait: None,
            is_stale: false,
        });
        self.unsent.push(batch);
        &mut self.pending[index]
    }

    /// Sends and answers what is due. Returns whether an acknowledgement is late.
    fn advance(&mut self, clock: &mut Clock, actions: &mut Vec<Action>) -> bool {
        let is_locked = self.lock_holders > 0;
        if !is_locked {
            // Paths through the directory wait for the removals.
            self.unsent.sort_by_key(|batch| !batch.is_removal);
            actions.extend(self.unsent.drain(..).map(Action::Notify));
        }
        let mut is_late = false;
        for pending in &mut self.pending {
            let mut has_waited = |limit| {
                pending
                    .since
                    .checked_add(limit)
                    .is_some_and(|at| clock.is_due(at))
            };
            let verdict = match pending.wait {
                Some(Wait::UnlessLocked(limit)) if is_locked || has_waited(limit) => {
                    Verdict::Proceed
                }
                Some(Wait::Acknowledgement) if has_waited(deadlines::ACKNOWLEDGEMENT) => {
                    Verdict::Late
                }
                _ => continue,
            };
            pending.wait = None;
            pending.is_stale = verdict == Verdict::Late;
            is_late |= pending.is_stale;
            actions.push(Action::Answer(pending.call, verdict));
        }
        let is_stale = self.is_stale();
        let is_over = |getattr: &mut Getattr| {
            if is_locked {
                // Another request holds the lock, so this caller does not.
                getattr.limit = deadlines::ACKNOWLEDGEMENT;
            }
            !is_stale || clock.is_due(getattr.since + getattr.limit)
        };
        let over = self.getattrs.extract_if(.., is_over);
        actions.extend(over.map(|getattr| Action::Answer(getattr.call, Verdict::Proceed)));
        is_late
    }
}
