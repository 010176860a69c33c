//! Namespace reads. Each read sees one consistent state of one shard.

#![expect(
    missing_docs,
    reason = "the doc of a variant or type explains its fields"
)]

use super::attr::{Attr, FileKind};
use super::history::removed::{Policy, Removed};
use super::history::schedule::Schedule;
use super::lock::{HeldLock, Lock};
use super::owners::TASKS_MAX;
use super::snapshot::{Settled, Snapshot, SnapshotUsage, Touched};
use crate::checksum::Crc;
use crate::ids::{ChunkId, ChunkOffset, FileOffset, InodeId, PoolId, SessionId, Version};
use crate::token::{Capability, OpenFileToken};
use crate::wire::bounds;
use serde::{Deserialize, Serialize};

/// The state that a read sees: the live tree or a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum View {
    /// The current state.
    #[default]
    Live,
    /// The tree below a snapshot's directory. Reads fail with `Stale` once the snapshot is deleted.
    Snapshot {
        /// The directory.
        dir: InodeId,
        /// The version of the snapshot.
        at: Version,
    },
}

/// A read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Read {
    /// Walks a path from `base`, following symbolic links (absolute ones from `/`). → `Resolved`
    Resolve {
        view: View,
        base: InodeId,
        /// At most 4096 bytes; empty for `base` itself.
        path: Vec<u8>,
        /// Whether a symbolic link at the end is followed.
        follow: bool,
    },
    /// Walks to the parent of the last name, which need not exist. → `Resolved`, whose `attr` is then missing
    ResolveParent {
        view: View,
        base: InodeId,
        path: Vec<u8>,
    },
    /// One name in one directory. → `Attr`
    Lookup {
        view: View,
        parent: InodeId,
        name: Vec<u8>,
    },
    /// Attributes of up to 4,096 inodes from one state. → `Attrs`
    Stat { view: View, inodes: Vec<InodeId> },
    /// Entries after a name, in byte order. → `Page`
    List {
        view: View,
        dir: InodeId,
        after: Option<Vec<u8>>,
        limit: u32,
        with_attrs: bool,
    },
    /// → `Bytes`
    ReadLink { view: View, inode: InodeId },
    /// Extents that touch bytes from `offset` on, up to `len` bytes and 4,096 extents. → `Extents`
    Extents {
        view: View,
        inode: InodeId,
        offset: FileOffset,
        len: u64,
    },
    /// → `Bytes`
    GetXattr {
        view: View,
        inode: InodeId,
        name: Vec<u8>,
    },
    /// → `Names`
    ListXattr { view: View, inode: InodeId },
    /// Recursive usage of a directory, from counters. → `Usage`
    Usage { view: View, dir: InodeId },
    /// The first lock that conflicts with a given one. → `Blocker`
    Blocker {
        view: View,
        inode: InodeId,
        session: SessionId,
        lock: Lock,
    },
    /// Checks the caller's access to an inode, given as `rwx` bits. → `Opened`
    Open {
        view: View,
        inode: InodeId,
        want: u8,
    },
    /// The paths of up to 256 inodes relative to a directory. For a file with several links, the first name
    /// is used. → `Paths`
    Paths {
        view: View,
        base: InodeId,
        inodes: Vec<InodeId>,
    },
    /// The snapshots of a directory that are newer than `after`, the oldest first: 1,000 at most. → `Snapshots`
    Snapshots { dir: InodeId, after: Version },
    /// The inodes and names modified between two snapshots, or between a snapshot and the live tree. The cost
    /// is proportional to the number of changes. → `Touched`
    Touched {
        dir: InodeId,
        older: Version,
        /// `None` for the present.
        newer: Option<Version>,
        /// The `next` of the page before.
        after: Option<Vec<u8>>,
    },
    /// The space used by the snapshots of a directory. → `SnapshotUsage`
    SnapshotUsage { dir: InodeId },
    /// Up to 1,000 restorable entries of a directory, which may itself be deleted, ordered by name and then
    /// oldest first. → `Removed`
    Removed {
        dir: InodeId,
        /// The last of the page before.
        after: Option<(Vec<u8>, Version)>,
    },
    /// The policy in effect for a directory. → `Policy`
    Policy { dir: InodeId },
    /// The schedules of a directory, or all for an admin. → `Schedules`
    Schedules { dir: Option<InodeId> },
    /// The directories of a tree that have settings of their own, and those that lead to them, its top included. → `Settled`
    Settled { dir: InodeId },
    /// A read for a gateway. → `Gateway`
    Gateway {
        view: View,
        read: super::GatewayRead,
    },
    /// A read that also locates the contents of small files. → `Files`
    Files {
        view: View,
        read: super::files::FileRead,
    },
    /// Completes a read that reached another shard.
    Border {
        view: View,
        read: super::border::BorderRead,
    },
    /// The quotas of a directory and of those above it, the nearest first. → `Quotas`
    Quotas { dir: InodeId },
    /// A page of all quotas, in the order of their directories' ids (superuser only). → `Quotas`
    AllQuotas { after: InodeId },
    /// The settings of up to 256 directories of one shard, apart from their redundancy policies. → `Settings`
    #[doc(hidden)]
    Settings { view: View, dirs: Vec<InodeId> },
    /// All redundancy policies, which shard 0 stores. → `Redundancies`
    #[doc(hidden)]
    Redundancies,
    /// Compares a file, from `offset` on, with its state in the snapshot `other` of the same directory. → `ChangedRanges`
    #[doc(hidden)]
    ChangedRanges {
        view: View,
        other: Version,
        inode: InodeId,
        offset: FileOffset,
    },
    /// Adds up a part of a tree by owner. → `Owners`
    #[doc(hidden)]
    Owners {
        view: View,
        #[serde(deserialize_with = "bounds::at_most::<_, _, TASKS_MAX>")]
        tasks: Vec<super::owners::Task>,
    },
}

impl Read {
    /// The state that this read sees.
    pub fn view(&self) -> View {
        match self {
            Read::Resolve { view, .. }
            | Read::ResolveParent { view, .. }
            | Read::Lookup { view, .. }
            | Read::Stat { view, .. }
            | Read::List { view, .. }
            | Read::ReadLink { view, .. }
            | Read::Extents { view, .. }
            | Read::GetXattr { view, .. }
            | Read::ListXattr { view, .. }
            | Read::Usage { view, .. }
            | Read::Paths { view, .. }
            | Read::Blocker { view, .. }
            | Read::Gateway { view, .. }
            | Read::Files { view, .. }
            | Read::Border { view, .. }
            | Read::Settings { view, .. }
            | Read::ChangedRanges { view, .. }
            | Read::Owners { view, .. }
            | Read::Open { view, .. } => *view,
            Read::Snapshots { .. }
            | Read::Touched { .. }
            | Read::SnapshotUsage { .. }
            | Read::Removed { .. }
            | Read::Policy { .. }
            | Read::Quotas { .. }
            | Read::AllQuotas { .. }
            | Read::Redundancies
            | Read::Schedules { .. }
            | Read::Settled { .. } => View::Live,
        }
    }
}

/// The reply to a read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ReadReply {
    /// The result of resolving a path.
    Resolved(Resolved),
    /// One inode.
    Attr(Attr),
    /// One result per requested inode.
    Attrs(Vec<Result<Attr, crate::Error>>),
    /// Some entries.
    Page(Page),
    /// A link's target or an attribute's value.
    Bytes(Vec<u8>),
    /// Names of extended attributes.
    Names(Vec<Vec<u8>>),
    /// A page of a file's extents.
    Extents(ExtentPage),
    /// Recursive usage of a directory.
    Usage {
        /// Bytes of files.
        bytes: u64,
        /// Everything but directories.
        files: u64,
        /// Directories.
        directories: u64,
        /// Bytes of deleted files that can still be restored.
        removed: u64,
    },
    /// The conflicting lock, if any.
    Blocker(Option<HeldLock>),
    /// Access is granted.
    Opened {
        /// The inode's attributes.
        attr: Attr,
        /// Authorizes further reads and writes. `None` if the caller always has access.
        opening: Option<OpenFileToken>,
    },
    /// One result per requested inode.
    Paths(Vec<Result<Vec<u8>, crate::Error>>),
    /// Snapshots of a directory.
    Snapshots(Vec<Snapshot>),
    /// One page of modified inodes and names.
    Touched {
        /// In no order, and some more than once.
        touched: Vec<Touched>,
        /// Where the next page begins, if there is one.
        next: Option<Vec<u8>>,
    },
    /// The space used by snapshots.
    SnapshotUsage(SnapshotUsage),
    /// Restorable entries.
    Removed(Vec<Removed>),
    /// The policy in effect.
    Policy(Policy),
    /// Schedules.
    Schedules(Vec<Schedule>),
    /// Directories with settings, and those above them.
    Settled(Vec<Settled>),
    /// The answer to a read for a gateway.
    Gateway(super::GatewayAnswer),
    /// Entries or a file, with the contents of small ones.
    Files(super::files::FileReply),
    /// The read reached another shard. The client library completes such a reply before it returns it.
    Border(Box<super::border::Border>),
    /// Inodes, described for a key listing.
    KeyEntries(Vec<super::key_listing::KeyEntry>),
    /// Quotas and their usage.
    Quotas(Vec<super::quota::QuotaStatus>),
    /// The directories that have settings.
    #[doc(hidden)]
    Settings(Vec<(InodeId, super::settings::DirectorySettings)>),
    /// Redundancy policies.
    #[doc(hidden)]
    Redundancies(Vec<super::convert::DirectoryPolicy>),
    #[doc(hidden)]
    ChangedRanges(super::mirror::ChangedRanges),
    #[doc(hidden)]
    Owners(super::owners::Owners),
}

/// The result of resolving a path.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Resolved {
    /// The directory of the last name (`/` for `/`).
    pub parent: Attr,
    /// The last name, after symbolic links; empty for `/` or the base itself.
    pub name: Vec<u8>,
    /// The attributes of the inode, if the name exists.
    pub attr: Option<Attr>,
}

/// Entries of a directory.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Page {
    /// In byte order of their names.
    pub entries: Vec<DirEntry>,
    /// Whether there are more after the last.
    pub more: bool,
}

/// A name in a directory.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DirEntry {
    /// The name.
    pub name: Vec<u8>,
    /// The inode that the name refers to.
    pub inode: InodeId,
    /// The inode's type.
    pub kind: FileKind,
    /// The inode's attributes, if they were requested.
    pub attr: Option<Attr>,
}

/// A page of a file's extents.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ExtentPage {
    /// The length of the file.
    pub size: u64,
    /// The version of its contents.
    pub data_version: Version,
    /// Ascending; between them are holes.
    pub extents: Vec<Extent>,
    /// Whether extents follow that were not sent: ask again from the end of the last.
    pub more: bool,
}

/// A range of a file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Extent {
    /// The offset in the file.
    pub offset: FileOffset,
    /// The length in bytes.
    pub len: u64,
    /// Where the data is stored.
    pub source: ExtentSource,
}

/// Where an extent's data is stored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ExtentSource {
    /// In a chunk.
    Chunk {
        /// The pool.
        pool: PoolId,
        /// The chunk.
        chunk: ChunkId,
        /// The offset in the chunk.
        offset: ChunkOffset,
        /// The committed length of the chunk.
        chunk_len: u32,
        /// The CRC of those bytes.
        chunk_crc: Crc,
        /// Authorizes reading the chunk.
        capability: Capability,
    },
    /// Inline in the metadata.
    Inline(#[serde(with = "crate::codec::byte_string")] Vec<u8>),
}
