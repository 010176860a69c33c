//! Drops the shadows of removed directories and trees, so that their owner can purge them.

use super::facts::Facts;
use super::leader::Leader;
use super::plan::{Job, distribute, system_part};
use crate::shards::commit::{Completion, Plan};
use quarry_common::Result;
use quarry_common::ids::{InodeId, Version};
use quarry_metaserver_state::engine::sharding::crossing::shadowing_shards;
use quarry_metaserver_state::format::shard_set::ShardSet;
use quarry_metaserver_state::format::step;
use quarry_metaserver_state::namespace::{retired_directories, spanning_trees};
use std::time::Duration;

/// The directories that are read from the state at once.
const PAGE_LEN: usize = 64;

/// The pause between two transactions that take a tree apart. It lets removals and purges use the hidden directories.
const PAUSE: Duration = Duration::from_millis(5);

impl Leader<'_> {
    /// Tries once to drop the shadows of each directory that waits for it, and returns how many it has dropped. A shard
    /// refuses while it still has removed names in the directory. Then takes the condemned directories apart.
    ///
    /// # Errors
    /// The state cannot be read, or the outcome of a transaction is unknown.
    pub async fn drop_shadows(self) -> Result<usize> {
        let mut after = None;
        let mut dropped = 0;
        // Each transaction with a shard that is down would lock the others until it times out.
        let mut suspects: Vec<ShardSet> = Vec::new();
        loop {
            let steps = retired_directories::retired(&*self.host.view(), after, PAGE_LEN)?;
            let Some(last) = steps.last().and_then(step::Step::dropped_directory) else {
                Box::pin(self.dismantle(suspects)).await?;
                return Ok(dropped);
            };
            after = Some(last);
            for step in steps {
                let shards = step.shards();
                if suspects.contains(&shards) {
                    continue;
                }
                let coordinator = self.host.shard();
                let facts = Facts::default();
                let plan = Plan {
                    seen: Version::default(),
                    request: None,
                    parts: distribute(coordinator, &system_part(), facts, vec![step]),
                };
                match self.driver.coordinate(self.host, plan).await? {
                    Completion::Committed { .. } => dropped += 1,
                    Completion::Vetoed(_) => {}
                    Completion::Aborted(_) => suspects.push(shards),
                }
            }
        }
    }

    /// Runs one transaction for each condemned directory in turn, until only those with suspect shards are left.
    async fn dismantle(self, mut suspects: Vec<ShardSet>) -> Result<()> {
        let mut from = InodeId(0);
        let mut has_advanced = false;
        let mut result = Ok(());
        loop {
            let Some(dir) = spanning_trees::next_condemned(&*self.host.view(), from)? else {
                if !std::mem::take(&mut has_advanced) {
                    return result;
                }
                from = InodeId(0);
                continue;
            };
            from = InodeId(dir.0 + 1);
            let shards = shadowing_shards(&*self.host.view(), dir)?.with(dir.shard());
            if suspects.contains(&shards) {
                continue;
            }
            match self.run_job(Job::Dismantle(dir)).await {
                Ok(()) => has_advanced = true,
                Err(error) => {
                    suspects.push(shards);
                    result = Err(error);
                }
            }
            self.host.sleep(PAUSE).await;
        }
    }
}
