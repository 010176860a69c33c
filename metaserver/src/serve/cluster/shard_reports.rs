//! Collects and sums the reports of all shards.

use super::ClusterService;
use crate::serve::shards::{Call, LONG_CALL, SHORT_CALL};
use quarry_common::Result;
use quarry_common::ids::ShardId;
use quarry_common::sync::lock;
use quarry_common::wire::meta::Status;
use quarry_common::wire::meta::shards::{ShardStatus, ShardTotals};
use std::collections::BTreeMap;
use std::sync::Mutex;

/// The last totals of each shard. They stand in for a silent one, so that `df` keeps working.
#[derive(Default)]
pub(super) struct LastTotals(Mutex<BTreeMap<ShardId, ShardTotals>>);

impl ClusterService {
    /// The condition of all shards.
    pub(super) async fn shard_statuses(&self) -> Result<Vec<ShardStatus>> {
        let table = self.shard_table()?;
        let others = self.ask_other_shards(Call::Report, LONG_CALL);
        let (own, others) = tokio::join!(self.shard_report(), others);
        let reports = [(ShardId::FIRST, own)].into_iter().chain(others?);
        let status = |((shard, report), info)| ShardStatus {
            shard,
            info,
            report,
        };
        Ok(reports.zip(table.shards).map(status).collect())
    }

    /// Adds the totals of the other shards to the status of shard 0. Returns false if one has never answered.
    pub(super) async fn add_other_totals(&self, status: &mut Status, scans: bool) -> Result<bool> {
        let replies = self.ask_other_shards(Call::Totals { scans }, SHORT_CALL);
        let replies: Vec<(ShardId, Result<ShardTotals>)> = replies.await?;
        let mut last = lock(&self.state.last_totals.0);
        let mut has_all = true;
        for (shard, reply) in replies {
            last.extend(reply.ok().map(|totals| (shard, totals)));
            let Some(totals) = last.get(&shard) else {
                has_all = false;
                continue;
            };
            status.bytes = status.bytes.saturating_add(totals.bytes);
            status.files += totals.files;
            status.directories += totals.directories;
            status.sessions += totals.sessions;
            status.orphans += totals.orphans;
            status.unreferenced_chunks += totals.unreferenced_chunks;
            status.doomed_chunks += totals.doomed_chunks;
        }
        Ok(has_all)
    }

    /// The warnings of the other shards, and one for each shard that is silent or has not started.
    pub(super) async fn other_shards_warnings(&self) -> Result<Vec<String>> {
        let replies: Vec<(ShardId, Result<Vec<String>>)> =
            self.ask_other_shards(Call::Warnings, SHORT_CALL).await?;
        let mut warnings = Vec::new();
        for (shard, reply) in replies {
            match reply {
                Ok(own) => warnings.extend(own.iter().map(|text| format!("shard {shard}: {text}"))),
                Err(error) => warnings.push(format!(
                    "the files of shard {shard} are unavailable, and its totals are outdated: {error}"
                )),
            }
        }
        let table = self.local_shard_table()?;
        if let Some(founder) = table.pending.as_ref().and_then(|info| info.members.first()) {
            warnings.push(format!(
                "shard {} has not started yet: it needs metaserver {founder} and a majority of its members ('quarry shard cancel' gives it up)",
                table.count()
            ));
        }
        Ok(warnings)
    }

    /// Whether each shard other than shard 0 has a leader that answers.
    pub(super) async fn other_shards_up(&self) -> Result<Vec<(ShardId, bool)>> {
        let replies = self
            .ask_other_shards::<()>(Call::Ping, SHORT_CALL)
            .await?
            .into_iter();
        Ok(replies
            .map(|(shard, reply)| (shard, reply.is_ok()))
            .collect())
    }
}
