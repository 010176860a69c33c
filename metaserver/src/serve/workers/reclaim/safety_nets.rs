//! Gives up the protection of checkpoints and deleted files, if and as far as that relieves a shortage.
//!
//! It needs feature level 4, which can purge chosen entries.

use super::shortage::{ANSWER_WITHIN, PURGE_WITHIN, Purging};
use super::survey::{Choice, Survey};
use super::watermarks::Shortage;
use crate::controller::PendingReclaim;
use crate::serve::ShardService;
use crate::serve::shards::{Call, LONG_CALL};
use crate::serve::workers::maintenance::RECORDS_PER_COMMAND;
use quarry_common::Result;
use quarry_common::ids::{DiskId, ShardId, Version};
use quarry_metaserver_state::engine::sharding::shard_table;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::namespace::undelete;
use quarry_metaserver_state::read::census::reclaimable::{Cursor, Page, Query};
use quarry_metaserver_store::blocking;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// A writer that waits for space asks the leader more often than this.
const WRITER_ASKS_WITHIN: Duration = Duration::from_secs(3);

/// The pause after a survey that found too little, as a multiple of the survey's duration, and the limit of that pause.
const REST_FACTOR: u32 = 9;
const REST_MAX: Duration = Duration::from_secs(60);

impl ShardService {
    /// Continues the survey, and acts on it once it is complete. `coming` bytes are about to be freed anyway.
    pub(super) async fn relieve(
        &self,
        shortage: &Shortage,
        coming: u64,
        purging: &mut Purging,
    ) -> Result<()> {
        let now = Instant::now();
        let unfinished = purging.survey.take();
        if coming >= shortage.wanted || purging.rests_until.is_some_and(|until| now < until) {
            return Ok(());
        }
        let first = Cursor::first(self.level()?);
        let (begun, mut survey) = unfinished.unwrap_or_else(|| (now, Survey::new(first)));
        let mut is_complete = true;
        while survey.shard.0 < shard_table::count(&*self.kv)? {
            if now.elapsed() >= PURGE_WITHIN {
                purging.survey = Some((begun, survey));
                self.note_reclaiming();
                return Ok(());
            }
            let call = Call::Reclaimable(shortage.disks.clone(), survey.cursor.clone());
            let page = self.ask_shard(survey.shard, call, ANSWER_WITHIN).await;
            let page = page.unwrap_or_else(|error| {
                tracing::debug!(%error, "skipping a shard's deleted files");
                is_complete = false;
                Page::default()
            });
            survey.handle_page(page, shortage, self.clock.now());
        }
        let possible = survey.found.saturating_add(coming);
        if survey.found == 0 || possible <= shortage.to_write {
            let rest = (begun.elapsed() * REST_FACTOR).min(REST_MAX);
            purging.rests_until = is_complete.then(|| Instant::now() + rest);
            return Ok(());
        }
        self.note_reclaiming();
        // A gain that reaches no watermark is only worth it for a write that has been refused.
        let asked_at = self.reclaim_state().writer_asked_at;
        let has_writer = asked_at.is_some_and(|at| at + WRITER_ASKS_WITHIN > begun);
        if has_writer || possible >= shortage.to_next_mark {
            let choice = survey.choose(shortage.wanted - coming);
            self.give_up(choice, &mut purging.purged).await?;
        }
        Ok(())
    }

    async fn give_up(&self, choice: Choice, purged: &mut PendingReclaim) -> Result<()> {
        if let Some((time, bytes)) = choice.release {
            self.release_checkpoints(time).await?;
            purged.handle_freed(bytes, Instant::now());
        }
        for (shard, entries) in choice.purge {
            for batch in entries.chunks(RECORDS_PER_COMMAND as usize) {
                let (keys, sizes): (Vec<_>, Vec<u64>) = batch.iter().cloned().unzip();
                let bytes = sizes.into_iter().fold(0, u64::saturating_add);
                // Earlier versions of these names may be stored in other shards. One that is down must not keep the cluster full.
                for other in (0..shard_table::count(&*self.kv)?)
                    .map(ShardId)
                    .filter(|other| *other != shard)
                {
                    self.ask_shard::<()>(other, Call::PurgeDeleted(keys.clone()), ANSWER_WITHIN)
                        .await
                        .ok();
                }
                let done = self
                    .ask_shard(shard, Call::PurgeDeleted(keys), LONG_CALL)
                    .await;
                self.record_purge(done.map(|()| bytes), bytes, purged)?;
            }
        }
        Ok(())
    }

    /// Answers [`Call::Reclaimable`].
    pub(in crate::serve) fn reclaimable(
        &self,
        disks: &BTreeSet<DiskId>,
        from: &Cursor,
    ) -> Result<Page> {
        self.check_may_purge()?;
        let open = self.leases().open_inodes();
        blocking(|| {
            let query = Query {
                state: &*self.kv.view(),
                map: &self.map(),
                disks,
                is_open: &|inode| open.contains(&inode),
                now: self.clock.now(),
            };
            query.page(from)
        })
    }

    /// Answers [`Call::PurgeDeleted`].
    pub(in crate::serve) async fn purge_deleted(&self, keys: Vec<Vec<u8>>) -> Result<()> {
        self.check_may_purge()?;
        let keys = blocking(|| undelete::with_earlier_versions(&*self.kv.view(), &keys))?;
        for batch in keys.chunks(RECORDS_PER_COMMAND as usize) {
            self.propose(Version::default(), Action::PurgeDeleted(batch.to_vec()))
                .await?;
        }
        Ok(())
    }
}
