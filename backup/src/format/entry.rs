//! Directory entries: a name and the attributes of its inode.
//!
//! A directory is stored as its encoded entries, sorted by name in byte order, each preceded by its format version. An
//! unchanged directory is therefore the same blob in every backup.

use super::contents::Contents;
use quarry_common::ids::{Gid, InodeId, Uid, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, FileKind};
use serde::{Deserialize, Serialize};

/// The version of an entry.
pub const ENTRY_VERSION: u8 = 1;

/// A name in a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The name; empty for the root of a backup.
    pub name: Vec<u8>,
    /// The inode in the cluster. Entries with the same inode are hard links.
    pub inode: InodeId,
    /// Whether the file has more names than this one.
    pub several_names: bool,
    /// The version of the inode's record. If it is unchanged, so is this entry, except for a directory's contents.
    pub modified_at: Version,
    /// Permission bits, 0 to 0o7777.
    pub mode: u16,
    /// The owner.
    pub uid: Uid,
    /// The group.
    pub gid: Gid,
    /// Last change of the contents.
    pub mtime: Nanos,
    /// Extended attributes, including access control lists.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// The type and type-specific data.
    pub node: Node,
}

/// The type of an entry and its type-specific data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Node {
    /// A regular file.
    File {
        /// The file's length.
        len: u64,
        /// The version of its contents in the cluster.
        data_version: Version,
        /// The file's data.
        contents: Contents,
    },
    /// A directory.
    Directory {
        /// The directory's entries.
        contents: Contents,
        /// Totals for its descendants.
        below: Below,
    },
    /// A symbolic link and its target.
    Symlink(Vec<u8>),
    /// A named pipe.
    Fifo,
    /// A Unix socket.
    Socket,
    /// A character device, with its device number as Linux encodes it.
    CharDevice(u64),
    /// A block device, with its device number as Linux encodes it.
    BlockDevice(u64),
}

/// Totals for a directory and its descendants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Below {
    /// Everything but directories.
    pub files: u64,
    /// Directories.
    pub directories: u64,
    /// Bytes of files.
    pub bytes: u64,
    /// Whether any of the files has hard links.
    pub several_names: bool,
}

impl Below {
    /// Adds an entry and its descendants to the totals.
    pub fn add(&mut self, entry: &Entry) {
        self.several_names |= entry.several_names;
        match &entry.node {
            Node::Directory { below, .. } => {
                self.files += below.files;
                self.directories += 1 + below.directories;
                self.bytes += below.bytes;
                self.several_names |= below.several_names;
            }
            Node::File { len, .. } => {
                self.files += 1;
                self.bytes += len;
            }
            _ => self.files += 1,
        }
    }
}

impl Entry {
    /// Creates an entry from an inode's attributes in the cluster.
    pub fn new(name: Vec<u8>, attr: &Attr, xattrs: Vec<(Vec<u8>, Vec<u8>)>, node: Node) -> Entry {
        Entry {
            name,
            inode: attr.inode,
            several_names: attr.kind != FileKind::Directory && attr.links > 1,
            modified_at: attr.modified_at,
            mode: attr.mode,
            uid: attr.uid,
            gid: attr.gid,
            mtime: attr.mtime,
            xattrs,
            node,
        }
    }

    /// The attributes to restore. The access time is set to the modification time.
    pub fn attr(&self) -> Attr {
        let (kind, size, device) = match &self.node {
            Node::File { len, .. } => (FileKind::File, *len, 0),
            Node::Directory { .. } => (FileKind::Directory, 0, 0),
            Node::Symlink(target) => (FileKind::Symlink, target.len() as u64, 0),
            Node::Fifo => (FileKind::Fifo, 0, 0),
            Node::Socket => (FileKind::Socket, 0, 0),
            Node::CharDevice(device) => (FileKind::CharDevice, 0, *device),
            Node::BlockDevice(device) => (FileKind::BlockDevice, 0, *device),
        };
        Attr {
            inode: self.inode,
            kind,
            mode: self.mode,
            uid: self.uid,
            gid: self.gid,
            size,
            stored: size,
            links: 1 + u32::from(self.several_names),
            device,
            mtime: self.mtime,
            ctime: self.mtime,
            atime: self.mtime,
            btime: self.mtime,
            parent: self.inode,
            data_version: Version(0),
            modified_at: self.modified_at,
            has_xattrs: !self.xattrs.is_empty(),
            has_acl: false,
        }
    }
}

#[cfg(test)]
impl Entry {
    /// An entry for tests, with defaults in all other fields.
    pub fn plain(name: impl Into<Vec<u8>>, modified_at: Version, node: Node) -> Entry {
        Entry {
            name: name.into(),
            inode: InodeId(1),
            several_names: false,
            modified_at,
            mode: 0,
            uid: Uid(0),
            gid: Gid(0),
            mtime: Nanos(0),
            xattrs: Vec::new(),
            node,
        }
    }
}
