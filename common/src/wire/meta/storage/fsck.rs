//! Admin requests for `quarry fsck`, and the search for the files that use given chunks.
//!
//! The client drives every job, and each request does a bounded amount of work on the leader.

use crate::checksum::Crc;
use crate::ids::{ChunkId, Epoch, InodeId, PgId, PoolId};
use crate::time::Nanos;
use crate::token::Capability;
use crate::wire::meta::CommittedChunk;
use serde::{Deserialize, Serialize};

/// The limit on the chunks of a [`Selection`].
pub const SELECTION_LEN_MAX: usize = 65_536;

/// The limit on the chunks of an [`FsckOp::Lookup`].
pub const LOOKUP_LEN_MAX: usize = 8_192;

/// The limit on the repairs that a restore lists. Each has at most two paths, and all must fit into a message.
const REPAIRS_LISTED_MAX: usize = 400;

/// A request of an admin. Only [`FsckOp::CorrectCounts`] changes anything.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum FsckOp {
    /// A page of the referenced chunks in a slice of a pool. → `Chunks`
    Chunks {
        /// The pool.
        pool: PoolId,
        /// A placement group and the `pg_count` that it belongs to, which need not be the pool's.
        slice: (PgId, u32),
        /// The `next` of the previous page.
        from: Option<ChunkId>,
    },
    /// Asks which of the given chunks are referenced. → `Chunks`
    Lookup {
        /// The pool.
        pool: PoolId,
        /// At most [`LOOKUP_LEN_MAX`] chunks.
        chunks: Vec<ChunkId>,
    },
    /// A page of the files that use the selected chunks. → `Files`
    Files {
        /// The chunks.
        selection: Selection,
        /// The `next` of the previous page.
        from: Option<Vec<u8>>,
    },
    /// Starts or continues the recount with this number, which the client chooses at random. → `Counts`
    Recount(u64),
    /// Applies the safe corrections that a finished recount found. Needs feature level 2. → `Done`
    CorrectCounts(u64),
    /// Compares a page of this shard's remote entries and shadows with the other shards. → `Borders`
    Borders {
        /// The `next` of the previous page.
        from: Option<Vec<u8>>,
    },
    /// How the last restore reconciled the shards. → `Reconciliation`
    #[doc(hidden)]
    Reconciliation,
}

/// The reply to an [`FsckOp`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum FsckReply {
    /// Referenced chunks.
    Chunks(ChunkPage),
    /// Files. One with many extents can end a page and begin the next.
    Files {
        /// The files, possibly none.
        files: Vec<FileUse>,
        /// Where the next page begins, if there is one.
        next: Option<Vec<u8>>,
    },
    /// The result of a recount, or `None` if it needs further requests.
    Counts(Option<WrongCounts>),
    /// The request succeeded.
    Done,
    /// Records on which two shards disagree.
    Borders {
        /// One count for each, none of them repairable.
        wrong: Vec<WrongCount>,
        /// Where the next page begins, if there is one.
        next: Option<Vec<u8>>,
    },
    /// The report, unless there was no restore or it did not reconcile shards.
    #[doc(hidden)]
    Reconciliation(Option<Reconciliation>),
}

/// The changes with which a restore made shards from different moments agree.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reconciliation {
    /// The time of the restore, which identifies its incarnation.
    pub restored_at: Nanos,
    /// The time of each shard's last change in the source.
    pub ends: Vec<Nanos>,
    /// The number of repairs.
    pub repairs: u64,
    /// How many of them are of the kind [`RepairKind::Lost`].
    pub lost: u64,
    /// The most serious repairs, ordered by kind.
    pub listed: Vec<Repair>,
}

impl Reconciliation {
    /// Counts a repair, and lists it unless the list is full of more serious ones.
    pub fn add(&mut self, kind: RepairKind, path: Vec<u8>, now_at: Option<Vec<u8>>) {
        self.repairs += 1;
        self.lost += u64::from(kind == RepairKind::Lost);
        let index = self.listed.partition_point(|repair| repair.kind <= kind);
        self.listed.insert(index, Repair { kind, path, now_at });
        self.listed.truncate(REPAIRS_LISTED_MAX);
    }
}

/// A path on which the shards disagreed.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repair {
    /// The outcome.
    pub kind: RepairKind,
    /// The path according to one of the shards.
    pub path: Vec<u8>,
    /// The path after the restore, if the file has moved.
    pub now_at: Option<Vec<u8>>,
}

/// The outcome of a [`Repair`], the most serious first.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RepairKind {
    /// The inode's shard ends before its creation, or its pool no longer exists.
    Lost,
    /// A shard lacks its part of the snapshot.
    SnapshotDeleted,
    /// The inode was moved to `/lost+found`.
    Orphaned,
    /// The entry was removed, because the inode has another name.
    Moved,
    /// The directory lacked the inode's entry.
    Relinked,
    /// The entry was removed, because the inode is deleted.
    Deleted,
    /// A name that can be undeleted was moved to `/lost+found`.
    DeletedOrphan,
}

/// Referenced chunks of one pool.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ChunkPage {
    /// The chunks, possibly none.
    pub chunks: Vec<CommittedChunk>,
    /// Where the next page begins, if there is one.
    pub next: Option<ChunkId>,
    /// Authorizes the caller to inspect the pool's chunks on the dataservers.
    pub capability: Capability,
    /// The epoch of the leader's map after the chunks were read.
    pub epoch: Epoch,
    /// In an erasure pool, the CRCs of the fragments of each of `chunks`, by index. Empty in a replicated pool.
    pub fragment_crcs: Vec<Vec<Crc>>,
}

/// The chunks whose files are searched for. Each has a rank, whose meaning is up to the caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selection {
    /// At most [`SELECTION_LEN_MAX`] chunks.
    Chunks(Vec<(PoolId, ChunkId, u8)>),
    /// For each pool, one rank per placement group of the caller's map. Groups of rank 0 are not selected.
    Groups(Vec<(PoolId, Vec<u8>)>),
}

/// A file that uses selected chunks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileUse {
    /// The file.
    pub inode: InodeId,
    /// The file's primary path, the path that it was removed from, or a path through `.snapshot`. Empty if it has no name.
    pub path: Vec<u8>,
    /// Why the file exists.
    pub kept: Kept,
    /// The highest rank among its selected chunks.
    pub rank: u8,
    /// The bytes of the file that are in selected chunks.
    pub bytes: u64,
    /// The first of its chunks with that rank.
    pub chunk: (PoolId, ChunkId),
}

impl FileUse {
    /// Adds `later` if it describes further extents of the same file, and returns it otherwise.
    pub fn absorb(&mut self, later: FileUse) -> Option<FileUse> {
        if (self.inode, self.kept) != (later.inode, later.kept) {
            return Some(later);
        }
        self.bytes = self.bytes.saturating_add(later.bytes);
        if later.rank > self.rank {
            (self.rank, self.chunk, self.path) = (later.rank, later.chunk, later.path);
        }
        None
    }
}

/// Why a file exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kept {
    /// The file has a path.
    Live,
    /// The file was removed, and undelete can restore it.
    Removed,
    /// Only snapshots show these contents.
    Snapshot,
    /// The file has no name: it is open, being uploaded or waiting to be purged.
    Unnamed,
}

impl Kept {
    /// The stable name for JSON output.
    pub fn name(self) -> &'static str {
        match self {
            Kept::Live => "live",
            Kept::Removed => "removed",
            Kept::Snapshot => "snapshot",
            Kept::Unnamed => "unnamed",
        }
    }
}

/// The result of a recount.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrongCounts {
    /// The counts that are wrong.
    pub found: Vec<WrongCount>,
    /// Whether there are more than one recount can list.
    pub more: bool,
}

/// A stored count that differs from the records that it summarizes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrongCount {
    /// The owner of the count.
    pub subject: Subject,
    /// Which count it is.
    pub count: Count,
    /// The stored value.
    pub recorded: i128,
    /// The value that the records add up to.
    pub counted: i128,
    /// The path of an inode, if it has one.
    pub path: Vec<u8>,
    /// Whether it can be corrected without a risk to data.
    pub repairable: bool,
}

/// The owner of a count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Subject {
    /// The whole cluster.
    Cluster,
    /// A file or directory.
    Inode(InodeId),
    /// A chunk.
    Chunk(PoolId, ChunkId),
}

/// A count in the metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Count {
    /// The cluster's chunks that have lost their last reference.
    UnreferencedChunks,
    /// The cluster's chunks that are pending deletion.
    PendingDeletes,
    /// The extents that refer to a chunk.
    References,
    /// The bytes of those extents.
    ReferencedBytes,
    /// The names of an inode.
    Links,
    /// The names of an inode that undelete can restore.
    RemovedNames,
    /// The bytes that are kept for those names.
    KeptBytes,
    /// The entries of a directory.
    Entries,
    /// The directories among them.
    Subdirectories,
    /// The extents of a file.
    Extents,
    /// The bytes of those extents.
    StoredBytes,
    /// The bytes of the names of an inode's extended attributes.
    XattrNameBytes,
    /// The bytes of the files below a directory.
    UsageBytes,
    /// The files below a directory.
    UsageFiles,
    /// The directories below a directory.
    UsageDirectories,
    /// The bytes that undelete keeps below a directory.
    UsageRemovedBytes,
    /// The remote entries of an inode that both the directory's shard and the inode's shard have.
    RemoteEntries,
    /// The shadows of a directory that agree with the directory's own shard.
    Shadows,
}

impl Count {
    /// The stable name for JSON output.
    pub fn name(self) -> &'static str {
        match self {
            Count::UnreferencedChunks => "unreferenced_chunks",
            Count::PendingDeletes => "pending_deletes",
            Count::References => "references",
            Count::ReferencedBytes => "referenced_bytes",
            Count::Links => "links",
            Count::RemovedNames => "removed_names",
            Count::KeptBytes => "kept_bytes",
            Count::Entries => "entries",
            Count::Subdirectories => "subdirectories",
            Count::Extents => "extents",
            Count::StoredBytes => "stored_bytes",
            Count::XattrNameBytes => "xattr_name_bytes",
            Count::UsageBytes => "usage_bytes",
            Count::UsageFiles => "usage_files",
            Count::UsageDirectories => "usage_directories",
            Count::UsageRemovedBytes => "usage_removed_bytes",
            Count::RemoteEntries => "remote_entries",
            Count::Shadows => "shadows",
        }
    }
}
