//! Delegations: a session's exclusive right to a directory that it has just created, or to directories that it has
//! adopted, and to everything that it creates in them.
//!
//! The holder makes changes locally and commits them later, in ordered batches. Every inode that it creates has an id
//! from the delegation's ranges.

use crate::ids::{InodeId, SessionId};
use crate::limits::LIST_OPS_MAX;
use crate::time::Nanos;
use crate::token::OpenFileToken;
use crate::wire::bounds;
use crate::wire::meta::{Attr, NewMode, Op};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Delegations of one session. Beyond this, directories are created without one.
pub const DELEGATIONS_PER_SESSION_MAX: usize = 64;

/// Delegations in the cluster. Every metaserver keeps them in memory.
pub const DELEGATIONS_MAX: usize = 4_096;

/// Inode ids in one range. Ids that the holder does not use are never used.
pub const DELEGATED_INODES_MAX: u32 = 65_536;

/// Ranges of one delegation.
pub const DELEGATED_RANGES_MAX: usize = 64;

/// Directories above a delegated one. The delegation lists them all.
pub const DELEGATED_DEPTH_MAX: usize = 128;

/// Entries of a directory that can be adopted. The state machine reads the inode of each.
pub const ADOPTED_ENTRIES_MAX: u64 = 4_096;

/// Steps in one batch, and open files for which it requests tokens.
pub const BATCH_STEPS_MAX: usize = LIST_OPS_MAX;

/// The leader answers a [`RecallPoll`] after this long at the latest. It is well below the client's timeout per attempt.
pub const RECALL_POLL_WAIT: Duration = Duration::from_secs(1);

/// One attempt of a read or a snapshot waits this long for a recall. A scheduled snapshot then takes what is committed.
pub const RECALL_READ_WAIT: Duration = Duration::from_millis(1_200);

/// A holder requests no new delegation for this long after a recall, so that the waiting client gets its turn.
pub const RECALL_BACKOFF: Duration = Duration::from_secs(2);

/// Obtains, uses or returns a delegation. A delegation is named by its root: the directory that it began with, or an
/// id without an inode if it adopts directories.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum DelegationOp {
    /// Like [`Op::Mkdir`], and delegates the new directory if possible. → [`DelegationReply::Made`]
    Mkdir {
        /// The directory above.
        parent: InodeId,
        /// The new name.
        name: Vec<u8>,
        /// The permission bits.
        mode: NewMode,
        /// The size of the first range, 1 to [`DELEGATED_INODES_MAX`].
        inodes: u32,
    },
    /// Adds a range above the earlier ones. Fails with `TooBig` beyond [`DELEGATED_RANGES_MAX`].
    /// → [`DelegationReply::Reserved`]
    Reserve {
        /// The delegation.
        root: InodeId,
        /// The size of the range, 1 to [`DELEGATED_INODES_MAX`].
        inodes: u32,
    },
    /// Commits changes. → [`DelegationReply::Applied`]
    Batch(Batch),
    /// Ends delegations. Those that the session does not hold are ignored. → `Nothing`
    Return {
        /// The delegations.
        #[serde(deserialize_with = "bounds::at_most::<_, _, DELEGATIONS_PER_SESSION_MAX>")]
        roots: Vec<InodeId>,
    },
    /// Delegates the names in a directory that exists, but not its subdirectories. Fails with `Changed` if the directory
    /// is in use or unsuitable. From feature level 5 on. → [`DelegationReply::Adopted`]
    Adopt {
        /// The directory.
        dir: InodeId,
        /// Delegations of the session that may take it. Unless one can, it starts a new one.
        #[serde(deserialize_with = "bounds::at_most::<_, _, DELEGATIONS_PER_SESSION_MAX>")]
        join: Vec<InodeId>,
        /// The size of a new delegation's first range, 1 to [`DELEGATED_INODES_MAX`].
        inodes: u32,
    },
}

/// Changes of one caller in a delegated tree, applied in order and atomically.
///
/// A refused batch changes nothing and leaves the delegation in place. The code is `Stale` if the session does not hold
/// the delegation, `TooBig` if the batch must be split, and otherwise that of the refused step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Batch {
    /// The delegation.
    pub root: InodeId,
    /// The changes.
    #[serde(deserialize_with = "bounds::flat::<_, _, BATCH_STEPS_MAX>")]
    pub steps: Vec<BatchStep>,
    /// Files in the tree that are still open, with their access bits. The reply has a token for each.
    #[serde(deserialize_with = "bounds::at_most::<_, _, BATCH_STEPS_MAX>")]
    pub open: Vec<(InodeId, u8)>,
    /// Whether the delegation ends with this batch.
    pub is_last: bool,
}

/// One change in a [`Batch`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BatchStep {
    /// The time that the holder has shown for the change. It is clamped to the lifetime of the delegation so far.
    pub time: Nanos,
    /// The id of the inode that `op` creates, and `None` if it creates none. Ids must ascend from step to step and from
    /// batch to batch, which proves them unused.
    pub new_inode: Option<InodeId>,
    /// `Create`, `Mkdir`, `MakeNode`, `Symlink`, `Publish` with extents, `Link`, `Unlink`, `Rmdir`, `Rename`, `SetAttr`,
    /// `SetXattr`, `RemoveXattr`, `CommitExtents` or `Append`. Every inode that it names must be in the tree. Of an
    /// adopted directory, only the names and the times can change.
    pub op: Op,
}

/// Consecutive inode ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeRange {
    /// The first id.
    pub first: InodeId,
    /// The number of ids.
    pub count: u32,
}

impl InodeRange {
    /// Whether the id is in the range.
    pub fn contains(&self, inode: InodeId) -> bool {
        let offset = inode.0.checked_sub(self.first.0);
        offset.is_some_and(|offset| offset < u64::from(self.count))
    }
}

/// The data with which the holder of a new delegation predicts the results of its changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// Ids for new inodes.
    pub inodes: InodeRange,
    /// The number of directories above the root.
    pub depth: u32,
    /// The default ACL that the root has inherited, as the value of its extended attribute.
    pub default_acl: Option<Vec<u8>>,
}

/// The usage that a delegation may add. It is reserved in every quota above.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allowance {
    /// The lengths of files and symbolic links.
    pub bytes: u64,
    /// Inodes, including directories.
    pub files: u64,
}

impl Allowance {
    /// The allowance outside quotas.
    pub const UNLIMITED: Allowance = Allowance {
        bytes: u64::MAX,
        files: u64::MAX,
    };

    /// The remainder after `used`, or `None` if that exceeds the allowance.
    pub fn less(self, used: Allowance) -> Option<Allowance> {
        Some(Allowance {
            bytes: self.bytes.checked_sub(used.bytes)?,
            files: self.files.checked_sub(used.files)?,
        })
    }
}

/// A directory that has joined a delegation. The holder lists its entries.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Adoption {
    /// The delegation.
    pub root: InodeId,
    /// The ids and the allowance of the delegation, if it is new.
    pub start: Option<(InodeRange, Allowance)>,
    /// The directory's attributes.
    pub attr: Attr,
    /// The directory's extended attributes, including ACLs.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The metaserver's time.
    pub time: Nanos,
}

/// The reply to a [`DelegationOp`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum DelegationReply {
    /// The directory was created.
    Made {
        /// The new directory's attributes.
        attr: Attr,
        /// `None` if it is not delegated.
        grant: Option<Box<Grant>>,
    },
    /// More ids.
    Reserved(InodeRange),
    /// The batch is committed.
    Applied {
        /// One token per entry of [`Batch::open`], signed by the leader.
        openings: Vec<OpenFileToken>,
    },
    /// The directory is delegated.
    Adopted(Box<Adoption>),
}

/// Waits until one of a session's delegations is recalled, for [`RECALL_POLL_WAIT`] at most. A holder always has one
/// poll outstanding. Fails with `SessionLost` once the session has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecallPoll {
    /// The holder.
    pub session: SessionId,
    /// Delegations that the holder is already returning. They do not end the wait and are not listed again.
    #[serde(deserialize_with = "bounds::at_most::<_, _, DELEGATIONS_PER_SESSION_MAX>")]
    pub returning: Vec<InodeId>,
}
