//! The events that the core of a file receives, and the actions that it returns.

use super::ranges::Serial;
use crate::coherence::call::{CallId, Verdict};
use quarry_common::ids::Version;
use std::ops::Range;
use std::time::Instant;

/// A version of a file's contents as the kernel's page cache sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContentVersion {
    /// The file's data version.
    pub version: Version,
    /// The client's count of failed writes at that time. Lost bytes exist only in the kernel's pages, so a loss makes the
    /// pages stale.
    pub losses: u64,
}

/// The state of a file according to the client.
#[derive(Clone, Copy, Debug)]
pub struct Current {
    pub contents: ContentVersion,
    /// The size, with uncommitted writes.
    pub size: u64,
    /// Whether appends were uncommitted while it was fetched. The kernel's size includes them, and `size` may not.
    pub is_appending: bool,
}

/// The path of a write through the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePath {
    /// Through the page cache, under the file's lock.
    Buffered,
    /// Past the page cache. With libaio or io_uring, it does not hold the file's lock.
    Direct,
    /// The write-back of a mapping's dirty pages.
    Mapped,
}

/// A write request.
#[derive(Clone, Copy, Debug)]
pub struct WriteRequest<'a> {
    pub path: WritePath,
    /// For an append, this is only the kernel's size.
    pub offset: u64,
    pub data: &'a [u8],
    pub is_append: bool,
    /// Whether a write-back of a shared mapping may zero the file's last page past the kernel's size.
    pub may_be_mapped: bool,
}

/// What a revalidation waits for, besides the invalidation of stale pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// A size that is not too low, until the deadline of an acknowledgement.
    Growth,
    /// The exact size and the end of its zeroing, until that deadline or until a local call is found to be in the way.
    Acknowledgement,
    /// The exact size, which the caller goes on to use.
    Size,
    /// The exact size, and that no later write can be refused for a probe.
    Lock,
}

/// Something that has happened to a file. The core answers each event that has a [`CallId`] with one [`Action::Answer`],
/// unless noted.
#[derive(Debug)]
pub enum Event<'a> {
    /// An attempt to read these pages begins. An answer before [`Event::ReadFinished`] cancels the attempt.
    ReadBegun(CallId, Range<u64>),
    /// The attempt has found data up to this offset.
    ReadFinished(CallId, u64),
    /// A write has arrived, and asks to be stored.
    WriteBegun(CallId, WriteRequest<'a>),
    /// The client has the write's data, and the request asks to reply.
    WriteStored(CallId),
    /// A truncation has arrived. It gets no answer.
    TruncationBegun(CallId),
    /// A truncation is committed, and asks to go on to [`Event::AttributesSet`].
    TruncationCommitted(CallId),
    /// A `setattr` with this result asks to reply. The same step answers it.
    AttributesSet(CallId, Current),
    /// A call has sent its reply, or was cancelled. It gets no answer.
    Ended(CallId),
    /// A call wants these pages to be written back and dropped.
    Invalidate(CallId, Range<u64>),
    /// A call wants the kernel's pages and size to be at least as new as this state.
    Revalidate(CallId, Current, Need),
    /// The file may have changed, but no call waits for its revalidation.
    RevalidateLater,
    /// A call waits for the replies to the reads that are in flight.
    AwaitReads(CallId),
    /// The result of [`Action::Fetch`], or `None` if the file is closed or has failed.
    Fetched(Serial, Option<Current>),
    /// An [`Action::DropPages`] or [`Action::Grow`] has returned.
    Notified(Serial),
    /// A report from the probe of this [`ProbeAction::Open`].
    Probe(Serial, ProbeEvent),
    /// The time of an [`Action::WakeAt`] has come.
    Deadline,
}

/// A report from a probe.
#[derive(Debug)]
pub enum ProbeEvent {
    /// The probe has a descriptor of the file.
    Opened,
    /// The mount cannot be reached at its mount point, for example after a lazy unmount.
    Failed,
    /// The probe holds the file's lock until this call is answered.
    Locked(CallId),
    /// A lookup asks to reply with `size`. After [`Verdict::Refuse`], the driver makes the kernel ignore the reply.
    Asked {
        call: CallId,
        size: u64,
        kernel_size: u64,
    },
    /// The kernel's size, for an [`ProbeAction::Measure`].
    Measured(Serial, u64),
    /// A lookup has returned, and the kernel had this size afterwards.
    Returned(Serial, u64),
}

/// IO for the driver.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// Wakes a call.
    Answer(CallId, Verdict),
    /// Invalidates the attributes, which also makes the kernel ignore those in the replies that it awaits.
    InvalidateAttributes,
    /// Invalidates pages and the attributes. It blocks on locked pages, and writes dirty ones back.
    DropPages(Serial, Vec<Range<u64>>),
    /// Raises the kernel's size to the end of the range, and then waits for the lock of the range's first page.
    Grow(Serial, Range<u64>),
    /// Gets the file's [`Current`] state.
    Fetch(Serial),
    /// Commands the probe with this serial.
    Probe(Serial, ProbeAction),
    /// Starts a timer.
    WakeAt(Instant),
}

/// A command for a probe.
#[derive(Debug, PartialEq, Eq)]
pub enum ProbeAction {
    /// Opens the file under a hidden name.
    Open,
    /// Waits for the file's lock.
    Lock,
    /// Looks the hidden name up again.
    LookUp(Serial),
    /// Reads the kernel's size while that lookup has not returned.
    Measure(Serial),
    /// Ends the probe.
    Close,
}
