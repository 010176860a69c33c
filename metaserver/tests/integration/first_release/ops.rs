//! Short constructors for operations.

use quarry_common::ids::{FileOffset, InodeId, LockOwner, Version};
use quarry_common::locks::{LockKind, LockMode};
use quarry_common::token::Receipt;
use quarry_common::wire::meta::{
    CloneRange, Contents, Expectation, Lock, NewExtent, NodeKind, Op, Plan, Publish, RenameMode,
    SetAttr, SnapshotChange, Source, View, When, XattrMode,
};

pub const ROOT: InodeId = InodeId::ROOT;

pub fn create(parent: InodeId, name: impl Into<Vec<u8>>, mode: u16) -> Op {
    Op::Create {
        parent,
        name: name.into(),
        mode: mode.into(),
        exclusive: false,
    }
}

pub fn unnamed(parent: InodeId) -> Op {
    let mode = 0o644.into();
    Op::CreateUnnamed { parent, mode }
}

pub fn mkdir(parent: InodeId, name: impl Into<Vec<u8>>, mode: u16) -> Op {
    let (name, mode) = (name.into(), mode.into());
    Op::Mkdir { parent, name, mode }
}

pub fn device(parent: InodeId, name: &str) -> Op {
    Op::MakeNode {
        parent,
        name: name.into(),
        mode: 0o666.into(),
        kind: NodeKind::BlockDevice(7),
    }
}

pub fn symlink(parent: InodeId, name: &str, target: &str) -> Op {
    Op::Symlink {
        parent,
        name: name.into(),
        target: target.into(),
        mtime: None,
    }
}

pub fn link(inode: InodeId, parent: InodeId, name: &str) -> Op {
    Op::Link {
        inode,
        parent,
        name: name.into(),
    }
}

pub fn unlink(parent: InodeId, name: impl Into<Vec<u8>>) -> Op {
    let name = name.into();
    Op::Unlink { parent, name }
}

pub fn rmdir(parent: InodeId, name: &str) -> Op {
    let name = name.into();
    Op::Rmdir { parent, name }
}

pub fn remove_tree(parent: InodeId, name: &str, snapshots: bool) -> Op {
    Op::RemoveTree {
        parent,
        name: name.into(),
        snapshots,
    }
}

pub fn rename(from: (InodeId, &str), to: (InodeId, &str), mode: RenameMode) -> Op {
    Op::Rename {
        from: from.0,
        from_name: from.1.into(),
        to: to.0,
        to_name: to.1.into(),
        mode,
    }
}

pub fn undelete(dir: InodeId, name: &[u8], at: Version, to: (InodeId, &str)) -> Op {
    Op::Undelete {
        dir,
        name: name.into(),
        at,
        to: to.0,
        to_name: to.1.into(),
    }
}

pub fn set_undelete(dir: InodeId, seconds: Option<u32>) -> Op {
    Op::SetUndelete { dir, seconds }
}

pub fn set(inode: InodeId, change: impl FnOnce(&mut SetAttr)) -> Op {
    let mut set = SetAttr::default();
    change(&mut set);
    Op::SetAttr { inode, set }
}

pub fn xattr(inode: InodeId, name: impl Into<Vec<u8>>, value: &[u8], mode: XattrMode) -> Op {
    Op::SetXattr {
        inode,
        name: name.into(),
        value: value.into(),
        mode,
    }
}

/// An access control list of (tag, permissions, id) entries.
pub fn acl(entries: &[(u16, u16, u32)]) -> Vec<u8> {
    let mut value = vec![2, 0, 0, 0];
    for (tag, may, id) in entries {
        value.extend(tag.to_le_bytes());
        value.extend(may.to_le_bytes());
        value.extend(id.to_le_bytes());
    }
    value
}

/// A valid list that lets user 1000 read.
pub fn named_acl() -> Vec<u8> {
    acl(&[(1, 7, 0), (2, 4, 1000), (4, 5, 0), (16, 5, 0), (32, 5, 0)])
}

pub fn extent(offset: u64, len: u64, source: Source) -> NewExtent {
    NewExtent {
        offset: FileOffset(offset),
        len,
        source,
    }
}

pub fn inline(offset: u64, len: u64) -> NewExtent {
    extent(offset, len, Source::Inline(vec![b'x'; len as usize]))
}

/// An extent in the chunk of the first receipt.
pub fn stored(offset: u64, len: u64) -> NewExtent {
    extent(
        offset,
        len,
        Source::Chunk {
            receipt: 0,
            chunk_offset: 0,
        },
    )
}

pub fn commit(inode: InodeId, extents: Vec<NewExtent>, receipts: Vec<Receipt>) -> Op {
    Op::CommitExtents {
        inode,
        extents,
        receipts,
        size: None,
        mtime: None,
    }
}

pub fn append(inode: InodeId, extent: NewExtent, len: u64) -> Op {
    Op::Append {
        inode,
        extents: vec![extent],
        receipts: Vec::new(),
        len,
    }
}

pub fn clone(view: View, from: InodeId, to: InodeId, len: u64) -> Op {
    Op::Clone(CloneRange {
        view,
        from,
        from_offset: FileOffset(0),
        len,
        to,
        to_offset: FileOffset(1),
    })
}

pub fn publish(parent: InodeId, name: &str, contents: Contents) -> Op {
    Op::Publish(Publish {
        parent,
        name: name.into(),
        mode: 0o644.into(),
        mtime: None,
        replace: true,
        xattrs: Vec::new(),
        contents,
    })
}

/// Ten inline bytes in a file of `size` bytes.
pub fn contents(size: u64) -> Contents {
    Contents::Extents {
        size,
        extents: vec![inline(0, 10)],
        receipts: Vec::new(),
    }
}

pub fn list(ops: impl IntoIterator<Item = Op>) -> Op {
    Op::List {
        expectations: Vec::new(),
        ops: ops.into_iter().collect(),
    }
}

pub fn expect(expectation: Expectation) -> Op {
    Op::List {
        expectations: vec![expectation],
        ops: Vec::new(),
    }
}

pub fn unchanged(inode: InodeId, since: Version) -> Op {
    expect(Expectation::Range {
        inode,
        offset: FileOffset(0),
        len: 1 << 20,
        unchanged_since: since,
    })
}

/// Owner 1 locks shared, the others exclusively.
pub fn lock(inode: InodeId, kind: LockKind, owner: u64, start: u64, end: u64) -> Op {
    let mode = if owner == 1 { LockMode::Shared } else { LockMode::Exclusive };
    let lock = Lock {
        kind,
        owner: LockOwner(owner),
        start,
        end,
        mode,
        pid: 7,
    };
    Op::Lock {
        inode,
        lock,
        waits: false,
    }
}

pub fn snapshot(dir: InodeId, name: &str) -> Op {
    let name = name.into();
    Op::TakeSnapshot { dir, name }
}

pub fn change(dir: InodeId, at: Version, change: SnapshotChange) -> Op {
    Op::ChangeSnapshot { dir, at, change }
}

/// With `backups`, the schedule keeps so many backups in one target.
pub fn schedule(dir: InodeId, keep: &str, backups: Option<&str>) -> Op {
    let plan = Plan {
        when: When::Every(3_600),
        keep: keep.into(),
        backup: backups.map(|_| "/backup".into()),
        keep_backups: backups.map(Into::into),
    };
    Op::AddSchedule { dir, plan }
}
