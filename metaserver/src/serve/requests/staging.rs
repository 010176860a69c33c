//! The leader's budget for staged writes, which keeps file data from crowding out the metadata.

use crate::serve::ShardService;
use crate::serve::shards::Pressure;
use quarry_common::ids::InodeId;
use quarry_common::limits::INLINE_LEN_MAX;
use quarry_common::sync::lock;
use quarry_common::wire::meta::delegation::DelegationOp;
use quarry_common::wire::meta::{LeaseOp, NewExtent, Op, Source};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::contents::extents::staged;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// The limit on a shard's staged bytes. It is reached if they cannot be moved, as in a full cluster.
const BACKLOG_MAX: u64 = 32 << 20;

/// The files per second that may start to stage. Each costs a move, however few bytes it has.
const NEW_FILES_MAX: usize = 128;

/// A file is new again after this long without a staged write, because its data has been moved by then.
const KNOWN_FOR: Duration = Duration::from_secs(10);

/// The bytes and files that were staged in the current second.
#[derive(Default)]
pub(super) struct StagingBudget {
    bytes_per_second: u64,
    second_ends_at: Option<Instant>,
    used: u64,
    new_files: usize,
    /// The time of each recent file's last staged write.
    files: HashMap<InodeId, Instant>,
}

impl StagingBudget {
    fn take(&mut self, writes: &[(InodeId, u64)], backlog: u64, now: Instant) -> Result<()> {
        if self.bytes_per_second == 0 {
            let text = "staged writes are turned off (staging_rate_mib = 0)";
            return Err(Error::new(Code::Invalid, text));
        }
        if self.second_ends_at.is_none_or(|end| end <= now) {
            (self.second_ends_at, self.used) = (Some(now + Duration::from_secs(1)), 0);
            self.new_files = 0;
            self.files.retain(|_, at| now < *at + KNOWN_FOR);
        }
        let len: u64 = writes.iter().map(|(_, len)| len).sum();
        let files = writes.iter().map(|(inode, _)| *inode);
        let new_files = files
            .clone()
            .filter(|inode| !self.files.contains_key(inode))
            .count();
        if self.used + len > self.bytes_per_second
            || backlog + len > BACKLOG_MAX
            || self.new_files + new_files > NEW_FILES_MAX
        {
            let text = "the budget for staged writes is used up: write the data to a chunk";
            return Err(Error::new(Code::TooBig, text));
        }
        self.used += len;
        self.new_files += new_files;
        self.files.extend(files.map(|inode| (inode, now)));
        Ok(())
    }
}

impl ShardService {
    /// Applies the setting `staging_rate_mib`.
    pub(crate) fn set_staging_rate(&self, mib: u32) {
        lock(&self.handlers.staging).bytes_per_second = u64::from(mib) << 20;
    }

    /// Charges an operation's staged data to the budget, or returns the refusal.
    ///
    /// The refusal must go through the log: the request may be the retry of an append that was applied.
    pub(super) fn admit_staged(&self, op: &Op) -> Result<Option<Error>> {
        let writes = staged_writes(op);
        if writes.is_empty() {
            return Ok(None);
        }
        if self.pressure() == Some(Pressure::Critical) {
            // Only the disks can say whether the data still fits.
            return Ok(Some(Error::new(
                Code::TooBig,
                "the disks are nearly full: write the data to a chunk",
            )));
        }
        let backlog = staged::total(&*self.kv)?;
        Ok(lock(&self.handlers.staging)
            .take(&writes, backlog, Instant::now())
            .err())
    }
}

/// The files to which an operation writes staged data, each with the number of bytes.
fn staged_writes(op: &Op) -> Vec<(InodeId, u64)> {
    let of_extent = |extent: &NewExtent| match &extent.source {
        Source::Inline(bytes) if bytes.len() > INLINE_LEN_MAX => bytes.len() as u64,
        _ => 0,
    };
    match op {
        Op::CommitExtents { inode, extents, .. }
        | Op::Append { inode, extents, .. }
        | Op::Lease(LeaseOp::Write { inode, extents, .. }) => {
            let len: u64 = extents.iter().map(of_extent).sum();
            Vec::from_iter((len > 0).then_some((*inode, len)))
        }
        Op::List { ops, .. } | Op::Once { ops, .. } => ops.iter().flat_map(staged_writes).collect(),
        Op::Delegation(DelegationOp::Batch(batch)) => batch
            .steps
            .iter()
            .flat_map(|step| staged_writes(&step.op))
            .collect(),
        // The state machine refuses staged data in any other operation.
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId(7);

    #[test]
    fn many_small_files_do_not_displace_one_that_is_synced_often() {
        let (mut budget, now) = (StagingBudget::default(), Instant::now());
        budget.bytes_per_second = 1 << 20;
        let mut take = |inode, at| budget.take(&[(inode, 300)], 0, at).is_ok();
        assert!(take(FILE, now));
        let later = now + Duration::from_secs(1);
        let taken = (100..1_000).filter(|inode| take(InodeId(*inode), later));
        assert_eq!(taken.count(), NEW_FILES_MAX);
        assert!(take(FILE, later) && take(FILE, later + KNOWN_FOR));
        assert_eq!(budget.files.len(), 1);
    }

    #[test]
    fn the_rate_and_the_backlog_are_limited() {
        let (mut budget, now) = (StagingBudget::default(), Instant::now());
        assert_eq!(
            budget.take(&[(FILE, 300)], 0, now).unwrap_err().code,
            Code::Invalid
        );
        budget.bytes_per_second = 1_000;
        budget.take(&[(FILE, 800)], 0, now).unwrap();
        assert_eq!(
            budget.take(&[(FILE, 300)], 0, now).unwrap_err().code,
            Code::TooBig
        );
        let later = now + Duration::from_secs(1);
        budget.take(&[(FILE, 300)], 0, later).unwrap();
        assert!(budget.take(&[(FILE, 300)], BACKLOG_MAX, later).is_err());
    }
}
