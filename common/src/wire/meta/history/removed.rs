//! Deleted entries that undelete can restore, and the undelete policy.

use crate::ids::{InodeId, Version};
use crate::time::Nanos;
use crate::wire::meta::attr::Attr;
use serde::{Deserialize, Serialize};

/// A directory entry that was deleted or overwritten.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Removed {
    /// The name.
    pub name: Vec<u8>,
    /// The version of the deletion: microseconds since 1970, or slightly more. Together with the name, it
    /// identifies the entry.
    pub at: Version,
    /// The version at which the name began to refer to this inode.
    pub named_at: Version,
    /// The entry can be restored until this time, unless its space is needed earlier.
    pub until: Nanos,
    /// The attributes of the inode that the name referred to.
    pub attr: Attr,
}

impl Removed {
    /// When it was removed.
    pub fn removed_at(&self) -> Nanos {
        self.at.time()
    }
}

/// The policy in effect for a directory and its descendants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// How long deleted entries can be restored, in seconds. 0 disables undelete.
    pub undelete: u32,
    /// The directory that sets the policy: this one, or its nearest ancestor with a policy.
    pub undelete_from: InodeId,
}
