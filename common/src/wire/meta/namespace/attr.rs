//! Inode attributes as `stat` reports them, and the attributes that can be set.

use crate::ids::{Gid, InodeId, Uid, Version};
use crate::time::Nanos;
use serde::{Deserialize, Serialize};

/// The type of an inode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum FileKind {
    /// A regular file.
    #[default]
    File,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
    /// A named pipe.
    Fifo,
    /// A Unix socket.
    Socket,
    /// A character device.
    CharDevice,
    /// A block device.
    BlockDevice,
}

/// The attributes of an inode, as `stat` reports them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attr {
    /// The inode.
    pub inode: InodeId,
    /// The file type.
    pub kind: FileKind,
    /// Permission bits, 0 to 0o7777.
    pub mode: u16,
    /// The owner.
    pub uid: Uid,
    /// The group.
    pub gid: Gid,
    /// The length of a file or of a symlink's target in bytes; for a directory, the number of entries.
    pub size: u64,
    /// Bytes of a file that are not holes.
    pub stored: u64,
    /// The link count; for a directory, two plus the number of subdirectories.
    pub links: u32,
    /// The major and minor device numbers, in Linux's encoding.
    pub device: u64,
    /// Last change of the contents.
    pub mtime: Nanos,
    /// Last change of the contents or attributes.
    pub ctime: Nanos,
    /// Last access, updated as with `relatime`.
    pub atime: Nanos,
    /// Creation time.
    pub btime: Nanos,
    /// The directory that holds the inode's primary name; the inode itself if it has no name.
    pub parent: InodeId,
    /// Changes whenever the visible contents change. Suitable as an ETag or change cookie.
    pub data_version: Version,
    /// The version of the last change to the inode's record.
    pub modified_at: Version,
    /// Whether the inode has extended attributes. If not, callers can skip the request for them.
    pub has_xattrs: bool,
    /// Whether the inode has an ACL, in which case the mode alone does not determine access.
    pub has_acl: bool,
}

/// The permission bits for a new inode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewMode {
    /// The requested bits, 0 to 0o7777.
    pub bits: u16,
    /// The bits to clear (umask(2)). Ignored if the parent directory has a default ACL. The bits above 0o7777 are
    /// reserved for [`NewMode::keeping_access`].
    pub umask: u16,
}

/// The value of a umask's reserved bits that asks to keep access. Older metaservers ignore those bits.
const KEEPS_ACCESS: u16 = 0o10000;

impl NewMode {
    /// Makes this the mode of a new file only, as in open(2). A file that is published over a regular file then takes
    /// over its mode, owner, group and ACL in the same step. This has no effect below feature level 3.
    #[must_use]
    pub fn keeping_access(self) -> NewMode {
        let umask = self.umask & 0o7777 | KEEPS_ACCESS;
        NewMode { umask, ..self }
    }

    /// Whether this comes from [`NewMode::keeping_access`].
    #[doc(hidden)]
    pub fn keeps_access(self) -> bool {
        self.umask & !0o7777 == KEEPS_ACCESS
    }

    /// Adapts a mode that keeps access to the file that it will replace, so that a cluster below feature level 3 keeps
    /// at least the permission bits. Such a cluster drops the ACL, whose mask must not become the group's permission.
    #[doc(hidden)]
    #[must_use]
    pub fn replacing(self, old: Option<&Attr>) -> NewMode {
        match old {
            Some(old) if self.keeps_access() && old.kind == FileKind::File => {
                let kept = if old.has_acl { 0o707 } else { 0o777 };
                NewMode::from(old.mode & kept).keeping_access()
            }
            _ => self,
        }
    }

    /// The resulting mode if no default ACL applies.
    pub fn masked(self) -> u16 {
        self.bits & !self.umask
    }
}

impl From<u16> for NewMode {
    fn from(bits: u16) -> NewMode {
        NewMode { bits, umask: 0 }
    }
}

/// A time to be set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetTime {
    /// The time of the operation.
    Now,
    /// An explicit time. Only the owner may set one.
    To(Nanos),
}

/// Attributes to set. `None` leaves an attribute unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAttr {
    /// Permission bits, 0 to 0o7777.
    pub mode: Option<u16>,
    /// The owner.
    pub uid: Option<Uid>,
    /// The group.
    pub gid: Option<Gid>,
    /// The new length. The file is truncated or extended with zeros.
    pub size: Option<u64>,
    /// Last change of the contents.
    pub mtime: Option<SetTime>,
    /// Last access.
    pub atime: Option<SetTime>,
}

impl SetAttr {
    /// Whether it leaves the mode, the owners and the size alone.
    #[doc(hidden)]
    pub fn changes_only_times(&self) -> bool {
        (self.mode, self.uid, self.gid, self.size) == (None, None, None, None)
    }
}
