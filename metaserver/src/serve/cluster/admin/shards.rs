//! Handles the requests of `quarry shard` on the leader of shard 0.

use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use crate::serve::shards::placement::{choose_members, preferred_leaders, targets};
use crate::serve::workers::schedules::hide_schedule_paths;
use quarry_common::ids::{ServerId, ShardId, Version};
use quarry_common::version::Feature;
use quarry_common::wire::meta::shards::{ShardInfo, ShardTable, ShardsOp, ShardsReply};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::sharding::cancellation::Step;
use quarry_metaserver_state::engine::sharding::shard_table::{self, Change};
use quarry_metaserver_state::machine::command::Action;

impl ClusterService {
    pub(super) async fn shards_op(&self, peer: &Peer, op: ShardsOp) -> Result<ShardsReply> {
        self.consensus.read_barrier().await?;
        match op {
            ShardsOp::Table => {}
            ShardsOp::Status => {
                let mut all = self.shard_statuses().await?;
                if !self.sees_all_paths(peer) {
                    let reports = all.iter_mut().flat_map(|status| &mut status.report);
                    reports.for_each(|report| hide_schedule_paths(&mut report.warnings));
                }
                return Ok(ShardsReply::Status(all));
            }
            ShardsOp::Add { shard, on } => {
                self.check_admin(peer)?;
                self.add_shard(shard, on).await?;
            }
            ShardsOp::Move { shard, on } => {
                self.check_admin(peer)?;
                self.require(Feature::Shards, "moving a shard")?;
                self.check_voters(&on)?;
                let table = self.local_shard_table()?;
                if table.pending.is_some() && shard.0 == table.count() {
                    let text = format!(
                        "shard {shard} has not started: run 'quarry shard cancel {shard}', and add it again"
                    );
                    return Err(Error::new(Code::NotFound, text));
                }
                self.change_shards(Change::Move { shard, on }).await?;
            }
            ShardsOp::Cancel(shard) => {
                self.check_admin(peer)?;
                self.require(Feature::CancellingShards, "cancelling a shard")?;
                self.propose(
                    Version::default(),
                    Action::ShardCancellation(Step::Cancel(shard)),
                )
                .await?;
                tracing::info!(%shard, "cancelled the pending shard");
            }
        }
        self.shard_table().map(ShardsReply::Table)
    }

    /// The shard table, with the metaservers as the members of shard 0.
    pub(in crate::serve::cluster) fn shard_table(&self) -> Result<ShardTable> {
        let mut table = shard_table::table(&*self.kv)?;
        let all = self.consensus.members().into_iter();
        if let Some(first) = table.shards.first_mut() {
            *first = ShardInfo {
                members: self.voter_ids(),
                target: all.map(|member| member.id).collect(),
            };
        }
        Ok(table)
    }

    async fn add_shard(&self, shard: ShardId, mut on: Vec<ServerId>) -> Result<()> {
        self.require(Feature::Shards, "a second shard")?;
        let table = shard_table::table(&*self.kv)?;
        if table.with_pending().any(|(id, _)| id == shard) {
            if !on.is_empty() {
                self.change_shards(Change::Add { shard, on }).await?;
            }
            // The admin repeats the request until the shard counts, and may then use it from any other.
            if table.get(shard).is_some() {
                self.announce_copies().await;
            }
            return Ok(());
        }

        self.check_voters(&on)?;
        let running = self.consensus.standings().await?;
        let is_running = |server: &ServerId| running.iter().any(|(id, _)| id == server);
        if on.is_empty() {
            on = choose_members(&table, self.voter_ids());
        }
        if let Some(silent) = on.iter().find(|server| !is_running(server)) {
            let text = format!(
                "cannot add a shard on metaserver {silent}, which is not responding: start it, or name others with --on"
            );
            return Err(Error::new(Code::Busy, text));
        }
        // The member that starts the group becomes its first leader.
        let leaders = preferred_leaders(self.own_id()?, targets(&table).chain([on.as_slice()]));
        let founder = leaders.last().copied().flatten();
        on.sort_by_key(|server| Some(*server) != founder);
        // The members are running and delete a cancelled replica in a moment, so the client retries.
        let checked = self.local_cancellations()?.check(&Change::Add {
            shard,
            on: on.clone(),
        });
        checked.map_err(|error| Error::new(Code::Overloaded, error.text))?;
        tracing::info!(%shard, members = ?on, "adding a shard");
        self.change_shards(Change::Add { shard, on }).await
    }

    async fn change_shards(&self, change: Change) -> Result<()> {
        let proposed = self.propose(Version::default(), Action::Shards(change));
        proposed.await.map(drop)
    }

    /// Refuses a metaserver that is unknown, or has not caught up with shard 0.
    fn check_voters(&self, servers: &[ServerId]) -> Result<()> {
        let members = self.consensus.members();
        for id in servers {
            let (code, text) = match members.iter().find(|member| member.id == *id) {
                Some(member) if member.votes => continue,
                Some(_) => (Code::Busy, format!("metaserver {id} has not caught up yet")),
                None => (Code::NotFound, format!("there is no metaserver {id}")),
            };
            return Err(Error::new(code, text + ": see 'quarry metaserver status'"));
        }
        Ok(())
    }

    /// Refuses to remove a metaserver from the cluster while it hosts a shard other than shard 0.
    pub(super) fn check_hosts_no_shard(&self, server: ServerId) -> Result<()> {
        let table = shard_table::table(&*self.kv)?;
        let Some((shard, info)) = table.with_pending().find(|(_, info)| info.is_on(server)) else {
            return Ok(());
        };
        let text = if table.get(shard).is_some() && info.members.contains(&server) {
            format!(
                "metaserver {server} is a member of shard {shard}: move that first with 'quarry shard move {shard} --on IDS'"
            )
        } else {
            format!(
                "shard {shard} is waiting for metaserver {server}: run 'quarry shard cancel {shard}' first"
            )
        };
        Err(Error::new(Code::Busy, text))
    }
}
