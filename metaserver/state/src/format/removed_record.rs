//! The record of a deleted entry that can still be restored.

use super::records::Record;
use quarry_common::ids::{InodeId, Version};
use quarry_common::time::Nanos;
use serde::{Deserialize, Serialize};

/// `removed`: a name that can be undeleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedRecord {
    /// What it led to.
    pub inode: InodeId,
    /// Since when it had the name.
    pub named_at: Version,
    /// It goes after that.
    pub until: Nanos,
    /// Bytes of files that are kept and counted for it.
    pub bytes: u128,
}

impl Record for RemovedRecord {
    const WHAT: &'static str = "a removed name";
}
