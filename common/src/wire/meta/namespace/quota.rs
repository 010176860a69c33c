//! Quotas: limits on the bytes and the files below a directory.

use crate::ids::InodeId;
use serde::{Deserialize, Serialize};

/// The limit on the quotas in one reply.
pub const QUOTAS_PER_REPLY_MAX: usize = 256;

/// The limits of one directory. `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// The limit on the sum of the lengths of all files below the directory.
    pub bytes: Option<u64>,
    /// The limit on the number of inodes below the directory, including subdirectories.
    pub files: Option<u64>,
}

impl Quota {
    /// No limits.
    pub const NONE: Quota = Quota {
        bytes: None,
        files: None,
    };

    /// The limits after a change.
    pub fn changed(self, change: QuotaChange) -> Quota {
        Quota {
            bytes: change.bytes.applied_to(self.bytes),
            files: change.files.applied_to(self.files),
        }
    }
}

/// A change of one limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LimitChange {
    /// Leaves the limit as it is.
    #[default]
    Keep,
    /// Removes the limit.
    Remove,
    /// Sets the limit. It may be below the current usage.
    Set(u64),
}

impl LimitChange {
    fn applied_to(self, limit: Option<u64>) -> Option<u64> {
        match self {
            LimitChange::Keep => limit,
            LimitChange::Remove => None,
            LimitChange::Set(limit) => Some(limit),
        }
    }
}

/// A change of a [`Quota`]. The default changes nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaChange {
    /// The change of [`Quota::bytes`].
    pub bytes: LimitChange,
    /// The change of [`Quota::files`].
    pub files: LimitChange,
}

impl QuotaChange {
    /// Removes both limits.
    pub const REMOVE: QuotaChange = QuotaChange {
        bytes: LimitChange::Remove,
        files: LimitChange::Remove,
    };
}

/// A directory's quota, and the usage that counts against it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaStatus {
    /// The directory.
    pub dir: InodeId,
    /// The directory's absolute path. Of a path longer than 4,096 bytes only the end is given, after `...`.
    pub path: Vec<u8>,
    /// The limits.
    pub quota: Quota,
    /// The bytes in use.
    pub bytes: u64,
    /// The inodes in use, including subdirectories.
    pub files: u64,
    /// Whether the tree lies in several shards. A metaserver then reports only the usage in its shard, and the client
    /// library adds the rest.
    pub spans_shards: bool,
}

impl QuotaStatus {
    /// The part in use of the limit that is closer to being reached. It can exceed 1.
    #[doc(hidden)]
    pub fn fill(&self) -> f64 {
        let part = |used: u64, limit: Option<u64>| match limit {
            None => 0.0,
            Some(0) => 1.0,
            Some(limit) => used as f64 / limit as f64,
        };
        part(self.bytes, self.quota.bytes).max(part(self.files, self.quota.files))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_affects_only_the_limits_that_it_names() {
        let both = Quota {
            bytes: Some(7),
            files: Some(9),
        };
        let change = QuotaChange {
            files: LimitChange::Set(0),
            ..QuotaChange::default()
        };
        let changed = both.changed(change);
        assert_eq!((changed.bytes, changed.files), (Some(7), Some(0)));
        assert_eq!(both.changed(QuotaChange::REMOVE), Quota::NONE);
    }
}
