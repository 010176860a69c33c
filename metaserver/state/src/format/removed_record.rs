//! The record of a deleted entry that can still be restored.

use super::records::Record;
use quarry_common::ids::{InodeId, Version};
use quarry_common::time::Nanos;
use serde::{Deserialize, Serialize};

/// `removed`: a name that can be undeleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedRecord {
    /// The inode that the name referred to.
    pub inode: InodeId,
    /// The version at which the inode got the name.
    pub named_at: Version,
    /// The end of the undelete period.
    pub until: Nanos,
    /// The retained file bytes that are charged to this name.
    pub bytes: u128,
}

impl Record for RemovedRecord {
    const WHAT: &'static str = "a removed name";
}
