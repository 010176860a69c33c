//! The entries that one process of a mount leaves for the next.
//!
//! A later release reads what an earlier one wrote. So variants are only added, at the end, and never changed.

use crate::coherence::inodes::{HasXattrs, Place};
use quarry_client::{JournalEntry, SavedPart};
use quarry_common::ids::{Gid, InodeId, LockOwner, SessionId, Uid, Version};
use quarry_common::token::OpenFileToken;
use quarry_common::wire::meta::delegation::InodeRange;
use quarry_common::wire::meta::{FileKind, View};
use serde::{Deserialize, Serialize};

/// One fact about a mount. Handles and numbers are the kernel's.
#[derive(Debug, Serialize, Deserialize)]
pub enum Entry {
    /// The start of an unanswered request. [`crate::fuse::pending`] defines the counter.
    Request(Vec<u8>),
    /// An inode that the kernel has. The counter is its lookup count.
    Inode(InodeId),
    /// An inode in a snapshot that the kernel has. The counter is its lookup count.
    SnapshotInode(SavedSnapshotInode),
    /// A name in a directory that the kernel may have cached, or whose absence it may have.
    Name(InodeId, Vec<u8>),
    /// An open file. The counter is the uid that has opened it.
    File(SavedFile),
    /// An open directory.
    Dir(SavedDir),
    /// An open directory in a snapshot.
    SnapshotDir { handle: u64, number: u64 },
    /// A file with locks or unsynced writes. For locks, the counter is the session that holds them.
    Risk(FileKey, Risk),
    /// A file that has lost writes, which no call has reported yet.
    Unreported(InodeId),
    /// The entry that release 0.4.0 writes in place of [`Entry::TreeWithAudience`].
    Tree(Box<SavedTree>),
    /// An `O_TMPFILE` file.
    Unnamed { parent: InodeId, inode: InodeId },
    /// The latest session with a shard.
    Session(SessionId),
    /// State that is valid only while its process is paused.
    Paused(Box<Paused>),
    /// An owner that has locked ranges through a handle.
    Locker(u64, LockOwner),
    /// The client file, for the case that its path no longer works.
    ClientFile(SavedClientFile),
    /// A local UDP address, which the supervisor keeps open after a crash.
    Address(String),
    /// A tree of `-o writeback` whose changes release 0.5.0 has lost, or would lose in a crash.
    TreeWithAudience(Box<(SavedTree, Audience)>),
    /// An entry in the journal of `-o writeback`, with its key.
    Journal(u64, Box<JournalEntry>),
    /// A request that got `ESTALE`. The counter is the id of the kernel's retry, or 0 until that arrives.
    Refusal { thread: u32, request: u64 },
}

/// See [`Entry::TreeWithAudience`].
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedTree {
    root: InodeId,
    parent: InodeId,
    name: Vec<u8>,
    ranges: Vec<InodeRange>,
    reported_by: Vec<Reporter>,
}

/// The directories above a [`SavedTree`], and its users with the calls that have not reported its loss to them.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Audience {
    parents: Vec<InodeId>,
    owed: Vec<(Uid, Reporter)>,
}

/// A kind of call that reports the loss of a [`SavedTree`].
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Reporter {
    Sync,
    SyncAll,
    Rename,
}

impl SavedTree {
    /// The users to whom no sync of the mount point has reported the loss. Root stands for users who are unknown.
    pub fn uninformed(&self, audience: &Audience) -> Vec<Uid> {
        let owed = (audience.owed.iter()).filter(|(_, call)| *call == Reporter::SyncAll);
        let mut users: Vec<Uid> = owed.map(|(uid, _)| *uid).collect();
        if users.is_empty() && !self.reported_by.contains(&Reporter::SyncAll) {
            users.push(Uid(0));
        }
        users
    }
}

/// The text of a client file, with its private key.
#[derive(Clone, Serialize, Deserialize)]
pub struct SavedClientFile(pub String);

impl std::fmt::Debug for SavedClientFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a client file")
    }
}

/// State that is saved for a takeover only.
#[derive(Debug, Serialize, Deserialize)]
pub enum Paused {
    /// A session or the locks of a file.
    Client(SavedPart),
    /// The kernel's cache state for a batch of inodes.
    Inodes(Vec<SavedInode>),
    /// The entry that release 0.4.0 writes in place of [`Entry::Locker`].
    Lockers(u64, Vec<LockOwner>),
    /// The rest of the listing of a handle, from the first page that it keeps.
    Listing(u64, SavedListing),
    /// The name before a position of `-o export`.
    Position(Vec<u8>),
    /// A direct write that has failed, and that the kernel may still follow with a truncation.
    FailedWrite { handle: u64, offset: u64 },
}

/// Identifies a write buffer within one process. All handles of an inode share one, until it fails.
pub type FileKey = u64;

/// The file state that a crash may lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Risk {
    /// Writes that were acknowledged and are not durable.
    Writes,
    Locks,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct SavedFile {
    pub handle: u64,
    pub inode: InodeId,
    pub view: View,
    /// The flags of open(2).
    pub flags: i32,
    pub key: FileKey,
    pub is_lost: bool,
    pub tokens: Vec<OpenFileToken>,
    /// The incarnation of the cluster in which it was opened.
    pub incarnation: u16,
}

impl SavedFile {
    /// Whether it was opened for writing.
    pub fn is_written(&self) -> bool {
        self.flags & libc::O_ACCMODE != libc::O_RDONLY
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct SavedDir {
    pub handle: u64,
    pub inode: InodeId,
    /// The directory's version when it was opened.
    pub version: Version,
    /// Whether the kernel caches the listing that it reads through this handle.
    pub is_cached: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct SavedSnapshotInode {
    pub number: u64,
    pub view: View,
    pub inode: InodeId,
    pub parent: u64,
    pub xattrs: HasXattrs,
}

/// See the fields of the inode table.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedInode {
    pub inode: InodeId,
    pub place: Option<Box<Place>>,
    pub owners: Option<((Uid, Gid), Version)>,
    /// The version of all cached pages, if they have one.
    pub pages: Option<Version>,
    pub size_bound: u64,
    pub was_read: bool,
    pub is_shared: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct SavedListing {
    /// The number of the first entry, and the name before it.
    pub start: (u64, Option<Vec<u8>>),
    pub entries: Vec<(Vec<u8>, InodeId, FileKind)>,
    pub more: bool,
}
