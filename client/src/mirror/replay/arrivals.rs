//! Finds the target's inode for a file that gains a name without being touched.
//!
//! This happens when a directory with a hard link to it moves into the tree, or is undeleted.

use super::plan::{Sides, resolve};
use crate::snapshots::side::Paths;
use quarry_common::error::Result;
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::wire::meta::{Attr, FileKind};
use std::collections::BTreeSet;
use tokio::sync::OnceCell;

pub(super) struct Arrivals {
    sides: Sides,
    /// The inodes about which the plan has decided.
    touched: BTreeSet<InodeId>,
    /// One path in the base for each file with several names.
    linked: OnceCell<Paths>,
}

impl Arrivals {
    pub fn new(sides: Sides, touched: BTreeSet<InodeId>) -> Arrivals {
        Arrivals {
            sides,
            touched,
            linked: OnceCell::new(),
        }
    }

    /// The target's copy of an untouched file, if a directory in `shard` can link to it.
    pub async fn counterpart(&self, inode: InodeId, shard: ShardId) -> Result<Option<InodeId>> {
        let old = &self.sides.old;
        if self.touched.contains(&inode) || old.stat(&[inode]).await?.is_empty() {
            return Ok(None);
        }
        let mut path = old.paths(vec![inode]).await?.remove(&inode);
        // The metaserver follows the primary name, which may be the one that has arrived.
        if path.is_none() {
            let linked = self.linked.get_or_try_init(|| self.list_linked()).await?;
            path = linked.get(&inode).cloned();
        }
        let Some(path) = path else { return Ok(None) };
        let ((parent, _), copy) = resolve(self.sides.target.clone(), path).await?;
        Ok((parent.shard() == shard && copy.inode.shard() == shard).then_some(copy.inode))
    }

    async fn list_linked(&self) -> Result<Paths> {
        let old = &self.sides.old;
        let mut paths = Paths::new();
        let visit = |path: &[u8], attr: &Attr| {
            if attr.kind != FileKind::Directory && attr.links > 1 {
                paths.insert(attr.inode, path.to_vec());
            }
            true
        };
        old.walk(old.dir, b"", visit).await?;
        Ok(paths)
    }
}
