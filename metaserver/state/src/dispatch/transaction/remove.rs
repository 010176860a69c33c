//! Removes an entry or a tree within a transaction.

use super::Run;
use super::paths::{if_present, not_found};
use crate::engine::sharding::recorder;
use crate::format::access_mask::AccessMask;
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::DentryRecord;
use crate::format::text::quoted;
use crate::namespace::acls;
use quarry_common::Code;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{FileKind, Op, Removal, Resolved};
use quarry_metaserver_store::{Family, after_prefix};
use std::ops::ControlFlow;

/// An entry of a tree that is being removed.
struct Entry {
    parent: InodeId,
    name: Vec<u8>,
    inode: InodeId,
    kind: FileKind,
}

impl Run<'_, '_> {
    pub(super) fn remove(&mut self, path: &[u8], what: Removal, force: bool) -> OpResult<()> {
        let found = if_present(self.entry(path))?;
        self.remove_found(path, found, what, force)
    }

    pub(super) fn remove_found(
        &mut self,
        path: &[u8],
        found: Option<Resolved>,
        what: Removal,
        force: bool,
    ) -> OpResult<()> {
        let entry = found.and_then(|found| {
            let attr = found.attr?;
            Some(Entry {
                parent: found.parent.inode,
                name: found.name,
                inode: attr.inode,
                kind: attr.kind,
            })
        });
        let Some(entry) = entry else {
            return if force { Ok(()) } else { Err(not_found(path)) };
        };
        match (what, entry.kind) {
            (Removal::File, FileKind::Directory) => {
                let text = format!("'{}' is a directory: use 'rm -r' or 'rmdir'", quoted(path));
                Err(OpError::refused(Code::IsDirectory, text))
            }
            (Removal::EmptyDirectory, _) => self.rmdir(entry.parent, &entry.name),
            (Removal::Tree, _) => self.remove_tree(entry),
            (Removal::File | Removal::FileOrEmptyDirectory, _) => self.remove_entry(&entry),
        }
    }

    /// Removes a tree entry by entry, so that the permissions of every directory are checked.
    fn remove_tree(&mut self, top: Entry) -> OpResult<()> {
        // Every directory comes before its entries.
        let mut entries = vec![top];
        let mut next = 0;
        while let Some(entry) = entries.get(next) {
            if entry.kind == FileKind::Directory {
                let children = self.children(entry.inode);
                let children = recorder::unless_incomplete(self.txn, children)?;
                entries.extend(children.unwrap_or_default());
            }
            next += 1;
        }
        let mut from_the_leaves = entries.iter().rev();
        from_the_leaves.try_for_each(|entry| self.remove_entry(entry))
    }

    fn children(&mut self, parent: InodeId) -> OpResult<Vec<Entry>> {
        let record = self.txn.directory(parent)?;
        if record.entries == 0 {
            return Ok(Vec::new());
        }
        if let Err(denied) = acls::check(self.txn, self.actor, parent, &record, AccessMask::READ) {
            recorder::record_occupied(self.txn, parent, record.entries);
            return Err(denied);
        }
        self.take_entries(usize::try_from(record.entries).unwrap_or(usize::MAX))?;
        let mut children = Vec::new();
        let first = keys::dentry(parent, b"");
        let end = after_prefix(&first);
        let visit = |key: &[u8], dentry: DentryRecord| {
            children.push(Entry {
                parent,
                name: keys::parse_dentry(key)?.1.to_vec(),
                inode: dentry.inode,
                kind: dentry.kind,
            });
            Ok(ControlFlow::Continue(()))
        };
        self.txn
            .scan(Family::Dentries, &first, end.as_deref(), visit)?;
        Ok(children)
    }

    fn remove_entry(&mut self, entry: &Entry) -> OpResult<()> {
        self.check_effort()?;
        match entry.kind {
            FileKind::Directory => self.rmdir(entry.parent, &entry.name),
            _ => self.unlink(entry.parent, &entry.name),
        }
    }

    pub(super) fn rmdir(&mut self, parent: InodeId, name: &[u8]) -> OpResult<()> {
        let name = name.to_vec();
        self.op(Op::Rmdir { parent, name }).map(drop)
    }

    pub(super) fn unlink(&mut self, parent: InodeId, name: &[u8]) -> OpResult<()> {
        let name = name.to_vec();
        self.op(Op::Unlink { parent, name }).map(drop)
    }
}
