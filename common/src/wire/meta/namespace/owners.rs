//! The walk that adds up a tree by owner. Each request does a bounded part of it in one shard.

use crate::ids::{InodeId, Uid};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The limit on the tasks in a request.
pub const TASKS_MAX: usize = 256;

/// A part of the walk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    pub inode: InodeId,
    /// Counts the entries of this directory after the name. `None` counts the inode too.
    pub after: Option<Vec<u8>>,
}

/// The entries of one owner. A file with hard links counts at its primary name, as for quotas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    pub bytes: u64,
    pub files: u64,
    pub directories: u64,
}

impl Share {
    pub fn add(&mut self, other: Share) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.files += other.files;
        self.directories += other.directories;
    }
}

/// The result of some tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owners {
    pub shares: BTreeMap<Uid, Share>,
    /// The number of directories that the caller may not list.
    pub denied: u64,
    /// The remaining work, in any shard.
    pub rest: Vec<Task>,
}
