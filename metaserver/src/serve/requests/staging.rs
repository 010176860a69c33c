//! The leader's budget for staged writes, which keeps file data from crowding out the metadata.

use crate::serve::ShardService;
use quarry_common::limits::INLINE_LEN_MAX;
use quarry_common::sync::lock;
use quarry_common::wire::meta::delegation::DelegationOp;
use quarry_common::wire::meta::{LeaseOp, NewExtent, Op, Source};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::contents::extents::staged;
use std::time::{Duration, Instant};

/// The limit on a shard's staged bytes. It is reached if they cannot be moved, as in a full cluster.
const BACKLOG_MAX: u64 = 32 << 20;

/// The bytes that were staged in the current second.
#[derive(Default)]
pub(super) struct StagingBudget {
    bytes_per_second: u64,
    second_ends_at: Option<Instant>,
    used: u64,
}

impl StagingBudget {
    fn take(&mut self, len: u64, backlog: u64, now: Instant) -> Result<()> {
        if self.bytes_per_second == 0 {
            let text = "staged writes are turned off (staging_rate_mib = 0)";
            return Err(Error::new(Code::Invalid, text));
        }
        if self.second_ends_at.is_none_or(|end| end <= now) {
            (self.second_ends_at, self.used) = (Some(now + Duration::from_secs(1)), 0);
        }
        if self.used + len > self.bytes_per_second || backlog + len > BACKLOG_MAX {
            let text = "the budget for staged writes is used up: write the data to a chunk";
            return Err(Error::new(Code::TooBig, text));
        }
        self.used += len;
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
        let len = staged_len(op);
        if len == 0 {
            return Ok(None);
        }
        let backlog = staged::total(&*self.kv)?;
        Ok(lock(&self.handlers.staging)
            .take(len, backlog, Instant::now())
            .err())
    }
}

fn staged_len(op: &Op) -> u64 {
    let of_extent = |extent: &NewExtent| match &extent.source {
        Source::Inline(bytes) if bytes.len() > INLINE_LEN_MAX => bytes.len() as u64,
        _ => 0,
    };
    match op {
        Op::CommitExtents { extents, .. }
        | Op::Append { extents, .. }
        | Op::Lease(LeaseOp::Write { extents, .. }) => extents.iter().map(of_extent).sum(),
        Op::List { ops, .. } | Op::Once { ops, .. } => ops.iter().map(staged_len).sum(),
        Op::Delegation(DelegationOp::Batch(batch)) => {
            batch.steps.iter().map(|step| staged_len(&step.op)).sum()
        }
        // The state machine refuses staged data in any other operation.
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_and_the_backlog_are_limited() {
        let (mut budget, now) = (StagingBudget::default(), Instant::now());
        assert_eq!(budget.take(300, 0, now).unwrap_err().code, Code::Invalid);
        budget.bytes_per_second = 1_000;
        budget.take(800, 0, now).unwrap();
        assert_eq!(budget.take(300, 0, now).unwrap_err().code, Code::TooBig);
        let later = now + Duration::from_secs(1);
        budget.take(300, 0, later).unwrap();
        assert!(budget.take(300, BACKLOG_MAX, later).is_err());
    }
}
