//! Remembers the leases of new files. A client that closes an empty file does not name its lease, and looking it up would
//! take a request. The metaserver refuses a generation that is outdated.

use quarry_common::ids::{InodeId, Version};
use quarry_common::sync::lock;
use quarry_common::wire::meta::WriteLease;
use std::collections::HashMap;
use std::sync::Mutex;

/// The table is emptied at this size. It fills up with files that are abandoned, or closed at another gateway.
const LEASES_MAX: usize = 4_096;

/// The leases of the open files that this gateway has created.
#[derive(Default)]
pub(crate) struct RecentLeases(Mutex<HashMap<InodeId, WriteLease>>);

impl RecentLeases {
    pub(super) fn insert(&self, inode: InodeId, lease: WriteLease) {
        let mut leases = lock(&self.0);
        if leases.len() >= LEASES_MAX {
            leases.clear();
        }
        leases.insert(inode, lease);
    }

    /// Forgets the lease of a file, and returns its generation if it was granted to `holder`.
    pub(super) fn take(&self, inode: InodeId, holder: &str) -> Option<Version> {
        let lease = lock(&self.0).remove(&inode)?;
        (lease.holder == holder).then_some(lease.generation)
    }
}
