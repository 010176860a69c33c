//! Translates the steps of a transaction into operations on inodes and names.

use super::Run;
use super::paths::{check_no_slash, not_found};
use crate::engine::sharding::recorder;
use crate::format::op_error::{OpError, OpResult};
use crate::format::step::Update;
use crate::format::text::quoted;
use crate::ops::entries::make;
use crate::sessions::session;
use quarry_common::Code;
use quarry_common::ids::{FileOffset, Gid, InodeId};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{
    Contents, Destination, FileKind, NewExtent, NewMode, Op, Publish, RenameMode, Resolved, Source,
    Staged, Step,
};

fn inline(bytes: &[u8]) -> Contents {
    let size = bytes.len() as u64;
    let extent = (size > 0).then(|| NewExtent {
        offset: FileOffset(0),
        len: size,
        source: Source::Inline(bytes.to_vec()),
    });
    Contents::Extents {
        size,
        extents: extent.into_iter().collect(),
        receipts: Vec::new(),
    }
}

impl Run<'_, '_> {
    pub(super) fn step(&mut self, step: &Step) -> OpResult<()> {
        match step {
            Step::Put {
                to,
                contents,
                mode,
                mtime,
            } => {
                let path = self.destination(to)?;
                let entry = self.written_entry(&path)?;
                self.put(entry, contents, *mode, *mtime)
            }
            Step::Mkdir {
                path,
                mode,
                parents,
            } => {
                if *parents {
                    self.mkdir_all(path, *mode)
                } else {
                    self.mkdir(path, *mode)
                }
            }
            Step::Rename { from, to } => self.rename(from, to),
            Step::Remove { path, what, force } => self.remove(path, *what, *force),
            Step::Link {
                existing,
                to,
                force,
            } => {
                let file = self.stat(existing, false)?;
                let inode = file.ok_or_else(|| not_found(existing))?.inode;
                let entry = self.link_entry(to)?;
                if *force && entry.attr.as_ref().is_some_and(|old| old.inode == inode) {
                    return Ok(());
                }
                self.vacate(&entry, *force)?;
                let link = Op::Link {
                    inode,
                    parent: entry.parent.inode,
                    name: entry.name,
                };
                self.op(link).map(drop)
            }
            Step::Symlink { target, to, force } => {
                let entry = self.link_entry(to)?;
                self.vacate(&entry, *force)?;
                let symlink = Op::Symlink {
                    parent: entry.parent.inode,
                    name: entry.name,
                    target: target.clone(),
                    mtime: None,
                };
                self.op(symlink).map(drop)
            }
            Step::Add { path, amount, mode } => self.add(path, *amount, *mode),
        }
    }

    pub(super) fn put(
        &mut self,
        entry: Resolved,
        contents: &Staged,
        mode: NewMode,
        mtime: Option<Nanos>,
    ) -> OpResult<()> {
        let parent = entry.parent.inode;
        let contents = match contents {
            Staged::Inline(bytes) => inline(bytes),
            Staged::Unnamed(inode) => {
                self.inherit_group(*inode, parent)?;
                Contents::Unnamed(*inode)
            }
        };
        let file = Publish {
            parent,
            name: entry.name,
            mode,
            mtime,
            replace: true,
            xattrs: Vec::new(),
            contents,
        };
        self.op(Op::Publish(file)).map(drop)
    }

    /// Gives a pending file the group of a new file in `parent`. It was created elsewhere if `parent` did not exist yet.
    pub(super) fn inherit_group(&mut self, inode: InodeId, parent: InodeId) -> OpResult<()> {
        let holder = recorder::holder(self.txn, self.actor, inode);
        if !session::holds(self.txn, holder, inode)? {
            let text = "the uploaded data was discarded when its session ended: run the \
                        transaction again";
            return Err(OpError::refused(Code::SessionLost, text));
        }
        let record = self.txn.inode(inode)?;
        let parent = self.txn.directory(parent)?;
        let new = make::bare_inode(self.txn, self.actor, &parent, FileKind::File, 0);
        if record.uid == new.uid && record.gid != new.gid {
            self.set_group(inode, new.gid)?;
        }
        Ok(())
    }

    pub(super) fn set_group(&mut self, inode: InodeId, gid: Gid) -> OpResult<()> {
        let mut record = self.txn.inode(inode)?;
        record.gid = gid;
        recorder::record_update(self.txn, || Update::Group(inode, gid));
        self.txn.put_inode(inode, &mut record)
    }

    fn mkdir(&mut self, path: &[u8], mode: NewMode) -> OpResult<()> {
        let entry = self.entry(path)?;
        let parent = entry.parent.inode;
        let name = entry.name;
        self.op(Op::Mkdir { parent, name, mode }).map(drop)
    }

    pub(super) fn mkdir_all(&mut self, path: &[u8], mode: NewMode) -> OpResult<()> {
        let is_name_end =
            |end: &usize| path[*end - 1] != b'/' && path.get(*end).is_none_or(|byte| *byte == b'/');
        let ends: Vec<usize> = (1..=path.len()).filter(is_name_end).collect();
        let mut existing = ends.len();
        while existing > 0 && self.stat(&path[..ends[existing - 1]], true)?.is_none() {
            existing -= 1;
        }
        // The last existing entry is visited too, since it may not be a directory.
        for end in &ends[existing.saturating_sub(1)..] {
            let part = &path[..*end];
            match self.stat(part, true)? {
                Some(found) if found.kind == FileKind::Directory => {}
                Some(_) => {
                    let text = format!("'{}' exists and is not a directory", quoted(part));
                    return Err(OpError::refused(Code::NotDirectory, text));
                }
                None => {
                    self.take_entries(1)?;
                    self.mkdir(part, mode)?;
                }
            }
        }
        Ok(())
    }

    fn rename(&mut self, from: &[u8], to: &Destination) -> OpResult<()> {
        let source = self.entry(from)?;
        if source.attr.is_none() {
            return Err(not_found(from));
        }
        let path = self.destination(to)?;
        let target = self.entry(&path)?;
        self.rename_found((from, source), (&path, target))
    }

    pub(super) fn rename_found(
        &mut self,
        (from, source): (&[u8], Resolved),
        (path, target): (&[u8], Resolved),
    ) -> OpResult<()> {
        let moved = source.attr.as_ref().ok_or_else(|| not_found(from))?;
        if moved.kind != FileKind::Directory && target.attr.is_none() {
            check_no_slash(path)?;
        }
        // rename(2) would succeed and leave the source in place.
        if (target.attr.as_ref()).is_some_and(|old| old.inode == moved.inode) {
            let text = format!(
                "'{}' and '{}' are the same file",
                quoted(from),
                quoted(path)
            );
            return Err(OpError::refused(Code::Invalid, text));
        }
        let rename = Op::Rename {
            from: source.parent.inode,
            from_name: source.name,
            to: target.parent.inode,
            to_name: target.name,
            mode: RenameMode::Replace,
        };
        self.op(rename).map(drop)
    }

    fn link_entry(&mut self, to: &Destination) -> OpResult<Resolved> {
        let path = self.destination(to)?;
        let entry = self.entry(&path)?;
        if entry.attr.is_none() {
            check_no_slash(&path)?;
        }
        Ok(entry)
    }

    /// Removes the entry that a link replaces.
    fn vacate(&mut self, entry: &Resolved, force: bool) -> OpResult<()> {
        if force && entry.attr.is_some() {
            self.unlink(entry.parent.inode, &entry.name)?;
        }
        Ok(())
    }
}
