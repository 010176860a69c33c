//! Reads of the namespace. Each sees one state.

#![expect(
    missing_docs,
    reason = "the doc of a variant or type explains its fields"
)]

use super::attr::{Attr, FileKind};
use super::lock::{HeldLock, Lock};
use super::removed::{Policy, Removed};
use super::schedule::Schedule;
use super::snapshot::{Settled, Snapshot, SnapshotUsage, Touched};
use crate::checksum::Crc;
use crate::ids::{ChunkId, ChunkOffset, FileOffset, InodeId, PoolId, SessionId, Version};
use crate::token::{Capability, OpenFileToken};
use serde::{Deserialize, Serialize};

/// What a read reads from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum View {
    /// The current state.
    #[default]
    Live,
    /// A snapshot: what is below its directory, as it was. `Stale` if the snapshot is gone.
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
    /// What is below a directory, from counters. → `Usage`
    Usage { view: View, dir: InodeId },
    /// The first lock that excludes one that a session might want. → `Blocker`
    Blocker {
        view: View,
        inode: InodeId,
        session: SessionId,
        lock: Lock,
    },
    /// Whether the caller may do all this with an inode: bits of a class of a mode. → `Opened`
    Open {
        view: View,
        inode: InodeId,
        want: u8,
    },
    /// The paths of up to 256 inodes from a directory on, without a slash before them. Of several names of a file the first
    /// counts. → `Paths`
    Paths {
        view: View,
        base: InodeId,
        inodes: Vec<InodeId>,
    },
    /// The snapshots of a directory that are newer than `after`, the oldest first: 1,000 at most. → `Snapshots`
    Snapshots { dir: InodeId, after: Version },
    /// What may differ between two snapshots of a directory, or one and the present, in time that follows from how much was changed in
    /// between. → `Touched`
    Touched {
        dir: InodeId,
        older: Version,
        /// `None` for the present.
        newer: Option<Version>,
        /// The `next` of the page before.
        after: Option<Vec<u8>>,
    },
    /// What is kept for the snapshots of a directory. → `SnapshotUsage`
    SnapshotUsage { dir: InodeId },
    /// What was removed from a directory, also from one that was removed, and can be had back: 1,000 at most, in the order of the names,
    /// then the oldest first. → `Removed`
    Removed {
        dir: InodeId,
        /// The last of the page before.
        after: Option<(Vec<u8>, Version)>,
    },
    /// What counts for a directory. → `Policy`
    Policy { dir: InodeId },
    /// The schedules of a directory, or all for an admin. → `Schedules`
    Schedules { dir: Option<InodeId> },
    /// The directories of a tree that have settings of their own, and those that lead to them, its top included. → `Settled`
    Settled { dir: InodeId },
}

impl Read {
    /// What it reads from.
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
            | Read::Open { view, .. } => *view,
            Read::Snapshots { .. }
            | Read::Touched { .. }
            | Read::SnapshotUsage { .. }
            | Read::Removed { .. }
            | Read::Policy { .. }
            | Read::Schedules { .. }
            | Read::Settled { .. } => View::Live,
        }
    }
}

/// What a read replies.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ReadReply {
    /// The end of a path.
    Resolved(Resolved),
    /// One inode.
    Attr(Attr),
    /// One answer an inode asked for.
    Attrs(Vec<Result<Attr, crate::Error>>),
    /// Some entries.
    Page(Page),
    /// A link's target or an attribute's value.
    Bytes(Vec<u8>),
    /// Names of extended attributes.
    Names(Vec<Vec<u8>>),
    /// Where contents are.
    Extents(ExtentPage),
    /// What is below a directory.
    Usage {
        /// Bytes of files.
        bytes: u64,
        /// Everything but directories.
        files: u64,
        /// Directories.
        directories: u64,
        /// Bytes of files that were removed and can be had back.
        removed: u64,
    },
    /// A lock that excludes another, if there is one.
    Blocker(Option<HeldLock>),
    /// It may.
    Opened {
        /// What it is.
        attr: Attr,
        /// Lets a file be read and written from now on; missing for who may in any case.
        opening: Option<OpenFileToken>,
    },
    /// One answer an inode asked for.
    Paths(Vec<Result<Vec<u8>, crate::Error>>),
    /// Snapshots of a directory.
    Snapshots(Vec<Snapshot>),
    /// One page of what may differ.
    Touched {
        /// In no order, and some more than once.
        touched: Vec<Touched>,
        /// Where the next page begins, if there is one.
        next: Option<Vec<u8>>,
    },
    /// What is kept for snapshots.
    SnapshotUsage(SnapshotUsage),
    /// What can be had back.
    Removed(Vec<Removed>),
    /// What counts.
    Policy(Policy),
    /// Schedules.
    Schedules(Vec<Schedule>),
    /// Directories with settings, and those above them.
    Settled(Vec<Settled>),
}

/// The end of a path.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Resolved {
    /// The directory of the last name (`/` for `/`).
    pub parent: Attr,
    /// The last name, after symbolic links; empty for `/` or the base itself.
    pub name: Vec<u8>,
    /// What it leads to, if it exists.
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
    /// What it leads to.
    pub inode: InodeId,
    /// What that is.
    pub kind: FileKind,
    /// If asked for.
    pub attr: Option<Attr>,
}

/// Where a range of a file is.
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
    /// The first byte's place in the file.
    pub offset: FileOffset,
    /// Bytes.
    pub len: u64,
    /// Where they are.
    pub source: ExtentSource,
}

/// Where the bytes of a range are.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ExtentSource {
    /// In a chunk.
    Chunk {
        /// The pool.
        pool: PoolId,
        /// The chunk.
        chunk: ChunkId,
        /// The first byte's place in it.
        offset: ChunkOffset,
        /// The committed length of the chunk.
        chunk_len: u32,
        /// The CRC of those bytes.
        chunk_crc: Crc,
        /// The right to read it.
        capability: Capability,
    },
    /// Here.
    Inline(Vec<u8>),
}
