//! Requests about scrubbing, from admins and dataservers.

use crate::error::{Code, Error, Result};
use crate::ids::{ChunkId, DiskId, PoolId, ServerId, Version};
use crate::time::Nanos;
use crate::wire::meta::{CodedChunk, CommittedChunk, Liveness};
use serde::{Deserialize, Serialize};

/// The default time within which every chunk is verified, in seconds: 14 days.
pub const DEFAULT_INTERVAL_SECONDS: u32 = 14 * 24 * 3600;

/// A disk is scrubbed in this many slices, each an equal range of chunk hashes.
pub const SLICES: u16 = 256;

/// The limit on the chunks of each disk in a [`ScrubOp::BadChunks`].
#[doc(hidden)]
pub const BAD_CHUNKS_MAX: usize = 256;

/// Checks an interval that an admin has chosen.
///
/// # Errors
/// `Invalid` outside of one minute to one year.
pub fn check_interval(seconds: u32) -> Result<()> {
    if (60..=366 * 24 * 3600).contains(&seconds) {
        return Ok(());
    }
    let text = "invalid scrub interval: expected one minute to one year, such as 14d";
    Err(Error::new(Code::Invalid, text))
}

/// A request about scrubbing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ScrubOp {
    /// Reports the state of every disk. Open to all users. → `Status`
    Status,
    /// An admin's change. → `Status`
    Change(ScrubChange),
    /// From a dataserver: the state of its disks. → `Orders`
    Report(Vec<ScrubReport>),
    /// From a dataserver: lists the referenced chunks in a range of orders. A chunk's order is its hash with the bits
    /// reversed, which a split of the placement groups does not change. → `Referenced`, or `Coded` for an erasure
    /// pool
    Referenced {
        /// The pool.
        pool: PoolId,
        /// The first order.
        first: u64,
        /// The last order, inclusive.
        last: u64,
    },
    /// From a dataserver, before a `Report` that counts bad replicas: their chunks. From revision 4 on. → `Noted`
    #[doc(hidden)]
    BadChunks(Vec<(DiskId, Vec<(PoolId, ChunkId)>)>),
    /// Open to all users, from revision 4 on. → `Unreadable`
    #[doc(hidden)]
    Unreadable,
    /// Names the chunks that `Unreadable` counts. Open to all users, from revision 6 on. → `UnreadableChunks`
    #[doc(hidden)]
    UnreadableChunks,
}

/// A change to the scope or the interval of scrubbing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScrubChange {
    /// Verifies everything on one disk, or on all, from now on.
    Start(Option<DiskId>),
    /// Withdraws the request for one disk, or for all. Automatic scrubbing continues.
    Stop(Option<DiskId>),
    /// Sets the time within which every chunk is verified, in seconds.
    SetInterval(u32),
}

/// The reply to a [`ScrubOp`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ScrubReply {
    /// The state of every disk.
    Status(ScrubStatus),
    /// The orders for the dataserver's disks. `None` below feature level 2, where nothing is scrubbed.
    Orders(Option<ScrubOrders>),
    /// A page of referenced chunks.
    Referenced {
        /// The chunks, by order.
        chunks: Vec<CommittedChunk>,
        /// The `first` of the next page, if there is one.
        next: Option<u64>,
    },
    /// A page of the referenced chunks of an erasure pool.
    Coded {
        /// The chunks, by order.
        chunks: Vec<CodedChunk>,
        /// The `first` of the next page, if there is one.
        next: Option<u64>,
    },
    /// The leader has the report.
    #[doc(hidden)]
    Noted,
    /// The effect of the bad replicas.
    #[doc(hidden)]
    Unreadable(Unreadable),
    /// The chunks that have no good replica on a disk that is up.
    #[doc(hidden)]
    UnreadableChunks {
        /// Some or all of them.
        chunks: Vec<(PoolId, ChunkId)>,
        /// Whether there may be others.
        is_incomplete: bool,
    },
}

/// The data that cannot be read because some of its replicas or fragments are bad, and the others are down.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unreadable {
    /// The chunks of which that is known.
    pub chunks: u64,
    /// Whether some data depends on disks that have not named all their bad replicas.
    pub may_be_more: bool,
}

/// The scrub orders for the disks of a dataserver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubOrders {
    /// The cluster's time.
    pub now: Nanos,
    /// The time within which every chunk is verified, in seconds.
    pub interval_seconds: u32,
    /// The latest request for each disk that has one, whether it is finished or not.
    pub requests: Vec<(DiskId, Version)>,
}

/// A disk's report on scrubbing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubReport {
    /// The disk.
    pub disk: DiskId,
    /// Everything on the disk was verified at this time or later. `None` until the first pass is complete.
    pub verified_since: Option<Nanos>,
    /// How many of the [`SLICES`] were ever verified.
    pub slices_verified: u16,
    /// Whether some slice has not been verified within the interval.
    pub is_overdue: bool,
    /// The pass for the latest request.
    pub run: Option<ScrubRun>,
    /// Bad replicas that scrubbing has ever found on this disk.
    pub found: u64,
    /// Replicas that are known to be bad or missing now, however they were found.
    pub bad: u64,
    /// The number of `bad` replicas for which no disk has a good one.
    pub lost: u64,
    /// Why the latest step failed. It is retried.
    pub error: Option<String>,
}

/// A pass over a disk that an admin has requested. Disks store it, so a change needs a new version of their record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubRun {
    /// The request.
    pub request: Version,
    /// When the pass began.
    pub started_at: Nanos,
    /// When its latest step ended.
    pub updated_at: Nanos,
    /// How many of the [`SLICES`] remain.
    pub slices_left: u16,
    /// Chunks verified.
    pub chunks: u64,
    /// Bytes read from the device.
    pub bytes: u64,
    /// Bad replicas found.
    pub found: u64,
}

/// The state of scrubbing in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubStatus {
    /// The cluster's time.
    pub now: Nanos,
    /// Whether the feature level allows scrubbing.
    pub is_enabled: bool,
    /// The time within which every chunk is verified, in seconds.
    pub interval_seconds: u32,
    /// The disks that are not out.
    pub disks: Vec<DiskScrub>,
}

/// The state of scrubbing on one disk, as the leader knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskScrub {
    /// The disk.
    pub disk: DiskId,
    /// The disk's dataserver.
    pub server: ServerId,
    /// Whether it is up.
    pub serves: Liveness,
    /// The latest request for it, unless that was withdrawn.
    pub request: Option<Version>,
    /// The disk's latest report. `None` if this leader has never had one.
    pub report: Option<ScrubReport>,
    /// Whether that report is at most a few seconds old.
    pub is_reporting: bool,
}

impl DiskScrub {
    /// The pass for the latest request, once the disk has begun it.
    pub fn run(&self) -> Option<ScrubRun> {
        let run = self.report.as_ref()?.run?;
        (Some(run.request) == self.request).then_some(run)
    }

    /// Whether a request is not known to be finished.
    pub fn is_pending(&self) -> bool {
        self.request.is_some() && self.run().is_none_or(|run| run.slices_left > 0)
    }
}

impl ScrubStatus {
    /// Everything in the cluster was verified at this time or later. `None` if some disk has not completed a pass, or
    /// has not reported.
    pub fn verified_since(&self) -> Option<Nanos> {
        let since = |disk: &DiskScrub| disk.report.as_ref()?.verified_since;
        self.disks.iter().map(since).min().flatten()
    }
}
