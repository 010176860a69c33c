//! Keeps a block device's writes while they cannot be stored, as in a full cluster.
//!
//! The file is then *stalled*. Reads see the buffered data. Each write and sync first retries write-back, and fails
//! without effect if that does. The stall ends when the buffer is empty.

use super::SharedFile;
use super::write_back::WriteBack;
use quarry_common::error::{Code, Error, Kind, Result};
use std::ops::Range;
use std::time::{Duration, Instant};

/// How often a stalled file retries by itself.
pub(super) const RETRY_EVERY: Duration = Duration::from_secs(5);

/// A stalled file commits this much at a time. Sending everything could use up new space without committing any of it.
const STEP_LEN: u64 = 1 << 20;

impl SharedFile {
    pub(super) fn is_stalled(&self) -> bool {
        self.state().stalled_at.is_some()
    }

    /// Handles a failure of write-back, and returns whether the buffered writes were kept.
    pub(super) fn stall_or_lose(&self, write_back: &mut WriteBack, error: &Error) -> bool {
        let keeps_writes = self.state().keeps_writes;
        if !keeps_writes || !is_temporary(error.code) {
            self.lose(write_back, error.clone());
            return false;
        }
        self.abandon(write_back);
        let before = self.change(|state| {
            state.dirty.requeue();
            state.stalled_at.replace(Instant::now())
        });
        if before.is_none() {
            tracing::warn!(
                "{}: keeping unflushed writes in memory until they can be stored: {error}",
                self.name
            );
        }
        self.fewer.notify_waiters();
        true
    }

    /// Commits the writes of a stalled file. Handle errors as for [`SharedFile::send`].
    pub(super) async fn resume(&self, write_back: &mut WriteBack) -> Result<()> {
        while self.is_stalled() {
            let runs = self.state().dirty.runs(1);
            self.send_runs(write_back, first_step(runs)).await?;
            self.commit_in_flight(write_back).await?;
        }
        tracing::info!(
            "{}: the writes that were kept in memory are stored",
            self.name
        );
        Ok(())
    }
}

/// Returns the first [`STEP_LEN`] bytes of `runs`.
fn first_step(runs: Vec<Range<u64>>) -> Vec<Range<u64>> {
    let mut left = STEP_LEN;
    let step = runs.into_iter().map_while(|run| {
        let len = left.min(run.end - run.start);
        left -= len;
        (len > 0).then_some(run.start..run.start + len)
    });
    step.collect()
}

/// Returns whether write-back that failed with `code` can be repeated, and may then succeed.
fn is_temporary(code: Code) -> bool {
    match code.kind() {
        Kind::Posix(_) => code == Code::ClusterFull || code.is_quota(),
        // A commit with an unknown outcome may still be applied, after newer data.
        Kind::Fenced => !matches!(code, Code::WrongRole | Code::UnknownOutcome),
        Kind::Retry | Kind::Refresh | Kind::Corrupt | Kind::NoSpace | Kind::Unavailable => true,
        Kind::Malformed | Kind::Bug => false,
    }
}
