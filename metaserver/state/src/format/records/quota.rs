//! The encoding of a quota, after the fields of its directory's inode record.

use super::{Flags, InodeRecord};
use quarry_common::wire::meta::quota::Quota;

/// A stored limit is a byte that says whether it is set, and the big-endian number.
const LIMIT_LEN: usize = 9;

impl InodeRecord {
    /// The quota of a directory or shadow.
    pub fn quota(&self) -> Quota {
        if !self.flags.has(Flags::HAS_QUOTA) {
            return Quota::NONE;
        }
        let limit = |at: usize| {
            let (is_set, number) = self.unknown.get(at..)?.split_first()?;
            let number = u64::from_be_bytes(*number.first_chunk()?);
            (*is_set != 0).then_some(number)
        };
        Quota {
            bytes: limit(0),
            files: limit(LIMIT_LEN),
        }
    }

    pub(crate) fn set_quota(&mut self, quota: Quota) {
        if self.flags.has(Flags::HAS_QUOTA) {
            let len = self.unknown.len().min(2 * LIMIT_LEN);
            self.unknown.drain(..len);
        }
        self.flags.set(Flags::HAS_QUOTA, quota != Quota::NONE);
        if quota != Quota::NONE {
            let mut bytes = Vec::with_capacity(2 * LIMIT_LEN + self.unknown.len());
            for limit in [quota.bytes, quota.files] {
                bytes.push(u8::from(limit.is_some()));
                bytes.extend(limit.unwrap_or(0).to_be_bytes());
            }
            bytes.append(&mut self.unknown);
            self.unknown = bytes;
        }
    }
}
