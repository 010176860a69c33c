//! Drops the shadows of removed directories, so that their owner can purge them.

use super::facts::Facts;
use super::leader::Leader;
use super::plan::{distribute, system_part};
use crate::shards::commit::{Completion, Plan};
use quarry_common::Result;
use quarry_common::ids::Version;
use quarry_metaserver_state::format::shard_set::ShardSet;
use quarry_metaserver_state::format::step;
use quarry_metaserver_state::namespace::retired_directories;

/// The directories that are read from the state at once.
const PAGE_LEN: usize = 64;

impl Leader<'_> {
    /// Tries once to drop the shadows of each directory that waits for it, and returns how many it has dropped. A shard
    /// refuses while it still has removed names in the directory.
    ///
    /// # Errors
    /// The state cannot be read, or the outcome of a transaction is unknown.
    pub async fn drop_shadows(self) -> Result<usize> {
        let (mut after, mut dropped) = (None, 0);
        // Each transaction with a shard that is down would lock the others until it times out.
        let mut suspects: Vec<ShardSet> = Vec::new();
        loop {
            let steps = retired_directories::retired(&*self.host.view(), after, PAGE_LEN)?;
            let Some(last) = steps.last().and_then(step::Step::dropped_directory) else {
                return Ok(dropped);
            };
            after = Some(last);
            for step in steps {
                let shards = step.shards();
                if suspects.contains(&shards) {
                    continue;
                }
                let (coordinator, facts) = (self.host.shard(), Facts::default());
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
}
