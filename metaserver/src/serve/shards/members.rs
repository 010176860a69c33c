//! The leader's task in a shard other than shard 0: gives the Raft group the members that the shard table names, and hands
//! the leadership to the preferred one.

use super::placement::{preferred_leaders, targets};
use crate::serve::ShardService;
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::shards::{ShardInfo, ShardTable};
use quarry_common::worker::Pace;
use quarry_common::{Code, Error, Result, task};
use quarry_metaserver_raft::GroupMember;
use quarry_metaserver_state::cluster::copies;
use quarry_metaserver_state::engine::sharding::cancellation;
use quarry_metaserver_state::engine::sharding::shard_table::Change;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The interval between steps.
const EVERY: Duration = Duration::from_millis(250);

/// The preferred leader must respond for this long before it takes over. Each transfer pauses the shard for half a second,
/// so a metaserver that keeps failing must not get it.
const HEALTHY_FOR: Duration = Duration::from_secs(10);

/// One change towards the members that a shard should have.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// Records the voters in the shard table.
    Report(Vec<ServerId>),
    /// Adds a learner.
    Add(ServerId),
    /// Removes a learner or a voter.
    Remove(ServerId),
}

/// The next step of the leader `own`. No voter leaves until all wanted members vote, and the leader leaves last.
fn next_step(info: &ShardInfo, members: &[GroupMember], own: ServerId) -> Option<Step> {
    let voters = members.iter().filter(|member| member.votes);
    let voters: Vec<ServerId> = voters.map(|member| member.id).collect();
    if voters != info.members {
        return Some(Step::Report(voters));
    }
    let is_absent = |id: &&ServerId| members.iter().all(|member| member.id != **id);
    if let Some(absent) = info.target.iter().find(is_absent) {
        return Some(Step::Add(*absent));
    }
    let is_complete = info.target.iter().all(|id| voters.contains(id));
    let surplus = members
        .iter()
        .filter(|member| !info.target.contains(&member.id));
    let removable = surplus.filter(|member| is_complete || !member.votes);
    let next = removable.min_by_key(|member| member.id == own)?;
    Some(Step::Remove(next.id))
}

/// Follows the shard table, forever.
pub(in crate::serve) async fn follow_shard_table(service: Arc<ShardService>) {
    let worker = service.workers.register("membership", Pace::Every(EVERY));
    let mut successor = None;
    loop {
        worker.tick().await;
        worker.step(service.follow_table(&mut successor)).await;
    }
}

impl ShardService {
    /// Has shard 0 count this shard, before its first leader serves.
    pub(in crate::serve) async fn activate_shard(&self) -> Result<()> {
        if copies::has_copy(&*self.kv)? {
            return Ok(());
        }
        let shard = self.shard();
        let cancellations = self.local_cancellations()?;
        if cancellations.has_leftover(shard, self.own_id()?) {
            return Err(Error::new(
                Code::NotFound,
                format!("shard {shard} was cancelled"),
            ));
        }
        // Shard 0 refuses either request if the local record is outdated.
        match cancellations.count {
            0 => self.report_change(Change::Activate(shard)).await,
            count => {
                self.report_step(cancellation::Step::Activate { shard, count })
                    .await
            }
        }
    }

    /// `successor` is the preferred leader, and the time since which it has responded.
    async fn follow_table(&self, successor: &mut Option<(ServerId, Instant)>) -> Result<()> {
        self.consensus.settle_members().await?;
        let table = self.local_shard_table()?;
        let own = self.own_id()?;
        let step = |table: &ShardTable| {
            next_step(table.get(self.shard())?, &self.consensus.members(), own)
        };
        if step(&table).is_none() {
            return self.spread_leadership(&table, successor).await;
        }
        // The local table may be outdated, and must not undo a later move.
        let (table, metaservers) = self.current_shard_table().await?;
        let shard = self.shard();
        match step(&table) {
            None => Ok(()),
            Some(Step::Report(voters)) => {
                self.report_change(Change::SetMembers { shard, voters })
                    .await
            }
            Some(Step::Add(id)) => {
                let Some(server) = metaservers.into_iter().find(|server| server.id == id) else {
                    let text = format!(
                        "there is no metaserver {id}: name others with 'quarry shard move {shard} --on IDS'"
                    );
                    return Err(Error::new(Code::NotFound, text));
                };
                tracing::info!(%shard, metaserver = %id, "adding a member to the shard");
                self.consensus.add_member(id, server.address).await
            }
            Some(Step::Remove(id)) => {
                tracing::info!(%shard, metaserver = %id, "removing a member from the shard");
                self.consensus.remove_member(id).await
            }
        }
    }

    async fn spread_leadership(
        &self,
        table: &ShardTable,
        successor: &mut Option<(ServerId, Instant)>,
    ) -> Result<()> {
        let own = self.own_id()?;
        let before = successor.take();
        let Some(first) = self.first().consensus.metrics().leader else {
            return Ok(());
        };
        let leaders = preferred_leaders(first, targets(table));
        let preferred = leaders.get(self.shard().0 as usize).copied().flatten();
        let Some(preferred) = preferred.filter(|id| *id != own && self.voter_ids().contains(id))
        else {
            return Ok(());
        };
        let running = self.consensus.standings().await?;
        if !running
            .iter()
            .any(|(id, progress)| *id == preferred && !progress.is_new)
        {
            return Ok(());
        }
        let before = before.filter(|(id, _)| *id == preferred);
        let since = before.map_or_else(Instant::now, |(_, since)| since);
        if since.elapsed() < HEALTHY_FOR {
            *successor = Some((preferred, since));
            return Ok(());
        }
        // A transfer first stops this leader from serving, which cancels this worker. So it runs in its own task.
        let consensus = Arc::clone(&self.consensus);
        let transfer = task::spawn(async move { consensus.transfer_leader(preferred).await });
        let outcome = transfer
            .await
            .map_err(|error| Error::bug(error.to_string()))?;
        if let Err(error) = outcome {
            // The shard serves all the same, so this is not a failure of the worker.
            tracing::info!(shard = %self.shard(), %error, "the leader stays for now");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The step of leader 1, whose table is current.
    fn step(voters: &[u32], learners: &[u32], target: &[u32]) -> Option<Step> {
        let ids = |ids: &[u32]| -> Vec<ServerId> { ids.iter().copied().map(ServerId).collect() };
        let info = ShardInfo {
            members: ids(voters),
            target: ids(target),
        };
        let member = |id: &u32| GroupMember {
            id: ServerId(*id),
            address: String::new(),
            votes: voters.contains(id),
        };
        let members: Vec<GroupMember> = voters.iter().chain(learners).map(member).collect();
        next_step(&info, &members, ServerId(1))
    }

    #[test]
    fn voters_leave_only_after_all_new_members_vote_and_the_leader_leaves_last() {
        let (add, remove) = (
            |id| Some(Step::Add(ServerId(id))),
            |id| Some(Step::Remove(ServerId(id))),
        );
        assert_eq!(step(&[1, 2], &[], &[1, 2]), None);
        assert_eq!(step(&[1, 2], &[], &[3, 4]), add(3));
        assert_eq!(step(&[1, 2], &[3], &[3, 4]), add(4));
        assert_eq!(step(&[1, 2, 3], &[4], &[3, 4]), None);
        assert_eq!(step(&[1, 2, 3, 4], &[], &[3, 4]), remove(2));
        assert_eq!(step(&[1, 3, 4], &[], &[3, 4]), remove(1));
        // A learner that is no longer wanted goes at once.
        assert_eq!(step(&[1], &[2, 3], &[3]), remove(2));
    }

    #[test]
    fn changed_voters_are_reported_first() {
        let info = ShardInfo {
            members: vec![ServerId(1), ServerId(2)],
            target: vec![ServerId(3)],
        };
        let leader = GroupMember {
            id: ServerId(1),
            address: String::new(),
            votes: true,
        };
        let report = Step::Report(vec![ServerId(1)]);
        assert_eq!(next_step(&info, &[leader], ServerId(1)), Some(report));
    }
}
