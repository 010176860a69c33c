//! Holds back the deletion of converted and merged chunks while a restore may need them: from a checkpoint, or from a
//! metaserver that lags behind.
//!
//! The leader reads a chunk's rewrites first, and asks about the copies of the state afterwards. A copy that is made in
//! between already contains those rewrites.

use crate::serve::ShardService;
use crate::serve::shards::{Call, Pressure, SHORT_CALL};
use quarry_common::Result;
use quarry_common::ids::{ChunkId, PoolId, ShardId, Version};
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::recovery::ScheduleStatus;
use quarry_metaserver_state::cluster::protection::{self, Change};
use quarry_metaserver_state::cluster::recovery;
use quarry_metaserver_state::contents::rewrites;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::blocking;
use std::time::{Duration, Instant};

/// A member that lags is not asked again for this long, because waiting for a silent one takes a second.
const LAG_CHECK_EVERY: Duration = Duration::from_secs(4);

/// While space is short, a shard that retains chunks asks about them at least this often.
const ASKED_WITHIN: Duration = Duration::from_secs(10);

/// To replace an unprotected checkpoint, the schedule runs up to this many times as often.
const SCHEDULE_SPEEDUP: u32 = 12;

type Chunks = Vec<(PoolId, ChunkId)>;

/// A leader's in-memory state of retention.
#[derive(Debug, Default)]
pub(super) struct Retention {
    /// Every member has the log up to this time.
    replicated_until: Option<Nanos>,
    /// When a member was last found to lag.
    lagged_at: Option<Instant>,
    /// In shard 0: when a shard last had chunks that a checkpoint may need.
    asked_at: Option<Instant>,
}

impl ShardService {
    /// Splits garbage into the chunks that may be deleted and those that are retained.
    pub(super) async fn split_retained(&self, chunks: Chunks) -> Result<(Chunks, Chunks)> {
        let times = blocking(|| {
            let view = self.kv.view();
            let times = chunks
                .iter()
                .map(|chunk| rewrites::needed_before(&*view, *chunk));
            times.collect::<Result<Vec<_>>>()
        })?;
        if times.iter().all(Option::is_none) {
            return Ok((chunks, Vec::new()));
        }
        let now = self.clock.now();
        let age_max = self
            .protected_age()
            .await
            .max(self.lag_of_members(now).await?);
        let mut free = Vec::new();
        let mut retained = Vec::new();
        for (chunk, time) in chunks.into_iter().zip(times) {
            if time.is_some_and(|time| Some(now.since(time)) <= age_max) {
                retained.push(chunk)
            } else {
                free.push(chunk)
            }
        }
        Ok((free, retained))
    }

    /// The age of the oldest protected checkpoint. Unlike a time, an age does not depend on the other leader's clock.
    async fn protected_age(&self) -> Option<Duration> {
        let asked = Box::pin(self.ask_shard(ShardId::FIRST, Call::ProtectedAge, SHORT_CALL));
        asked.await.unwrap_or_else(|error| {
            tracing::debug!(%error, "retaining all rewritten chunks until shard 0 answers");
            Some(Duration::MAX)
        })
    }

    /// An upper bound on the age of the members' logs. `None` if all are current, or if writes are about to fail.
    async fn lag_of_members(&self, now: Nanos) -> Result<Option<Duration>> {
        let members = self.consensus.members().len();
        if members == 1 || self.pressure() == Some(Pressure::Critical) {
            return Ok(None);
        }
        let lagged_at = self.reclaim_state().retention.lagged_at;
        if lagged_at.is_none_or(|at| at.elapsed() >= LAG_CHECK_EVERY) {
            // A command that is dated before `now` may still be in flight, so only the last applied one counts.
            let until = self.last_version()?.time().min(now);
            let own = self.consensus.metrics();
            let mut current = self.consensus.standings().await?;
            current.retain(|(_, member)| member.term == own.term && member.last_log >= own.applied);
            if current.len() >= members {
                self.reclaim_state().retention.replicated_until = Some(until);
                return Ok(None);
            }
            self.reclaim_state().retention.lagged_at = Some(Instant::now());
        }
        let until = self.reclaim_state().retention.replicated_until;
        Ok(Some(until.map_or(Duration::MAX, |until| now.since(until))))
    }

    /// In shard 0: the time from which rewritten chunks are retained for checkpoints.
    pub(in crate::serve) fn retention_horizon(&self) -> Result<Option<Nanos>> {
        let view = self.kv.view();
        let record = protection::load(&*view)?;
        let checkpoints = recovery::checkpoints(&*view)?;
        Ok(record.horizon(&checkpoints, self.clock.now()))
    }

    /// Answers [`Call::ProtectedAge`]. Below feature level 4, all protection ends when writes are about to fail.
    pub(in crate::serve) async fn answer_protected_age(&self) -> Result<Option<Duration>> {
        let Some(horizon) = self.retention_horizon()? else {
            return Ok(None);
        };
        self.reclaim_state().retention.asked_at = Some(Instant::now());
        if self.pressure() != Some(Pressure::Critical) || self.level()? >= FeatureLevel::V4 {
            return Ok(Some(self.clock.now().since(horizon)));
        }
        if !self.is_newest_released()? {
            self.release_checkpoints(self.clock.now()).await?;
        }
        Ok(None)
    }

    /// In shard 0: ends the protection of the checkpoints from before `time`, for lack of space.
    pub(super) async fn release_checkpoints(&self, time: Nanos) -> Result<()> {
        if self
            .retention_horizon()?
            .is_some_and(|horizon| horizon < time)
        {
            tracing::warn!(
                "disks are nearly full: deleting the old copies of converted and merged chunks"
            );
            self.change_protection(Change::Release(time)).await?;
        }
        Ok(())
    }

    /// Applies a change in shard 0. Does nothing below feature level 3, where no chunks are retained.
    pub(in crate::serve) async fn change_protection(&self, change: Change) -> Result<()> {
        if self.level()? >= FeatureLevel::V3 {
            self.propose(Version::default(), Action::Protection(change))
                .await?;
        }
        Ok(())
    }

    fn is_newest_released(&self) -> Result<bool> {
        let newest = recovery::checkpoints(&*self.kv)?.newest;
        Ok(protection::load(&*self.kv)?.released > newest.map(|newest| newest.taken_at))
    }

    fn retains_scarce_space(&self) -> bool {
        let asked_at = self.reclaim_state().retention.asked_at;
        asked_at.is_some_and(|at| at.elapsed() < ASKED_WITHIN) && self.pressure().is_some()
    }

    /// Whether the schedule should run early, to replace a checkpoint that has lost its retained chunks.
    pub(in crate::serve) fn needs_early_checkpoint(&self, status: &ScheduleStatus) -> bool {
        let pause = Duration::from_secs(status.schedule.every_seconds.into()) / SCHEDULE_SPEEDUP;
        let last = status.last.as_ref().filter(|_| status.failure.is_none());
        last.is_some_and(|last| self.clock.now().since(last.taken_at) >= pause)
            && self.is_newest_released().unwrap_or(false)
    }

    /// Asks for a new checkpoint if one is needed and no schedule will write it.
    pub(in crate::serve) fn retention_warning(&self) -> Result<Option<String>> {
        let checkpoints = recovery::checkpoints(&*self.kv)?;
        let cause = if !self.is_first()
            || checkpoints.newest.is_none()
            || checkpoints.schedule.is_some()
        {
            return Ok(None);
        } else if self.is_newest_released()? {
            "disks were nearly full, so restoring the newest checkpoint may lose files that were converted or merged since"
        } else if self.retains_scarce_space() {
            "disks are short of space, but keep the old copies of converted and merged files for the newest checkpoint"
        } else {
            return Ok(None);
        };
        Ok(Some(format!(
            "{cause}: write a new one with 'quarry metaserver checkpoint DIR --release-older'"
        )))
    }
}
