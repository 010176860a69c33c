//! The core that keeps the kernel's pages and size of one file coherent. It performs no IO and reads no clock.
//!
//! The kernel fills the rest of a short read with zeros, the *padding*, and shows a page up to its own size of the file.
//! The core keeps three rules:
//!
//! 1. **A change is acknowledged only when no older page is left, and the size is not too low** ([`refresh`],
//!    [`invalidation`]).
//! 2. **While padding is cached, the kernel's size does not exceed its start.** A short [`read`] waits until a [`probe`] has
//!    lowered the size, and whatever raises the size first drops the padding.
//! 3. **No page overwrites or hides a later write** ([`mod@write`]).
//!
//! An event only records what has happened. Each kind of work then advances as far as the state allows.

mod direct_reply;
mod invalidation;
mod messages;
mod probe;
pub mod ranges;
mod read;
mod refresh;
mod setattr;
mod write;

pub use messages::*;

use super::call::{CallId, Clock, Verdict};
use quarry_common::ids::Version;
use ranges::{DatedRanges, Serial};
use std::time::Instant;

/// The state of a file's page cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PageState {
    /// The file has not been opened, so the kernel has no pages.
    #[default]
    None,
    /// All pages are from this version, and the kernel's size is not below that version's.
    Of(ContentVersion),
    /// Some pages may be older than others.
    Mixed,
}

/// What the kernel may have cached of a file's contents, and the work in progress on them.
#[derive(Debug, Default)]
pub struct FileState {
    pages: PageState,
    /// The oldest version in a lookup. The kernel may have ignored all later ones.
    oldest: Version,
    /// The newest version that a refresh or a local change has seen.
    newest: Version,
    /// A size that the kernel's does not exceed, even after it has applied all replies.
    size_bound: u64,
    /// The last `setattr` reply, until the file's lock has changed hands.
    unconfirmed: Option<Box<setattr::SizeReply>>,
    direct_reply: Option<Box<direct_reply::DirectReply>>,
    padding: DatedRanges,
    /// The pages that were read since `has_dropped` was set.
    refilled: DatedRanges,
    /// Whether pages may have been dropped since the last buffered write.
    has_dropped: bool,
    /// Whether a truncation or a probe has ever lowered the kernel's size.
    has_shrunk: bool,
    /// Whether the kernel's size may be wrong although the pages are right.
    needs_probe: bool,
    /// Whether the last probe could not reach the mount.
    cannot_probe: bool,
    /// Whether a write has ever passed through the page cache.
    was_written: bool,
    /// Whether the kernel has ever read pages.
    pub was_read: bool,
    /// Whether another client has changed the inode since the kernel cached it.
    pub is_shared: bool,
    /// The direct writes in progress. Unlike buffered ones, they do not keep the kernel from taking a size.
    direct_writes: u32,
    last_serial: Serial,
    /// Most cached files have none.
    work: Option<Box<Work>>,
}

/// The work in progress on a file.
#[derive(Debug, Default)]
struct Work {
    reads: Vec<read::Read>,
    /// The calls that wait for the reads from before a serial.
    after_reads: Vec<(CallId, Serial)>,
    writes: Vec<write::Write>,
    truncation: Option<setattr::Truncation>,
    invalidations: Vec<invalidation::Invalidation>,
    /// The [`Action::DropPages`], and the [`Action::Grow`] of writes, that have not returned.
    notifications: Vec<Serial>,
    refresh: Option<refresh::Refresh>,
    waiters: Vec<refresh::Waiter>,
    probe: Option<probe::Probe>,
    timer: Option<Instant>,
}

impl Work {
    fn is_done(&self) -> bool {
        self.reads.is_empty()
            && self.writes.is_empty()
            && self.truncation.is_none()
            && self.notifications.is_empty()
            && self.refresh.is_none()
            && self.waiters.is_empty()
            && self.probe.is_none()
    }

    fn is_revalidating(&self) -> bool {
        self.refresh.is_some() || self.probe.as_ref().is_some_and(probe::Probe::may_zero)
    }
}

impl FileState {
    /// The state of a file that is new to the kernel.
    pub fn new(version: Version) -> FileState {
        FileState {
            oldest: version,
            ..FileState::default()
        }
    }

    /// The state of a file that the kernel got from an earlier process. Anything may be cached of it.
    pub fn inherited() -> FileState {
        FileState {
            pages: PageState::Mixed,
            size_bound: u64::MAX,
            has_dropped: true,
            has_shrunk: true,
            was_written: true,
            was_read: true,
            ..FileState::default()
        }
    }

    /// Applies what the earlier process has saved for a takeover.
    pub fn restore(&mut self, pages: PageState, size_bound: u64) {
        self.pages = pages;
        self.size_bound = size_bound;
    }

    /// Handles an event, and returns what the driver must do.
    pub fn step(&mut self, event: Event<'_>, now: Instant) -> Vec<Action> {
        let mut step = Step {
            work: self.work.take().unwrap_or_default(),
            file: self,
            clock: Clock::at(now),
            actions: Vec::new(),
        };
        step.record(event);
        while step.advance() {}
        if !step.work.is_done() {
            let timer = step.clock.new_timer(&mut step.work.timer);
            step.actions.extend(timer.map(Action::WakeAt));
            step.file.work = Some(step.work);
        }
        step.actions
    }

    /// Whether no work is in progress.
    pub fn is_idle(&self) -> bool {
        self.work.is_none()
    }

    /// The state of the page cache.
    pub fn pages(&self) -> PageState {
        self.pages
    }

    /// Whether the kernel has ever had pages.
    pub fn may_have_pages(&self) -> bool {
        self.was_read || self.was_written
    }

    /// A size that the kernel's does not exceed.
    pub fn size_bound(&self) -> u64 {
        self.size_bound
    }

    /// Whether a revalidation has nothing to do, so that attributes of this state can be sent to the kernel.
    ///
    /// A change of size is not left to such a reply. The kernel may ignore it, or zero the last page for it when the file
    /// has long grown again (`fuse_change_attributes` in fs/fuse/inode.c).
    pub fn is_valid(&self, current: &Current) -> bool {
        let is_open = self.pages != PageState::None;
        let may_be_long =
            is_open && self.is_shared && !self.cannot_probe && self.size_bound > current.size;
        self.pages_match(current)
            && !may_be_long
            && !self.needs_probe
            && !self.work.as_deref().is_some_and(Work::is_revalidating)
    }

    fn pages_match(&self, current: &Current) -> bool {
        let may_grow_past_pages = self.is_shared || self.direct_writes > 0;
        match self.pages {
            PageState::None => self.oldest == current.contents.version,
            // The size includes uncommitted writes, so it can change without a new version.
            _ if may_grow_past_pages && self.exposes_padding(current.size) => false,
            pages => pages == PageState::Of(current.contents),
        }
    }

    fn exposes_padding(&self, size: u64) -> bool {
        self.padding.within(0..size).next().is_some()
    }

    /// Records a reply that may raise the kernel's size to `size`.
    pub fn raise_size_bound(&mut self, size: u64) {
        self.size_bound = self.size_bound.max(size);
        if let Some(reply) = &mut self.unconfirmed {
            reply.later_bound = reply.later_bound.max(size);
        }
        if let Some(probe) = self.work.as_mut().and_then(|work| work.probe.as_mut()) {
            probe.handle_raise(size);
        }
    }

    /// Records the version in the reply to a lookup.
    pub fn handle_lookup(&mut self, version: Version) {
        self.oldest = self.oldest.min(version);
    }

    /// Records the reply to an open. Returns whether the kernel may have a size that was already stale at its lookup.
    pub fn handle_opened(&mut self, contents: ContentVersion, keeps_pages: bool) -> bool {
        if self.pages != PageState::None {
            self.has_dropped |= !keeps_pages;
            return false;
        }
        self.pages = PageState::Of(contents);
        self.oldest != contents.version
    }

    /// Records the commit of a change that the kernel's pages already show.
    pub fn handle_own_change(&mut self, from: Version, to: Version) {
        self.newest = self.newest.max(to);
        if let PageState::Of(contents) = &mut self.pages
            && contents.version == from
        {
            contents.version = to;
        }
    }

    /// Records that the contents may have changed under the pages, also under those that are being refreshed.
    pub fn mark_stale(&mut self) {
        if self.pages != PageState::None {
            self.pages = PageState::Mixed;
        }
        if let Some(refresh) = self.work.as_mut().and_then(|work| work.refresh.as_mut()) {
            refresh.is_outdated = true;
        }
    }
}

/// One call of [`FileState::step`].
struct Step<'a> {
    file: &'a mut FileState,
    work: Box<Work>,
    clock: Clock,
    actions: Vec<Action>,
}

impl Step<'_> {
    fn record(&mut self, event: Event<'_>) {
        match event {
            Event::ReadBegun(call, range) => self.begin_read(call, range),
            Event::ReadFinished(call, end) => self.finish_read(call, end),
            Event::WriteBegun(call, request) => self.begin_write(call, request),
            Event::WriteStored(call) => self.handle_stored(call),
            Event::TruncationBegun(call) => self.begin_truncation(call),
            Event::TruncationCommitted(call) => self.handle_truncation_committed(call),
            Event::AttributesSet(call, result) => self.handle_attributes_set(call, result),
            Event::Ended(call) => {
                self.renew_direct_reply(call);
                self.renew_size_reply(call);
                self.work.reads.retain(|read| read.call != call);
                self.end_write(call);
                self.work.truncation.take_if(|running| running.call == call);
            }
            Event::Invalidate(call, range) => {
                self.invalidate([range], Some(call));
            }
            Event::Revalidate(call, current, need) => self.revalidate(call, current, need),
            Event::RevalidateLater => self.revalidate_later(),
            Event::AwaitReads(call) => {
                let serial = self.next_serial();
                self.work.after_reads.push((call, serial));
            }
            Event::Fetched(serial, current) => {
                self.handle_refresh_fetched(serial, current);
                self.handle_probe_fetched(serial, current);
            }
            Event::Notified(serial) => {
                self.work.notifications.retain(|sent| *sent != serial);
                self.handle_grown(serial);
            }
            Event::Probe(serial, event) => self.handle_probe_event(serial, event),
            Event::Deadline => {}
        }
    }

    /// Advances each kind of work once. Returns whether any has changed its state.
    fn advance(&mut self) -> bool {
        self.advance_invalidations()
            | self.advance_reads()
            | self.advance_writes()
            | self.advance_truncation()
            | self.advance_refresh()
            | self.advance_waiters()
            | self.advance_probe()
    }

    fn next_serial(&mut self) -> Serial {
        self.file.last_serial.0 += 1;
        self.file.last_serial
    }

    fn answer(&mut self, call: CallId, verdict: Verdict) {
        self.actions.push(Action::Answer(call, verdict));
    }

    /// [`FileState::raise_size_bound`], while this step holds the file's work.
    fn raise_size_bound(&mut self, size: u64) {
        self.file.raise_size_bound(size);
        if let Some(probe) = &mut self.work.probe {
            probe.handle_raise(size);
        }
    }

    /// [`FileState::mark_stale`], while this step holds the file's work.
    fn mark_stale(&mut self) {
        self.file.mark_stale();
        if let Some(refresh) = &mut self.work.refresh {
            refresh.is_outdated = true;
        }
    }
}
