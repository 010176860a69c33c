//! Distinguishes a bug that every member meets from a state that has diverged.
//!
//! The state machine rejects and counts a command that breaks an invariant. If all members have rejected it, they still
//! agree, and go on. A member that has rejected what a majority has applied holds a different state, and stops.

use crate::Raft;
use crate::transport::wire::{RaftCall, RaftReply};
use quarry_common::sync::lock;
use quarry_common::{Error, Result};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long `quarry status` shows a rejection.
const WARN_FOR: Duration = Duration::from_secs(3_600);

/// This member's rejections as of the last round of reports.
#[derive(Default)]
pub(super) struct Rejections(Mutex<Option<Sample>>);

#[derive(Clone, Copy)]
struct Sample {
    applied: Option<u64>,
    count: u64,
    rose_at: Option<Instant>,
}

impl Rejections {
    /// Records a sample, and returns the previous one.
    fn record(&self, applied: Option<u64>, count: u64) -> Option<Sample> {
        let mut last = lock(&self.0);
        let rose_at =
            last.and_then(|last| (count > last.count).then(Instant::now).or(last.rose_at));
        last.replace(Sample {
            applied,
            count,
            rose_at,
        })
    }

    pub(super) fn warning(&self) -> Option<String> {
        let last = (*lock(&self.0))?;
        (last.rose_at?.elapsed() < WARN_FOR).then(|| {
            format!(
                "a change of the metadata was rejected because of an internal error ({} in all): run \
                 'quarry fsck', and report the error in the metaservers' logs",
                last.count
            )
        })
    }
}

impl Raft {
    /// Stops this member if its state has diverged. Sends nothing unless it has ever rejected a command.
    pub(super) async fn check_divergence(
        &self,
        rejections: &Rejections,
        timeout: Duration,
    ) -> Result<()> {
        let (applied, count) = self.machine()?.rejected_commands()?;
        // The previous sample is compared, because followers lag behind a leader's current one.
        let Some(own) = rejections
            .record(applied, count)
            .filter(|own| own.count > 0)
        else {
            return Ok(());
        };
        let voters = self.other_voters();
        let mut differing = 0;
        for (id, address) in &voters {
            let call = self
                .network
                .call(self.shard, *id, address, RaftCall::Rejections, timeout);
            if let Ok(RaftReply::Rejections(applied, count)) = call.await {
                differing += usize::from(applied >= own.applied && count < own.count);
            }
        }
        if 2 * differing > voters.len() + 1 {
            self.machine()?.fail(&Error::bug(format!(
                "its state of shard {} has diverged: it has rejected a command that a majority has \
                 applied; replace it with 'quarry metaserver remove {}' and 'quarry metaserver add'",
                self.shard, self.server
            )));
        }
        Ok(())
    }
}
