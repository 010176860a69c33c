//! `-o export`: file handles and directory positions that outlive the kernel's caches and the mount itself.
//!
//! A handle is an inode id, which is never reused. A position is a hash of the name after which a listing continues.

use crate::fs::dir::DOTS;
use crate::fuse::errno::FsResult;
use crate::snapshots::inodes::MARK;
use crate::state::MountState;
use fuser::{Errno, INodeNo};
use quarry_client::Client;
use quarry_common::ids::InodeId;
use quarry_common::sync::lock;
use quarry_common::wire::meta::Attr;
use std::collections::HashMap;
use std::sync::Mutex;

/// The names in each of the two generations of [`Positions`].
const NAMES_MAX: usize = 1 << 17;

type Names = HashMap<u64, Box<[u8]>>;

/// The names of the positions that were handed out most recently.
#[derive(Debug, Default)]
pub struct Positions(Mutex<[Names; 2]>);

fn position_after(name: &[u8]) -> u64 {
    let mut hash = [0; 8];
    blake3::Hasher::new()
        .update(name)
        .finalize_xof()
        .fill(&mut hash);
    // Positions are signed, and the highest one means the end.
    (u64::from_le_bytes(hash) >> 2) + DOTS + 1
}

impl Positions {
    /// The position after a name.
    pub fn after(&self, name: &[u8]) -> u64 {
        let position = position_after(name);
        let [new, old] = &mut *lock(&self.0);
        if new.len() == NAMES_MAX {
            *old = std::mem::take(new);
        }
        new.entry(position).or_insert_with(|| name.into());
        position
    }

    /// All remembered names, the oldest first.
    pub fn names(&self) -> Vec<Vec<u8>> {
        let generations = lock(&self.0);
        let names = generations.iter().rev().flat_map(Names::values);
        names.map(|name| name.to_vec()).collect()
    }

    /// The name before a position. The directory is searched for one that is not remembered.
    ///
    /// # Errors
    /// `EINVAL` if the name is gone too: any guess would skip or repeat entries.
    pub async fn name(&self, client: &Client, dir: InodeId, position: u64) -> FsResult<Vec<u8>> {
        if let Some(name) = lock(&self.0).iter().find_map(|names| names.get(&position)) {
            return Ok(name.to_vec());
        }
        let mut entries = client.list(dir, false);
        while let Some(entry) = entries.next().await? {
            if position_after(&entry.name) == position {
                return Ok(entry.name);
            }
        }
        Err(Errno::EINVAL.into())
    }
}

impl MountState {
    /// Finds the inode of a file handle, or its parent. The kernel asks by looking up `.` or `..`.
    ///
    /// # Errors
    /// `ESTALE` if it was deleted, lies outside the mounted directory, or is in a snapshot.
    pub async fn find_by_handle(&self, number: INodeNo, parent: bool) -> FsResult<Attr> {
        let inode = self.inodes.inode(number);
        let root = self.inodes.root();
        if number.0 & MARK != 0 || !self.client.is_within(inode, root).await? {
            return Err(Errno::ESTALE.into());
        }
        let attr = self.getattr(number).await?;
        if parent && inode != root {
            self.getattr(self.inodes.number(attr.parent)).await
        } else {
            Ok(attr)
        }
    }
}
