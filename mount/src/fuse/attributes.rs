//! Converts attributes to the kernel's format.

use fuser::{FileAttr, FileType, INodeNo};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, FileKind, NodeKind};
use std::time::{Duration, SystemTime};

/// The unit of `st_blocks`, in bytes.
const STAT_BLOCK_LEN: u64 = 512;

/// The preferred IO size (`st_blksize`): one page.
const PREFERRED_LEN: u32 = 4_096;

/// Converts a file kind to the FUSE file type.
pub fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::File => FileType::RegularFile,
        FileKind::Directory => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::Socket => FileType::Socket,
        FileKind::CharDevice => FileType::CharDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
    }
}

/// Converts a timestamp.
pub fn system_time(time: Nanos) -> SystemTime {
    let distance = Duration::from_nanos(time.0.unsigned_abs());
    if time.0 >= 0 {
        SystemTime::UNIX_EPOCH + distance
    } else {
        SystemTime::UNIX_EPOCH - distance
    }
}

/// Encodes a device number for FUSE: 12 bits of major number between the 20 bits of minor number.
fn encode_device(device: u64) -> u32 {
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    (minor & 0xff) | (major << 8) | ((minor & !0xff) << 12)
}

/// Decodes a FUSE device number into a Linux `dev_t`.
pub fn device(encoded: u32) -> u64 {
    let major = (encoded & 0xf_ff00) >> 8;
    let minor = (encoded & 0xff) | ((encoded >> 12) & 0xf_ff00);
    rustix::fs::makedev(major, minor)
}

/// The kind of node that mknod(2) creates, or `None` for a regular file.
pub fn node_kind(mode: u32, encoded: u32) -> Option<NodeKind> {
    match mode & libc::S_IFMT {
        libc::S_IFIFO => Some(NodeKind::Fifo),
        libc::S_IFSOCK => Some(NodeKind::Socket),
        libc::S_IFCHR => Some(NodeKind::CharDevice(device(encoded))),
        libc::S_IFBLK => Some(NodeKind::BlockDevice(device(encoded))),
        _ => None,
    }
}

/// Converts attributes, using the kernel's inode number and the local owner and group.
pub fn file_attr(attr: &Attr, number: INodeNo, (uid, gid): (u32, u32)) -> FileAttr {
    FileAttr {
        ino: number,
        size: attr.size,
        blocks: attr.stored.div_ceil(STAT_BLOCK_LEN),
        atime: system_time(attr.atime),
        mtime: system_time(attr.mtime),
        ctime: system_time(attr.ctime),
        crtime: system_time(attr.btime),
        kind: file_type(attr.kind),
        perm: attr.mode,
        nlink: attr.links,
        uid,
        gid,
        rdev: encode_device(attr.device),
        blksize: PREFERRED_LEN,
        flags: 0,
    }
}

/// The attributes of a negative dentry, which has inode number 0.
pub fn no_attr() -> FileAttr {
    let long_ago = SystemTime::UNIX_EPOCH;
    FileAttr {
        ino: INodeNo(0),
        size: 0,
        blocks: 0,
        atime: long_ago,
        mtime: long_ago,
        ctime: long_ago,
        crtime: long_ago,
        kind: FileType::RegularFile,
        perm: 0,
        nlink: 0,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 0,
        flags: 0,
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use quarry_common::ids::{Gid, InodeId, Uid, Version};

    /// The attributes of a regular file, for tests.
    pub fn attr(inode: u64) -> Attr {
        Attr {
            inode: InodeId(inode),
            mode: 0o644,
            uid: Uid(1000),
            gid: Gid(1000),
            size: 1,
            stored: 1,
            links: 1,
            data_version: Version(1),
            modified_at: Version(1),
            ..Attr::default()
        }
    }

    #[test]
    fn devices_keep_their_numbers() {
        for (major, minor) in [(1, 3), (8, 17), (259, 65_537), (4_095, 0xf_ffff), (0, 0)] {
            let made = rustix::fs::makedev(major, minor);
            assert_eq!(device(encode_device(made)), made, "{major}:{minor}");
        }
    }

    #[test]
    fn times_keep_their_nanoseconds_also_before_1970() {
        for nanos in [0, 1, -1, -1_500_000_000, i64::MAX, i64::MIN] {
            let time = system_time(Nanos(nanos));
            assert_eq!(Nanos::from(time).0, nanos.max(-i64::MAX), "{nanos}");
        }
    }
}
