//! Reports quotas, with the usage that this shard counts against them.

use super::Reader;
use crate::engine::txn::{load, shard_of};
use crate::format::access_mask::AccessMask;
use crate::format::keys;
use crate::format::records::{InodeRecord, UsageRecord};
use crate::format::text::quoted;
use crate::namespace::quota::{ancestry, indexed_after, path_of};
use quarry_common::ids::InodeId;
use quarry_common::size::format_size;
use quarry_common::wire::meta::ReadReply;
use quarry_common::wire::meta::quota::{QUOTAS_PER_REPLY_MAX, Quota, QuotaStatus};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::Family;

impl Reader<'_> {
    /// The quotas of a directory and of those above it, the nearest first.
    pub(super) fn quotas(&self, dir: InodeId) -> Result<ReadReply> {
        self.check(dir, &self.directory(dir)?, AccessMask::SEARCH)?;
        self.quotas_above(dir).map(ReadReply::Quotas)
    }

    /// Refuses a block of `len` bytes in a directory if a quota has less left. The protocol of HDFS can report a quota
    /// only before a block is written.
    pub(super) fn check_block_fits(&self, dir: InodeId, len: u64) -> Result<()> {
        for status in self.quotas_above(dir)? {
            if let Some(limit) = status.quota.bytes
                && status.bytes.saturating_add(len) > limit
            {
                let [used, limit, len] = [status.bytes, limit, len].map(format_size);
                let text = format!(
                    "quota of '{}' exceeded: {used} of {limit} in use, and a block of {len} needed; delete \
                     files, use a smaller block size, or raise the limit",
                    quoted(&status.path)
                );
                return Err(Error::new(Code::QuotaExceeded, text));
            }
        }
        Ok(())
    }

    fn quotas_above(&self, dir: InodeId) -> Result<Vec<QuotaStatus>> {
        let above = ancestry(self.state, dir)?;
        let mut found = Vec::new();
        for at in 0..above.len() {
            if found.len() < QUOTAS_PER_REPLY_MAX {
                found.extend(self.quota_status(&above[at..])?);
            }
        }
        Ok(found)
    }

    /// A page of the quotas of this shard's own directories.
    pub(super) fn all_quotas(&self, mut after: InodeId) -> Result<ReadReply> {
        if !self.caller.superuser {
            let text = "only an administrator can list all quotas";
            return Err(Error::new(Code::NotPermitted, text));
        }
        let shard = shard_of(self.state)?;
        let mut found = Vec::new();
        while found.len() < QUOTAS_PER_REPLY_MAX {
            let dirs = indexed_after(self.state, after, QUOTAS_PER_REPLY_MAX - found.len())?;
            let Some(last) = dirs.last() else { break };
            after = *last;
            for dir in dirs.into_iter().filter(|dir| dir.shard() == shard) {
                found.extend(self.quota_status(&ancestry(self.state, dir)?)?);
            }
        }
        Ok(ReadReply::Quotas(found))
    }

    /// The quota of the first directory of an ancestry, if it has one and was not removed.
    fn quota_status(&self, above: &[(InodeId, InodeRecord)]) -> Result<Option<QuotaStatus>> {
        let first = above.first();
        let Some((dir, record)) = first.filter(|(_, record)| record.quota() != Quota::NONE) else {
            return Ok(None);
        };
        let usage: Option<UsageRecord> = load(self.state, Family::Usage, &keys::inode(*dir))?;
        let usage = usage.unwrap_or_default();
        Ok(path_of(above).map(|path| QuotaStatus {
            dir: *dir,
            path,
            quota: record.quota(),
            bytes: u64::try_from(usage.bytes).unwrap_or(u64::MAX),
            files: usage.files.saturating_add(usage.directories),
            spans_shards: record.is_shadow() || !record.shadowed_by().is_empty(),
        }))
    }
}
