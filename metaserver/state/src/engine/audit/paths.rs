//! Finds the paths of directories, and caches them until a directory is moved.

use super::json;
use crate::engine::txn::load;
use crate::format::hidden::is_hidden;
use crate::format::keys;
use crate::format::records::InodeRecord;
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::limits::PATH_LEN_MAX;
use quarry_metaserver_store::{Family, KvRead};
use std::collections::BTreeMap;

/// The cache is emptied when it has grown to this many bytes.
const CACHE_LEN_MAX: usize = 16 << 20;

/// The memory that a cached path uses in addition to its bytes.
const ENTRY_OVERHEAD: usize = 64;

/// The paths of recently used directories. The result of a lookup does not depend on the cache.
#[derive(Debug, Default)]
pub(super) struct Paths {
    known: BTreeMap<InodeId, Box<[u8]>>,
    len: usize,
}

impl Paths {
    pub(super) fn clear(&mut self) {
        self.known.clear();
        self.len = 0;
    }

    /// Replaces `path` with that of a directory, which is empty for the root.
    ///
    /// A directory that was removed, or whose path is longer than [`PATH_LEN_MAX`], is named by its inode id instead. The
    /// paths below it then start with that id.
    pub(super) fn find(
        &mut self,
        state: &dyn KvRead,
        directory: InodeId,
        path: &mut Vec<u8>,
    ) -> Result<()> {
        path.clear();
        let mut below = Vec::new();
        let mut at = directory;
        while at != InodeId::ROOT {
            if let Some(known) = self.known.get(&at) {
                path.extend_from_slice(known);
                break;
            }
            let record: Option<InodeRecord> = load(state, Family::Inodes, &keys::inode(at))?;
            let is_in_tree = |record: &InodeRecord| {
                record.links > 0 && record.parent != at && !is_hidden(record.parent)
            };
            let Some(record) = record.filter(is_in_tree) else {
                json::inode(path, at);
                break;
            };
            below.push((at, record.name));
            at = record.parent;
        }
        for (inode, name) in below.into_iter().rev() {
            path.push(b'/');
            path.extend_from_slice(&name);
            if path.len() > PATH_LEN_MAX {
                path.clear();
                json::inode(path, inode);
            }
            if self.len >= CACHE_LEN_MAX {
                self.clear();
            }
            self.len += path.len() + ENTRY_OVERHEAD;
            self.known.insert(inode, path.as_slice().into());
        }
        Ok(())
    }
}
