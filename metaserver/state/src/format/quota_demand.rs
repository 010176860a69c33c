//! The effect of a change on a quota, as one shard reports it to the leader that divides the quota.

use super::records::UsageRecord;
use quarry_common::ids::InodeId;
use quarry_common::size::format_size;
use quarry_common::wire::meta::quota::{LimitChange, Quota, QuotaChange};
use quarry_common::{Code, Error};
use serde::{Deserialize, Serialize};

/// One of the two quantities that a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Unit {
    /// The lengths of files.
    Bytes,
    /// Inodes, including directories.
    Files,
}

impl Unit {
    pub(crate) const ALL: [Unit; 2] = [Unit::Bytes, Unit::Files];

    /// A quota's limit on this quantity.
    pub fn limit(self, quota: Quota) -> Option<u64> {
        match self {
            Unit::Bytes => quota.bytes,
            Unit::Files => quota.files,
        }
    }

    /// The change that sets only this limit.
    pub(crate) fn set(self, limit: u64) -> QuotaChange {
        let (bytes, files) = match self {
            Unit::Bytes => (LimitChange::Set(limit), LimitChange::Keep),
            Unit::Files => (LimitChange::Keep, LimitChange::Set(limit)),
        };
        QuotaChange { bytes, files }
    }

    /// The amount in use.
    pub fn used(self, usage: UsageRecord) -> i128 {
        match self {
            Unit::Bytes => usage.bytes.cast_signed(),
            Unit::Files => {
                i128::from(usage.files.cast_signed()) + i128::from(usage.directories.cast_signed())
            }
        }
    }

    pub(crate) fn code(self) -> Code {
        match self {
            Unit::Bytes => Code::QuotaExceeded,
            Unit::Files => Code::FileQuotaExceeded,
        }
    }
}

/// By how much a change alters one shard's usage of one limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demand {
    /// The directory with the quota.
    pub dir: InodeId,
    /// The name of the directory in messages.
    pub name: String,
    /// The limit.
    pub unit: Unit,
    /// The increase, which is negative if the change frees something.
    pub added: i128,
    /// Whether the shard's share of the limit is too small for it.
    pub is_short: bool,
}

impl Demand {
    /// The refusal of a change that adds `added` to `used`, both summed over all shards.
    pub fn refusal(&self, limit: u64, used: i128, added: i128) -> Error {
        let [used, added] = [used, added].map(|number| u64::try_from(number).unwrap_or(u64::MAX));
        let what = match self.unit {
            Unit::Bytes => {
                let [limit, used, added] = [limit, used, added].map(format_size);
                format!("{used} of {limit} in use, and {added} more needed")
            }
            Unit::Files => {
                format!("{used} of {limit} files and directories in use, and {added} more needed")
            }
        };
        let text = format!(
            "quota of {} exceeded: {what}; delete files, or raise the limit with 'quarry quota set'",
            self.name
        );
        Error::new(self.unit.code(), text)
    }
}
