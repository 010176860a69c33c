//! Finds out why a file is kept.

use crate::engine::txn::load;
use crate::format::records::InodeRecord;
use crate::format::{hidden, keys};
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::limits::DIRECTORY_DEPTH_MAX;
use quarry_metaserver_store::{Family, KvRead, after_prefix, try_scan};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The most hard links of a file that are searched for one outside the removed trees.
const NAMES_MAX: usize = 256;

/// The owner of an extent. Shared bytes count for the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holder {
    Live,
    Undelete,
    Snapshot,
    Garbage,
}

/// Classifies files in one view of the state.
pub(super) struct Lookup<'a> {
    state: &'a dyn KvRead,
    directories: BTreeMap<InodeId, Holder>,
    /// The records read so far.
    pub(super) reads: usize,
}

impl<'a> Lookup<'a> {
    pub(super) fn new(state: &'a dyn KvRead) -> Lookup<'a> {
        Lookup {
            state,
            directories: BTreeMap::new(),
            reads: 0,
        }
    }

    pub(super) fn inode(&mut self, inode: InodeId) -> Result<Option<InodeRecord>> {
        self.reads += 1;
        load(self.state, Family::Inodes, &keys::inode(inode))
    }

    pub(super) fn holder(&mut self, inode: InodeId, file: &InodeRecord) -> Result<Holder> {
        let mut holder = match (file.links, file.orphaned_at) {
            // A session is writing it, and will give it a name.
            (0, None) => Holder::Live,
            (0, Some(_)) => Holder::Garbage,
            _ => self.directory(file.parent)?,
        };
        if file.links > 1 && holder != Holder::Live {
            let state = self.state;
            let prefix = keys::inode(inode);
            let mut names = 0;
            let to = after_prefix(&prefix);
            try_scan(state, Family::Names, &prefix, to.as_deref(), |key, _| {
                holder = holder.min(self.directory(keys::parse_name(key)?.1)?);
                names += 1;
                Ok(if holder == Holder::Live || names == NAMES_MAX {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                })
            })?;
            self.reads += names;
        }
        Ok(match file.removed_names {
            0 => holder,
            _ => holder.min(Holder::Undelete),
        })
    }

    /// Only the top of a tree that was removed in one step records the removal, so this walks up to it.
    fn directory(&mut self, mut at: InodeId) -> Result<Holder> {
        let mut path = Vec::new();
        let holder = loop {
            if let Some(known) = self.directories.get(&at) {
                break *known;
            } else if hidden::is_kept(at) {
                break Holder::Undelete;
            } else if hidden::is_hidden(at) {
                break Holder::Garbage;
            }
            path.push(at);
            match self.inode(at)? {
                Some(dir) if dir.parent != at && path.len() <= DIRECTORY_DEPTH_MAX => {
                    at = dir.parent
                }
                _ => break Holder::Live,
            }
        };
        self.directories
            .extend(path.into_iter().map(|dir| (dir, holder)));
        Ok(holder)
    }
}
