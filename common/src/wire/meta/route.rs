//! The main inode of each read. A client sends the read to the shard that owns that inode.

use super::files::FileRead;
use super::{GatewayRead, Read};
use crate::ids::InodeId;

impl Read {
    /// The inode whose shard answers this read, or the first of several. `None` if the read names no inode, and goes to
    /// the first shard.
    pub fn main_inode(&self) -> Option<InodeId> {
        match self {
            Read::Resolve { base: inode, .. }
            | Read::ResolveParent { base: inode, .. }
            | Read::Lookup { parent: inode, .. }
            | Read::List { dir: inode, .. }
            | Read::ReadLink { inode, .. }
            | Read::Extents { inode, .. }
            | Read::ChangedRanges { inode, .. }
            | Read::GetXattr { inode, .. }
            | Read::ListXattr { inode, .. }
            | Read::Usage { dir: inode, .. }
            | Read::Blocker { inode, .. }
            | Read::Open { inode, .. }
            | Read::Snapshots { dir: inode, .. }
            | Read::Touched { dir: inode, .. }
            | Read::SnapshotUsage { dir: inode }
            | Read::Removed { dir: inode, .. }
            | Read::Policy { dir: inode }
            | Read::Quotas { dir: inode }
            | Read::Settled { dir: inode } => Some(*inode),
            Read::Stat { inodes, .. } | Read::Paths { inodes, .. } => inodes.first().copied(),
            Read::Owners { tasks, .. } => tasks.first().map(|task| task.inode),
            Read::Schedules { dir } => *dir,
            Read::Settings { dirs, .. } => dirs.first().copied(),
            Read::AllQuotas { .. } | Read::Redundancies => None,
            Read::Gateway { read, .. } => match read {
                GatewayRead::Lease(inode)
                | GatewayRead::Leases { after: inode }
                | GatewayRead::Entries { dir: inode, .. }
                | GatewayRead::Describe { base: inode, .. }
                | GatewayRead::Listing { base: inode, .. }
                | GatewayRead::LeaseForBlock { inode, .. } => Some(*inode),
                GatewayRead::Applied(_) => None,
                GatewayRead::Layouts(inodes) => inodes.first().copied(),
                GatewayRead::Chunks(ranges) => ranges.first().map(|range| range.inode),
                GatewayRead::Keys(query) => Some(query.base),
            },
            Read::Files { read, .. } => match read {
                FileRead::List { dir: inode, .. } | FileRead::Resolve { base: inode, .. } => {
                    Some(*inode)
                }
                FileRead::Object(path) => Some(path.base),
            },
            Read::Border { read, .. } => read.main_inode(),
        }
    }
}
