//! Writes the data of an open file, which is committed in steps.
//!
//! A long sequential write keeps its chunk open across commits. A short one may be [staged](super::staging).

use super::DataLink;
use super::assembler::{Assembler, Written, window_of};
use super::staging::RecentCommits;
use bytes::Bytes;
use quarry_common::error::Result;
use quarry_common::ids::ShardId;
use quarry_common::limits::{INLINE_LEN_MAX, STAGED_COMMIT_LEN_MAX, STAGED_LEN_MAX};
use quarry_common::wire::Revision;
use std::sync::Arc;
use std::time::Instant;

/// The writes to one file. Those of the same step must not overlap.
pub struct IncrementalWriter {
    link: Arc<DataLink>,
    shard: ShardId,
    assembler: Assembler,
    /// The writes of this step, while they are short enough to be staged.
    held: Vec<Write>,
    step_len: u64,
    recent: RecentCommits,
}

struct Write {
    offset: u64,
    bytes: Bytes,
    is_coalesced: bool,
}

impl Write {
    async fn send(self, assembler: &mut Assembler) -> Result<()> {
        if self.is_coalesced {
            assembler.write_coalesced(self.offset, self.bytes).await
        } else {
            assembler.write(self.offset, self.bytes).await
        }
    }
}

/// The data of one commit. Later steps can be written while it becomes durable.
pub struct Step {
    assembler: Assembler,
    held: Vec<Write>,
}

impl IncrementalWriter {
    /// Creates the writer of a file in `shard`.
    pub fn new(link: Arc<DataLink>, shard: ShardId) -> IncrementalWriter {
        IncrementalWriter {
            assembler: Assembler::new(link.clone(), shard),
            link,
            shard,
            held: Vec::new(),
            step_len: 0,
            recent: RecentCommits::default(),
        }
    }

    /// Like [`Assembler::write`], or [`Assembler::write_coalesced`] if `is_coalesced` is set.
    pub async fn write(&mut self, offset: u64, bytes: Bytes, is_coalesced: bool) -> Result<()> {
        self.step_len += bytes.len() as u64;
        self.held.push(Write {
            offset,
            bytes,
            is_coalesced,
        });
        if self.step_len > STAGED_COMMIT_LEN_MAX as u64 {
            for write in self.held.drain(..) {
                write.send(&mut self.assembler).await?;
            }
        }
        Ok(())
    }

    /// See [`Assembler::take_done`].
    pub fn take_done(&mut self) -> Vec<Written> {
        self.assembler.take_done()
    }

    /// See [`Assembler::settle_oldest`].
    pub async fn settle_oldest(&mut self) -> Result<bool> {
        self.assembler.settle_oldest().await
    }

    /// See [`Assembler::is_striping`].
    pub fn is_striping(&self) -> bool {
        self.assembler.is_striping()
    }

    /// See [`Assembler::settle_ready`].
    pub async fn settle_ready(&mut self) -> Result<()> {
        self.assembler.settle_ready().await
    }

    /// Ends a step. See [`Assembler::split_off`] for `expects_more`.
    pub fn end_step(&mut self, expects_more: bool) -> Step {
        self.step_len = 0;
        let held = std::mem::take(&mut self.held);
        let mut assembler = self.assembler.split_off(expects_more);
        let offsets = held.iter().map(|write| write.offset);
        let now = Instant::now();
        let is_hot = self.recent.record(offsets, now);
        if self.link.staging.is_allowed(now) && (is_hot || self.stages_for_distance(&held, now)) {
            assembler.stage_writes();
        }
        Step { assembler, held }
    }

    /// Decides whether to stage the short step of a file that is not synced often.
    fn stages_for_distance(&self, held: &[Write], now: Instant) -> bool {
        let len: usize = held.iter().map(|write| write.bytes.len()).sum();
        // The leader limits its moves by counting files, so a file must not need one for each of many windows.
        if !self.link.staging.is_distant()
            || len <= INLINE_LEN_MAX
            || len > STAGED_LEN_MAX
            || held.iter().any(|write| window_of(write.offset) > 0)
        {
            return false;
        }
        // An older leader has no such limit.
        let leader = self.link.shards.get(self.shard).meta.leader_link();
        leader.is_some_and(|link| link.revision >= Revision::V4)
            && self.link.staging.take_distant(now)
    }
}

impl Step {
    /// Waits until the data is ready to be committed.
    ///
    /// # Errors
    /// Those of [`Assembler::take`]. The writer must not be used afterwards.
    pub async fn finish(mut self) -> Result<Vec<Written>> {
        for write in self.held {
            write.send(&mut self.assembler).await?;
        }
        self.assembler.take().await
    }
}
