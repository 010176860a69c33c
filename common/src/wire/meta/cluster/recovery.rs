//! Messages about checkpoints of the metadata, and about the recovery of a cluster after a restore.

use crate::ids::{ChunkId, DiskId, PgId, PoolId, ServerId, ShardId};
use crate::time::Nanos;
use crate::wire::meta::CommittedChunk;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// The limit on the chunks of one [`RecoveryOp::Referenced`].
pub const REFERENCED_CHUNKS_MAX: usize = 256;

/// A request about checkpoints or a restore.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RecoveryOp {
    /// Open to all users. → `Status`
    Status,
    /// An admin reads the next frame of a checkpoint. `None` begins one, at the current state. → `Frame`
    Export(Option<ExportCursor>),
    /// An admin has written and verified a checkpoint. → `Done`
    NoteCheckpoint(Checkpoint),
    /// An admin replaces or removes the schedule. → `Done`
    SetSchedule(Option<CheckpointSchedule>),
    /// An admin ends the hold on deletion. → `Done`
    Confirm {
        /// Whether to end the hold even if some disks have not been searched.
        force: bool,
    },
    /// A dataserver names the latest incarnation that it has followed. A restored cluster refuses its other requests with
    /// `NoLease` until it has sent this one on the same connection. → `Follow`
    Follow(Option<Incarnation>),
    /// A dataserver's disk has chunks of these placement groups. → `Done`
    Found {
        /// The disk.
        disk: DiskId,
        /// The pool.
        pool: PoolId,
        /// The number of groups that `groups` refers to.
        pg_count: u32,
        /// The groups.
        groups: Vec<PgId>,
    },
    /// A dataserver asks which of these chunks are referenced. → `Referenced`
    Referenced(Vec<(PoolId, ChunkId)>),
    /// A dataserver has searched a disk. → `Done`
    Searched {
        /// The disk.
        disk: DiskId,
        /// The deleted replicas that it recovered.
        recovered: u64,
    },
    /// A restored metaserver tells a former one to stop for good. Followers accept it too. → `Done`
    Supersede(Incarnation),
    /// Open to all users, from revision 3 on. → `Archive`
    #[doc(hidden)]
    Archive,
}

/// The reply to a [`RecoveryOp`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RecoveryReply {
    /// The request succeeded.
    Done,
    /// The state of checkpoints and of the last restore.
    Status(Box<RecoveryStatus>),
    /// A frame of a checkpoint file.
    Frame {
        /// The frame's payload.
        payload: Bytes,
        /// Where the next frame begins, unless this is the last.
        next: Option<ExportCursor>,
    },
    /// The orders for a dataserver.
    Follow(Orders),
    /// For each chunk, its committed length and CRC if it is referenced.
    Referenced(Vec<Option<CommittedChunk>>),
    /// The state of the metadata archive, if there is one.
    #[doc(hidden)]
    Archive(Option<ArchiveStatus>),
}

/// A position in a checkpoint that is being read from the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportCursor {
    /// The leader's number for the views of the state.
    pub export: u64,
    /// The shard whose records come next.
    pub shard: ShardId,
    /// The number of shards in the checkpoint.
    pub shards: u32,
    /// The index of the family.
    pub family: u8,
    /// The next key in it.
    pub key: Bytes,
    /// The records before it.
    pub records: u64,
}

/// The history that began with a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incarnation {
    /// The top 16 bits of its epochs and session ids. It rises if an earlier restore turns out to have used it.
    pub number: u16,
    /// When the restore ran. This identifies and orders restores.
    pub restored_at: Nanos,
}

/// The instructions of a restored cluster for a dataserver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Orders {
    /// The incarnation to follow.
    pub incarnation: Incarnation,
    /// Whether deletion is suspended.
    pub held: bool,
    /// Disks from this id on were created after the restore.
    pub new_disks_from: DiskId,
    /// The dataserver's disks that have been searched.
    pub searched: BTreeSet<DiskId>,
}

impl Orders {
    /// Whether a disk still has to report its chunks and recover deleted ones.
    pub fn must_search(&self, disk: DiskId) -> bool {
        disk < self.new_disks_from && !self.searched.contains(&disk)
    }
}

/// When and where the leader writes checkpoints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointSchedule {
    /// An absolute path on whichever metaserver leads.
    pub dir: String,
    /// The interval.
    pub every_seconds: u32,
    /// The [retention rule](crate::retention::Retention).
    pub keep: String,
}

/// A checkpoint that was written and verified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The time of the state in it.
    pub taken_at: Nanos,
    /// The metaserver that has the file, or `None` if an admin's command wrote it.
    pub server: Option<ServerId>,
    /// The file.
    pub path: String,
    /// The file's size.
    pub bytes: u64,
}

/// A schedule and its results.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleStatus {
    /// The schedule.
    pub schedule: CheckpointSchedule,
    /// When it was set.
    pub set_at: Nanos,
    /// The schedule's last checkpoint since `set_at`.
    pub last: Option<Checkpoint>,
    /// When and why its last run failed, if it did.
    pub failure: Option<(Nanos, String)>,
}

/// The progress of the metadata archive under the current leader.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveStatus {
    /// Every change that was acknowledged before this time can be restored.
    pub reaches: Option<Nanos>,
    /// The time since then, or since this leader began to archive.
    pub lag: Duration,
    /// Why the last attempt failed, if it did.
    pub failure: Option<String>,
}

/// The progress of the last restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreStatus {
    /// The current incarnation.
    pub incarnation: Incarnation,
    /// The time of the state that was restored.
    pub state_at: Nanos,
    /// Whether deletion is suspended until an admin confirms.
    pub held: bool,
    /// Whether the leader is still waiting for dataservers to connect or to search their disks.
    pub searching: bool,
    /// The number of disks that have been searched.
    pub searched: u32,
    /// The disks that have not, apart from those that were out before the restore.
    pub unsearched: Vec<DiskId>,
    /// The deleted replicas that the disks recovered.
    pub recovered: u64,
}

/// The state of checkpoints and of the last restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryStatus {
    /// The cluster's time.
    pub now: Nanos,
    /// The newest checkpoint, scheduled or not.
    pub newest: Option<Checkpoint>,
    /// The schedule.
    pub schedule: Option<ScheduleStatus>,
    /// The last restore.
    pub restore: Option<RestoreStatus>,
}
