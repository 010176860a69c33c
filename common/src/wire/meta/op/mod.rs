//! Namespace mutations. Each is one Raft command, applied atomically and exactly once.
#![expect(
    missing_docs,
    reason = "the doc of a variant or type explains its fields"
)]

pub(super) mod properties;
#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use properties::{AcrossShards, InList, OpFlag};

use super::attr::{Attr, NewMode, SetAttr};
use super::history::schedule::{Plan, Schedule, ScheduleChange};
use super::lock::Lock;
use super::read::View;
use super::snapshot::{Snapshot, SnapshotChange};
use super::transaction::{Outcome, Transaction};
use crate::ids::{ChunkId, FileOffset, Gid, InodeId, LockOwner, PoolId, ShardId, Uid, Version};
use crate::limits::{EXTENTS_PER_COMMAND_MAX, LIST_NAMES_MAX, XATTRS_MAX};
use crate::locks::LockKind;
use crate::time::Nanos;
use crate::token::{Capability, OpenFileToken, Receipt};
use crate::wire::bounds;
use serde::{Deserialize, Serialize};

/// The extended attribute that holds a directory's placement policy. Without it, or with a value other than
/// [`PLACEMENT_SPREAD`], a subdirectory is created in the shard of its parent.
pub const PLACEMENT_XATTR: &[u8] = b"user.quarry.placement";

/// The placement policy that spreads a directory's new direct subdirectories over all shards.
pub const PLACEMENT_SPREAD: &[u8] = b"spread";

/// The credentials against which permissions are checked.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Caller {
    /// The owner of new inodes.
    pub uid: Uid,
    /// The caller's groups. The first is the group of new inodes.
    pub gids: Vec<Gid>,
    /// Passes every permission check, as root does on a local disk.
    pub superuser: bool,
    /// The caller's open files, with their `rwx` access bits. The metaserver fills this in after it has
    /// verified the request's [open-file tokens](crate::token::OpenFileToken).
    pub opened: Vec<(InodeId, u8)>,
}

impl Caller {
    /// Whether the caller has the file open with all access bits in `want`.
    pub fn has_open(&self, inode: InodeId, want: u8) -> bool {
        let of_it = self.opened.iter().filter(|(of, _)| *of == inode);
        let may = of_it.fold(0, |all, (_, may)| all | may);
        want != 0 && may & want == want
    }
}

/// A namespace mutation. Names are 1 to 255 bytes, contain neither `/` nor NUL, and are not `.` or `..`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Op {
    /// Makes an empty regular file; without `exclusive`, an existing one is returned as it is. → `Attr`
    Create {
        parent: InodeId,
        name: Vec<u8>,
        mode: NewMode,
        exclusive: bool,
    },
    /// Makes a directory. → `Attr`
    Mkdir {
        parent: InodeId,
        name: Vec<u8>,
        mode: NewMode,
    },
    /// Makes a pipe, a socket or a device. → `Attr`
    MakeNode {
        parent: InodeId,
        name: Vec<u8>,
        mode: NewMode,
        kind: NodeKind,
    },
    /// Makes a symbolic link. → `Attr`
    Symlink {
        parent: InodeId,
        name: Vec<u8>,
        target: Vec<u8>,
        mtime: Option<Nanos>,
    },
    /// Gives a file another name. → `Attr`
    Link {
        inode: InodeId,
        parent: InodeId,
        name: Vec<u8>,
    },
    /// Removes a name of anything but a directory. → `Nothing`
    Unlink { parent: InodeId, name: Vec<u8> },
    /// Removes an empty directory. → `Nothing`
    Rmdir { parent: InodeId, name: Vec<u8> },
    /// Removes a directory tree (superuser only). The tree is unlinked at once and emptied later. Fails if it
    /// contains directories with snapshots, unless `snapshots` is set. → `Nothing`
    RemoveTree {
        parent: InodeId,
        name: Vec<u8>,
        snapshots: bool,
    },
    /// Moves a name. → `Nothing`
    Rename {
        from: InodeId,
        from_name: Vec<u8>,
        to: InodeId,
        to_name: Vec<u8>,
        mode: RenameMode,
    },
    /// Sets attributes. → `Attr`
    SetAttr { inode: InodeId, set: SetAttr },
    /// Sets an extended attribute. → `Nothing`
    SetXattr {
        inode: InodeId,
        name: Vec<u8>,
        value: Vec<u8>,
        mode: XattrMode,
    },
    /// Removes an extended attribute. → `Nothing`
    RemoveXattr { inode: InodeId, name: Vec<u8> },
    /// Creates or replaces a file with its contents in one step. → `Attr`
    Publish(Publish),
    /// Makes a regular file without a name, held by the session, in the slot of `parent`. → `Attr`
    CreateUnnamed { parent: InodeId, mode: NewMode },
    /// Writes ranges of a file. `size` makes it at least that long. → `Attr`
    CommitExtents {
        inode: InodeId,
        #[serde(deserialize_with = "bounds::at_most::<_, _, EXTENTS_PER_COMMAND_MAX>")]
        extents: Vec<NewExtent>,
        #[serde(deserialize_with = "bounds::at_most::<_, _, EXTENTS_PER_COMMAND_MAX>")]
        receipts: Vec<Receipt>,
        size: Option<u64>,
        mtime: Option<Nanos>,
    },
    /// Appends to a file. The offsets of the extents are relative to its end when the command is
    /// applied. → `Appended`
    Append {
        inode: InodeId,
        #[serde(deserialize_with = "bounds::at_most::<_, _, EXTENTS_PER_COMMAND_MAX>")]
        extents: Vec<NewExtent>,
        #[serde(deserialize_with = "bounds::at_most::<_, _, EXTENTS_PER_COMMAND_MAX>")]
        receipts: Vec<Receipt>,
        len: u64,
    },
    /// Makes a range of a file share the chunks of another (reflink). → `Attr`
    Clone(CloneRange),
    /// Gives the session chunk ids to write. → `Range`
    GrantRange { pool: PoolId, count: u32 },
    /// Applies operations atomically if all expectations hold. The limit is 1,000, or 10,000 if they only
    /// move and remove names. Lists cannot nest. → `List`
    List {
        #[serde(deserialize_with = "bounds::at_most::<_, _, LIST_NAMES_MAX>")]
        expectations: Vec<Expectation>,
        #[serde(deserialize_with = "bounds::flat::<_, _, LIST_NAMES_MAX>")]
        ops: Vec<Op>,
    },
    /// Locks a file or a range for the session, replacing the owner's locks in that range. Fails with
    /// `Locked` on a conflict and, if `waits` is set, also while earlier waiters are queued. → `Attr`
    Lock {
        inode: InodeId,
        lock: Lock,
        waits: bool,
    },
    /// Releases an owner's locks in a range. → `Nothing`
    Unlock {
        inode: InodeId,
        kind: LockKind,
        owner: LockOwner,
        start: u64,
        end: u64,
    },
    /// Takes a snapshot of a directory; not in a list. → `Snapshot`
    TakeSnapshot { dir: InodeId, name: Vec<u8> },
    /// Changes or deletes a snapshot; not in a list. → `Nothing`
    ChangeSnapshot {
        dir: InodeId,
        at: Version,
        change: SnapshotChange,
    },
    /// Restores a deleted entry under its old name or another unused one. A directory that was empty when it
    /// was removed is restored empty. → `Attr`
    Undelete {
        dir: InodeId,
        name: Vec<u8>,
        /// The version of its removal.
        at: Version,
        to: InodeId,
        to_name: Vec<u8>,
    },
    /// Sets how long entries deleted below a directory can be restored, in seconds. `None` inherits from the
    /// parent. → `Attr`
    SetUndelete { dir: InodeId, seconds: Option<u32> },
    /// Adds a snapshot schedule to a directory. → `Schedule`
    AddSchedule { dir: InodeId, plan: Plan },
    /// Changes or removes a schedule. → `Nothing`
    ChangeSchedule {
        dir: InodeId,
        number: Version,
        change: ScheduleChange,
    },
    /// Deletes an unnamed file of the session. Does nothing if the session does not hold the inode. → `Nothing`
    ReleaseUnnamed { inode: InodeId },
    /// Ends the undelete period of a deleted entry now. Fails with `NotEmpty` for a directory that was emptied entry by
    /// entry, as long as one of those entries can be restored. → `Nothing`
    PurgeRemoved {
        dir: InodeId,
        name: Vec<u8>,
        /// The version of its removal.
        at: Version,
    },
    /// Applies changes to paths atomically if all conditions hold; not in a list. → `Transacted`
    Transact(Transaction),
    /// Obtains, uses or returns a delegation; not in a list. → `Delegation` or `Nothing`
    Delegation(super::delegation::DelegationOp),
    /// Acquires, uses or ends a write lease.
    Lease(super::LeaseOp),
    /// Like `List`, unless the caller's call with this key was applied in the last ten minutes, in any session. A single
    /// operation may also be one that cannot be in a list. → `List`, or `Nothing` for a repetition
    Once {
        key: super::CallKey,
        #[serde(deserialize_with = "bounds::at_most::<_, _, LIST_NAMES_MAX>")]
        expectations: Vec<Expectation>,
        #[serde(deserialize_with = "bounds::flat::<_, _, LIST_NAMES_MAX>")]
        ops: Vec<Op>,
    },
    /// Like `Publish`, but `parent` is the root and `name` an absolute path. A final symbolic link is followed. → `Attr`
    PublishPath(Publish),
    /// Puts or deletes an object by bucket and key. → `Attr` or `Nothing`
    Object(super::object::ObjectOp),
    /// Like `Mkdir`, but in this shard whatever the parent's placement. `Invalid` if there is no such shard. → `Attr`
    MkdirInShard {
        parent: InodeId,
        name: Vec<u8>,
        mode: NewMode,
        shard: ShardId,
    },
    /// Changes the quota of a directory (superuser only). → `Nothing`
    SetQuota {
        dir: InodeId,
        change: super::quota::QuotaChange,
    },
    /// A change at a path without symbolic links. Its reply depends on the change.
    #[doc(hidden)]
    Direct(Box<super::direct::DirectOp>),
    /// Replaces the plan of a schedule, except for its backup target. → `Schedule`
    #[doc(hidden)]
    SetSchedule {
        dir: InodeId,
        number: Version,
        plan: Box<Plan>,
    },
}

/// The type of special file that `MakeNode` creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeKind {
    /// A named pipe.
    Fifo,
    /// A Unix socket.
    Socket,
    /// A character device with its numbers in Linux's encoding.
    CharDevice(u64),
    /// A block device with its numbers in Linux's encoding.
    BlockDevice(u64),
}

/// How a rename treats an existing target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replaces it, as POSIX says.
    Replace,
    /// Fails with `Exists`.
    NoReplace,
    /// Swaps the names, which must both exist.
    Exchange,
}

/// How `SetXattr` treats an existing value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum XattrMode {
    /// Creates or replaces the value.
    Set,
    /// Fails with `Exists` if the attribute exists.
    Create,
    /// Fails with `NoAttribute` if the attribute is missing.
    Replace,
}

/// Creates or replaces a file with its contents in one step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Publish {
    /// The directory.
    pub parent: InodeId,
    /// The name in it.
    pub name: Vec<u8>,
    /// Permission bits; an unnamed inode's own are replaced too.
    pub mode: NewMode,
    /// Last change of the contents; the time of the operation if left out.
    pub mtime: Option<Nanos>,
    /// Whether an existing file may be replaced. A directory never is.
    pub replace: bool,
    /// Extended attributes, set in the same step.
    #[serde(deserialize_with = "bounds::at_most::<_, _, XATTRS_MAX>")]
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The file's contents.
    pub contents: Contents,
}

/// The contents of a published file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Contents {
    /// A list of extents, with the receipts of their chunks.
    Extents {
        size: u64,
        #[serde(deserialize_with = "bounds::at_most::<_, _, EXTENTS_PER_COMMAND_MAX>")]
        extents: Vec<NewExtent>,
        #[serde(deserialize_with = "bounds::at_most::<_, _, EXTENTS_PER_COMMAND_MAX>")]
        receipts: Vec<Receipt>,
    },
    /// The contents of an unnamed inode of the session.
    Unnamed(InodeId),
    /// The contents of another file. `TooBig` if its extents exceed the limit of one command.
    Shared(super::files::SharedContents),
}

/// A range of a file to be written. It crosses no multiple of 64 MiB, and ranges do not overlap.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewExtent {
    /// The offset in the file (in `Append`, relative to its end).
    pub offset: FileOffset,
    /// Bytes, at least 1.
    pub len: u64,
    /// Where the bytes are.
    pub source: Source,
}

/// Where the bytes of a new extent are.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Source {
    /// In a chunk that `receipts[receipt]` of the same operation is for.
    Chunk { receipt: u32, chunk_offset: u32 },
    /// Inline in the metadata: at most 256 bytes, or 16 KiB for a staged write to an existing file.
    Inline(#[serde(with = "crate::codec::byte_string")] Vec<u8>),
    /// Zeros that take no space.
    Hole,
    /// A hole that never extends the file. Any part beyond the current end is ignored.
    Punch,
}

/// Makes a range of one file share the chunks of a range of another.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CloneRange {
    /// The view of the source file.
    pub view: View,
    /// The source file.
    pub from: InodeId,
    /// The offset in the source.
    pub from_offset: FileOffset,
    /// The length in bytes, clamped to the end of the source.
    pub len: u64,
    /// The destination: a named file, or an unnamed one of the session.
    pub to: InodeId,
    /// The offset in the destination.
    pub to_offset: FileOffset,
}

/// A precondition of an atomic list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Expectation {
    /// The inode's record.
    Inode {
        inode: InodeId,
        modified_at: Version,
    },
    /// The inode's contents.
    Data {
        inode: InodeId,
        data_version: Version,
    },
    /// The name refers to this inode, or does not exist if `None`.
    Dentry {
        parent: InodeId,
        name: Vec<u8>,
        inode: Option<InodeId>,
    },
    /// No extent in the range is newer.
    Range {
        inode: InodeId,
        offset: FileOffset,
        len: u64,
        unchanged_since: Version,
    },
}

/// A run of chunk ids that one session may write and commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// The pool.
    pub pool: PoolId,
    /// The first id.
    pub first: ChunkId,
    /// The number of consecutive ids, all in one slot.
    pub count: u32,
}

/// A range and the right to write its chunks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RangeGrant {
    /// The ids.
    pub range: Range,
    /// The right to write them.
    pub capability: Capability,
}

/// The reply to a mutation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum OpReply {
    /// Done.
    Nothing,
    /// The inode afterwards.
    Attr(Attr),
    /// The offset at which the data was appended.
    Appended { offset: FileOffset, attr: Attr },
    /// Chunk ids. The leader adds the capability to the reply. It is not stored.
    Range(RangeGrant),
    /// One reply per operation of a list.
    List(#[serde(deserialize_with = "bounds::flat::<_, _, LIST_NAMES_MAX>")] Vec<OpReply>),
    /// A new file, open for its creator regardless of its mode. The leader signs the token.
    Made { attr: Attr, opening: OpenFileToken },
    /// A snapshot that was taken.
    Snapshot(Snapshot),
    /// The new or changed schedule.
    Schedule(Schedule),
    /// Whether a transaction was committed.
    Transacted(Outcome),
    /// A file and its new write lease.
    Leased {
        attr: Attr,
        lease: Box<super::WriteLease>,
    },
    /// The reply to an operation on a delegation.
    Delegation(super::delegation::DelegationReply),
}
