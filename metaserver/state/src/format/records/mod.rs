//! The record formats of the namespace. Each record is a version byte followed by its fields in order.
//!
//! The field order is the format, so a changed record needs a new version and a [`Previous`] for the old one. Unknown
//! trailing bytes are preserved when an inode is rewritten.

pub(crate) mod quota;

use super::hidden::is_kept;
use super::shard_set::ShardSet;
use quarry_common::ids::{ChunkId, ChunkOffset, FileOffset, Gid, InodeId, PoolId, Uid, Version};
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{Attr, FileKind};
use quarry_common::{Code, Error, Result, codec};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

mod chunk;
#[cfg(test)]
mod golden;
mod mover;
mod past;
mod previous;
#[cfg(test)]
mod released;

pub use chunk::{ChunkRecord, Storage};
pub(crate) use past::SnapshotRange;
pub use previous::Previous;

/// A value of the state.
pub trait Record: Serialize + DeserializeOwned {
    /// The record's name in error messages.
    const WHAT: &'static str;
    /// The format version: its first byte.
    const VERSION: u8 = 1;
    /// The released version before [`Record::VERSION`], if there is one.
    const PREVIOUS: Option<Previous<Self>> = None;

    /// Bytes that follow the fields.
    fn unknown(&self) -> &[u8] {
        &[]
    }

    /// Stores trailing bytes. By default they are rejected, because rewriting the record would lose them.
    fn keep_unknown(&mut self, bytes: &[u8]) -> Result<()> {
        Err(Error::new(
            Code::TooNew,
            format!(
                "{} has {} bytes that this program does not understand: use a newer quarry",
                Self::WHAT,
                bytes.len()
            ),
        ))
    }

    /// The bytes in the newest version. The state machine writes [`Record::to_bytes_at`].
    fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = codec::encode_record(Self::VERSION, self);
        bytes.extend_from_slice(self.unknown());
        bytes
    }

    /// The bytes in the newest version that every server of a cluster at `level` can read.
    fn to_bytes_at(&self, level: FeatureLevel) -> Vec<u8> {
        match Self::PREVIOUS {
            Some(previous) if level < previous.replaced_at => (previous.write)(self, level),
            _ => self.to_bytes(),
        }
    }

    /// Reads the bytes of any released version. Fails with `TooNew` or `Malformed`.
    fn from_bytes(bytes: &[u8]) -> Result<Self> {
        let older = Self::PREVIOUS.map(|previous| previous.read);
        let (mut record, len) = codec::decode_record_with(Self::WHAT, Self::VERSION, bytes, older)?;
        if len < bytes.len() {
            record.keep_unknown(&bytes[len..])?;
        }
        Ok(record)
    }
}

/// The flags of an inode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Flags(pub u32);

impl Flags {
    /// The inode cannot be changed.
    pub const IMMUTABLE: Flags = Flags(1);
    /// The inode can only grow.
    pub const APPEND_ONLY: Flags = Flags(2);
    /// The inode has an access ACL.
    pub const HAS_ACL: Flags = Flags(4);
    /// The inode has a default ACL.
    pub const HAS_DEFAULT_ACL: Flags = Flags(8);
    /// The inode has a record in `atimes`. Otherwise its access time is its creation time.
    pub const HAS_ATIME: Flags = Flags(16);
    /// The inode is unreachable and partly purged, and is treated as deleted.
    pub const PURGED: Flags = Flags(32);
    /// The inode has file capabilities, which a write clears.
    pub const HAS_CAPABILITIES: Flags = Flags(64);
    /// The flags that mirror the presence of extended attributes.
    pub const OF_XATTRS: Flags = Flags(4 | 8 | 64);
    /// The inode is listed as a file that may have ranges of many small extents.
    pub const FRAGMENTED: Flags = Flags(256);
    /// The inode is this shard's [shadow](crate::shards::border) of a directory in another shard.
    pub const SHADOW: Flags = Flags(512);
    /// The bytes after its fields begin with its [quota](InodeRecord::quota).
    pub const HAS_QUOTA: Flags = Flags(4096);
    /// [`InodeRecord::past`] consists of ranges.
    pub(crate) const PAST_RANGES: Flags = Flags(8192);

    /// Whether all bits of `flag` are set.
    pub fn has(self, flag: Flags) -> bool {
        self.0 & flag.0 == flag.0
    }

    /// Sets or clears the bits of `flag`.
    pub fn set(&mut self, flag: Flags, on: bool) {
        self.0 = if on { self.0 | flag.0 } else { self.0 & !flag.0 };
    }
}

/// `inodes`: a file, directory or other object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeRecord {
    /// The file type.
    pub kind: FileKind,
    /// Permission bits, 0 to 0o7777.
    pub mode: u16,
    /// The owner.
    pub uid: Uid,
    /// The group.
    pub gid: Gid,
    /// Bytes of a file.
    pub size: u64,
    /// Bytes of a file that are not holes.
    pub stored: u64,
    /// The number of hard links. A directory has 1, or 0 once it is removed. See [`InodeRecord::links_shown`].
    pub links: u32,
    /// Last change of the contents.
    pub mtime: Nanos,
    /// Last change of anything.
    pub ctime: Nanos,
    /// The creation time.
    pub btime: Nanos,
    /// The numbers of a device, in Linux's encoding. For a directory, see [`InodeRecord::shadowed_by`].
    pub device: u64,
    /// The target of a symbolic link. From level 3 on, a regular file without a name has its last directory here.
    pub target: Vec<u8>,
    /// The flags.
    pub flags: Flags,
    /// The directory of its primary name; the inode itself if it has none.
    pub parent: InodeId,
    /// The inode's primary name. For an inode without links or the top of a removed tree, see [`InodeRecord::removed_name`].
    pub name: Vec<u8>,
    /// The version at which it was made.
    pub created: Version,
    /// The version at which this record was last written.
    pub modified_at: Version,
    /// The version at which its visible contents last changed.
    pub data_version: Version,
    /// Records in `extents`.
    pub extents: u64,
    /// Names in a directory.
    pub entries: u64,
    /// Directories among them.
    pub subdirectories: u64,
    /// Snapshots that hold it through names it no longer has, in one of two encodings. `past_ranges` reads both.
    pub past: Vec<Version>,
    /// The storage policy; 0 is inherited.
    pub policy: u32,
    /// The project it is counted for; 0 is none.
    pub project: u32,
    /// The time before which the inode cannot be deleted. Zero means no retention.
    pub retain_until: Nanos,
    /// Truncations whose extents are not removed yet, ascending in offset.
    pub trims: Vec<Trim>,
    /// The version at which a range last became a hole. Expectations on ranges check it, because a hole has no extent
    /// to carry a version.
    pub holes_at: Version,
    /// The version at which it lost its last name; `None` while it has one or a session holds it. It is an orphan if no
    /// name can be restored.
    pub orphaned_at: Option<Version>,
    /// The length of the list of its extended attribute names, each with a terminating NUL.
    pub xattr_names_len: u32,
    /// The version at which it was linked into the directory of its primary name: snapshots of that directory hold it
    /// only if they are newer.
    pub linked_at: Version,
    /// The number of its removed names that can be restored: see [`crate::namespace::undelete`].
    pub removed_names: u32,
    /// The undelete period of this directory and its descendants, in seconds. `None` inherits the parent's.
    pub undelete: Option<u32>,
    /// Trailing bytes: the quota, if any, and fields of a newer release.
    #[serde(skip)]
    pub unknown: Vec<u8>,
}

/// A truncation: extents that begin at `from` or later and were written at `at` or before read as
/// zeros, until they are removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trim {
    /// The new end of the file.
    pub from: FileOffset,
    /// The version of the truncation.
    pub at: Version,
}

impl Record for InodeRecord {
    const WHAT: &'static str = "an inode record";
    const VERSION: u8 = 2;

    fn unknown(&self) -> &[u8] {
        &self.unknown
    }

    fn keep_unknown(&mut self, bytes: &[u8]) -> Result<()> {
        self.unknown = bytes.to_vec();
        Ok(())
    }
}

impl InodeRecord {
    /// A new inode without a name, not yet written.
    pub fn new(
        kind: FileKind,
        mode: u16,
        uid: Uid,
        gid: Gid,
        version: Version,
        time: Nanos,
    ) -> InodeRecord {
        InodeRecord {
            kind,
            mode: mode & 0o7777,
            uid,
            gid,
            size: 0,
            stored: 0,
            links: 0,
            mtime: time,
            ctime: time,
            btime: time,
            device: 0,
            target: Vec::new(),
            flags: Flags::default(),
            parent: InodeId(0),
            name: Vec::new(),
            created: version,
            modified_at: version,
            data_version: version,
            extents: 0,
            entries: 0,
            subdirectories: 0,
            past: Vec::new(),
            policy: 0,
            project: 0,
            retain_until: Nanos(0),
            trims: Vec::new(),
            holes_at: Version(0),
            orphaned_at: None,
            xattr_names_len: 0,
            linked_at: Version(0),
            removed_names: 0,
            undelete: None,
            unknown: Vec::new(),
        }
    }

    /// Whether it is a directory.
    pub fn is_directory(&self) -> bool {
        self.kind == FileKind::Directory
    }

    /// Whether it is a shadow of a directory in another shard.
    pub fn is_shadow(&self) -> bool {
        self.flags.has(Flags::SHADOW)
    }

    /// The other shards that keep a shadow of this directory. They are stored in `device`, which a directory does not
    /// use otherwise, so that every operation has them at hand without a read.
    pub fn shadowed_by(&self) -> ShardSet {
        if self.is_directory() { ShardSet(self.device) } else { ShardSet::EMPTY }
    }

    /// Sets the shards that shadow this directory.
    pub fn set_shadowed_by(&mut self, shards: ShardSet) {
        debug_assert!(self.is_directory() && !self.is_shadow());
        self.device = shards.0;
    }

    /// For a deleted inode that can be restored: the key in `removed` of the name to which its bytes are charged.
    pub fn removed_name(&self) -> Option<&[u8]> {
        let is_removed = self.links == 0 || is_kept(self.parent);
        (is_removed && !self.name.is_empty()).then_some(&self.name)
    }

    /// The link count for `stat`. A directory counts its name, its `.` and its subdirectories.
    pub fn links_shown(&self) -> u32 {
        match self.kind {
            FileKind::Directory if self.links > 0 => {
                u32::try_from(self.subdirectories).map_or(u32::MAX, |count| count.saturating_add(2))
            }
            _ => self.links,
        }
    }

    /// The `stat` attributes. `atime` is the recorded access time, if there is one.
    pub fn attr(&self, inode: InodeId, atime: Option<Nanos>) -> Attr {
        let size = match self.kind {
            FileKind::Directory => self.entries,
            FileKind::Symlink => self.target.len() as u64,
            _ => self.size,
        };
        Attr {
            inode,
            kind: self.kind,
            mode: self.mode,
            uid: self.uid,
            gid: self.gid,
            size,
            stored: self.stored,
            links: self.links_shown(),
            device: if self.is_directory() { 0 } else { self.device },
            mtime: self.mtime,
            ctime: self.ctime,
            atime: atime.unwrap_or(self.btime),
            btime: self.btime,
            parent: if self.name.is_empty() && inode != InodeId::ROOT {
                inode
            } else {
                self.parent
            },
            data_version: self.data_version,
            modified_at: self.modified_at,
            has_xattrs: self.xattr_names_len > 0,
            has_acl: self.flags.0 & (Flags::HAS_ACL.0 | Flags::HAS_DEFAULT_ACL.0) != 0,
        }
    }
}

/// `dentries`: the target of a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DentryRecord {
    /// The inode.
    pub inode: InodeId,
    /// The target's file type.
    pub kind: FileKind,
    /// The version at which the name was made, or got this inode.
    pub modified_at: Version,
    /// Trailing bytes: the [`dead_since`](super::keys::dead_since) prefix if a snapshot held the directory, and from
    /// level 4 on the mover.
    #[serde(skip)]
    pub filed: Vec<u8>,
}

impl Record for DentryRecord {
    const WHAT: &'static str = "a directory entry";

    fn unknown(&self) -> &[u8] {
        &self.filed
    }

    fn keep_unknown(&mut self, bytes: &[u8]) -> Result<()> {
        self.filed = bytes.to_vec();
        Ok(())
    }
}

/// `names`: marks that an inode has this name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameRecord {
    /// The version at which this name was linked into its directory: see [`InodeRecord::linked_at`].
    pub linked_at: Version,
}

impl Record for NameRecord {
    const WHAT: &'static str = "a name of an inode";
    const VERSION: u8 = 2;
}

/// `extents`: where a range of a file is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtentRecord {
    /// The length in bytes.
    pub len: u64,
    /// Where the bytes are stored.
    pub source: ExtentSource,
    /// The version at which these bytes were written; trimming the extent does not change it.
    pub modified_at: Version,
}

/// Where the bytes of a stored extent are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExtentSource {
    /// In a chunk.
    Chunk {
        /// The pool.
        pool: PoolId,
        /// The chunk.
        chunk: ChunkId,
        /// The offset of the first byte in the chunk.
        offset: ChunkOffset,
    },
    /// In this record: up to 256 bytes, or 16 KiB for a staged extent.
    Inline(#[serde(with = "codec::byte_string")] Vec<u8>),
}

impl ExtentSource {
    /// The source of the `len` bytes after the first `skipped`, which lie within the extent.
    pub(crate) fn slice(&self, skipped: u64, len: u64) -> ExtentSource {
        match self {
            ExtentSource::Chunk {
                pool,
                chunk,
                offset,
            } => ExtentSource::Chunk {
                pool: *pool,
                chunk: *chunk,
                // Fits: an extent ends within its chunk.
                offset: ChunkOffset(offset.0.saturating_add(skipped as u32)),
            },
            ExtentSource::Inline(bytes) => {
                let end = (skipped + len).min(bytes.len() as u64) as usize;
                ExtentSource::Inline(bytes[(skipped as usize).min(end)..end].to_vec())
            }
        }
    }
}

impl Record for ExtentRecord {
    const WHAT: &'static str = "an extent";
}

/// `xattrs`: the value of an extended attribute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct XattrRecord {
    /// The value, at most 64 KiB.
    pub value: Vec<u8>,
    /// The version at which it was set.
    pub modified_at: Version,
}

impl Record for XattrRecord {
    const WHAT: &'static str = "an extended attribute";
}

/// `atimes`: the last recorded access.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AtimeRecord {
    /// The access time.
    pub atime: Nanos,
    /// When the access time was last set explicitly, or zero if never. Reports of earlier reads are ignored.
    pub set_at: Nanos,
}

impl Record for AtimeRecord {
    const WHAT: &'static str = "an access time";
}

/// `usage`: the recursive usage of a directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageRecord {
    /// Bytes of files. A few sparse files can overflow 64 bits.
    pub bytes: u128,
    /// Everything but directories.
    pub files: u64,
    /// Directories.
    pub directories: u64,
    /// Bytes of deleted files that can still be restored.
    pub removed: u128,
}

impl Record for UsageRecord {
    const WHAT: &'static str = "the usage of a directory";
    const VERSION: u8 = 2;
}

/// `system`: a number: the last version, the next sequence, the epoch, ...
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NumberRecord(pub u64);

impl Record for NumberRecord {
    const WHAT: &'static str = "a system counter";
}

/// `system`: marks an inode as an orphan. The key holds the inode and the version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrphanRecord;

impl Record for OrphanRecord {
    const WHAT: &'static str = "an orphan";
}
