//! Membership changes: adding learners, promoting them to voters, changing addresses and removing members.
//!
//! A change of voters passes through a joint configuration, which requires both the old and the new majority. If the
//! leader dies halfway, the next one completes the change ([`Raft::settle`]).

use crate::election::not_leader;
use crate::group::failed;
use crate::transport::wire::{RaftCall, RaftReply};
use crate::types::{Membership, NodeId, node_id, server_id};
use crate::{Consensus, GroupMember, Leader, Raft};
use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{BasicNode, ChangeMembers, RaftMetrics};
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::RaftProgress;
use quarry_common::{Code, Error, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a member has to report its progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for announcing a new address.
const MOVED_WAIT: Duration = Duration::from_secs(2);

/// A learner that is at most this many entries behind has caught up. Newer entries reach it immediately.
const LAG_MAX: u64 = 64;

type Metrics = RaftMetrics<NodeId, BasicNode>;

impl Raft {
    /// The members at the start of a rebuild, until the log has reached them.
    fn members_ahead(&self) -> Option<Vec<GroupMember>> {
        let roster = self.eligibility.rebuild()?.roster;
        (roster.at > self.members_at()).then_some(roster.members)
    }

    /// Whether the members in the log are outdated, because it has not reached the entry that added this metaserver or
    /// the start of its rebuild.
    pub(crate) fn is_on_the_way(&self) -> bool {
        if self.members_ahead().is_some() {
            return true;
        }
        let metrics = self.inner.metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        let lacks_it = self.eligibility.is_new() && membership.get_node(&metrics.id).is_none();
        !self.seed_peers.is_empty() && (membership.nodes().next().is_none() || lacks_it)
    }

    /// The best known membership. Until the log has caught up, that is the roster of a rebuild, or the peers configured
    /// at this metaserver's creation. A membership without this metaserver predates its addition, and all those members
    /// may have been removed since.
    pub(crate) fn known(&self) -> Vec<GroupMember> {
        if let Some(members) = self.members_ahead() {
            return members;
        }
        if !self.is_on_the_way() {
            return self.members();
        }
        let seed_peers = self.seed_peers.iter().map(|(id, address)| GroupMember {
            id: *id,
            address: address.clone(),
            votes: true,
        });
        seed_peers.collect()
    }

    /// The other known members and their addresses.
    pub(crate) fn others(&self) -> BTreeMap<ServerId, String> {
        self.others_that(|_| true)
    }

    /// Like [`Raft::others`], without learners.
    pub(crate) fn other_voters(&self) -> BTreeMap<ServerId, String> {
        self.others_that(|member| member.votes)
    }

    fn others_that(&self, counts: impl Fn(&GroupMember) -> bool) -> BTreeMap<ServerId, String> {
        let known = self.known().into_iter();
        known
            .filter(|member| member.id != self.server && counts(member))
            .map(|member| (member.id, member.address))
            .collect()
    }

    /// The remaining voters if this metaserver's log says that it was or is being removed, and otherwise empty. The
    /// removal may be uncommitted, and may never take effect.
    pub(crate) fn left_to(&self) -> Vec<Leader> {
        let metrics = self.metrics_now();
        let own = metrics.id;
        let membership = metrics.membership_config.membership();
        let configs = membership.get_joint_config();
        let (Some(first), Some(goal)) = (configs.first(), configs.last()) else {
            return Vec::new();
        };
        let is_leaving = first.contains(&own) && !goal.contains(&own);
        let is_gone = membership.get_node(&own).is_none() && !self.eligibility.is_new();
        if !is_leaving && !is_gone {
            return Vec::new();
        }
        let others = goal.iter().filter_map(|id| {
            Some(Leader {
                id: server_id(*id),
                address: membership.get_node(id)?.addr.clone(),
            })
        });
        others.collect()
    }

    /// A remaining voter that confirms this metaserver's removal, if any. A removed member receives no more log
    /// entries, so it has to ask.
    async fn removed_by(&self) -> Option<Leader> {
        let ours = self.members_at();
        for other in self.left_to() {
            let call = RaftCall::Members;
            let asked = self
                .network
                .call(self.shard, other.id, &other.address, call, MOVED_WAIT);
            if let Ok(RaftReply::Members { at, members }) = asked.await
                && at >= ours
                && !members.contains(&self.server)
            {
                return Some(other);
            }
        }
        None
    }

    /// This member's Raft progress.
    pub(crate) fn progress(&self) -> RaftProgress {
        let metrics = self.metrics_now();
        RaftProgress {
            term: metrics.current_term,
            last_log: metrics.last_log_index,
            applied: metrics.last_applied.map(|id| id.index),
            snapshot: metrics.snapshot.map(|id| id.index),
            is_new: self.eligibility.is_new(),
        }
    }

    /// Asks all members for their progress, concurrently.
    pub(crate) async fn ask_progress(&self) -> Vec<(ServerId, RaftProgress)> {
        let mut asked = tokio::task::JoinSet::new();
        for (id, address) in self.others() {
            let network = self.network.clone();
            let shard = self.shard;
            asked.spawn(async move {
                let call = network.call(shard, id, &address, RaftCall::Standing, PROGRESS_TIMEOUT);
                match call.await {
                    Ok(RaftReply::Standing(standing)) => Some((id, standing)),
                    _ => None,
                }
            });
        }
        let mut standings = vec![(self.server, self.progress())];
        while let Some(answer) = asked.join_next().await {
            standings.extend(answer.ok().flatten());
        }
        standings.sort_by_key(|(id, _)| *id);
        standings
    }

    /// Announces this member's address to the group, if it has changed.
    ///
    /// # Errors
    /// `Unreachable` if no leader was reached, `WrongRole` if this metaserver was removed.
    pub(crate) async fn announce_address(&self, address: &str) -> Result<()> {
        if !self.is_leader()
            && let Some(Leader { id, address }) = self.removed_by().await
        {
            let text = format!(
                "this metaserver was removed from the cluster of metaserver {id} at {address}: \
                 stop its process and remove its directory"
            );
            return Err(Error::new(Code::WrongRole, text));
        }
        let own = self
            .members()
            .into_iter()
            .find(|member| member.id == self.server);
        if own.is_none_or(|own| own.address == address) && self.is_known_at(address) {
            return Ok(());
        }
        if self.is_leader() {
            return self.move_member(self.server, address.to_owned()).await;
        }
        let mut last = Error::new(Code::Unreachable, "there is no other metaserver");
        for (id, at) in self.others() {
            let moved = RaftCall::Moved(address.to_owned());
            match self
                .network
                .call(self.shard, id, &at, moved, MOVED_WAIT)
                .await
            {
                Ok(_) => return Ok(()),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Adds addresses at which members are tried when they do not answer at those in the log.
    #[doc(hidden)]
    pub fn suggest_addresses(&self, members: &[GroupMember]) {
        for member in members {
            self.network.suggest(member.id, &member.address);
        }
    }

    /// False if the others knew this metaserver at another address when its rebuild began. Its empty log cannot tell.
    fn is_known_at(&self, address: &str) -> bool {
        let members = self.members_ahead().unwrap_or_default();
        let own = members.iter().find(|member| member.id == self.server);
        own.is_none_or(|own| own.address == address)
    }

    /// Asks the known peers whether they belong to a group, and returns the first that does.
    pub async fn find_group(&self) -> Option<ServerId> {
        let mut asked = tokio::task::JoinSet::new();
        for (id, address) in self.others() {
            let network = self.network.clone();
            let shard = self.shard;
            asked.spawn(async move {
                let call = network.call(shard, id, &address, RaftCall::Members, PROGRESS_TIMEOUT);
                (id, call.await)
            });
        }
        while let Some(answer) = asked.join_next().await {
            if let Ok((id, Ok(RaftReply::Members { members, .. }))) = answer
                && !members.is_empty()
            {
                return Some(id);
            }
        }
        None
    }

    /// Changes a member's address.
    pub(crate) async fn move_member(&self, id: ServerId, address: String) -> Result<()> {
        let known = self.members().into_iter().find(|member| member.id == id);
        match known {
            Some(member) if member.address == address => return Ok(()),
            Some(_) => {}
            None => return Err(unknown(id)),
        }
        tracing::info!(metaserver = %id, %address, "a metaserver changed its address");
        let nodes = BTreeMap::from([(node_id(id), BasicNode::new(address))]);
        self.change(ChangeMembers::SetNodes(nodes)).await
    }

    /// Adds a metaserver as a learner.
    pub(crate) async fn add(&self, id: ServerId, address: String) -> Result<()> {
        let nodes = BTreeMap::from([(node_id(id), BasicNode::new(address))]);
        self.change(ChangeMembers::AddNodes(nodes)).await
    }

    /// Removes a member.
    pub(crate) async fn remove(&self, id: ServerId) -> Result<()> {
        let members = self.members();
        let Some(member) = members.iter().find(|member| member.id == id) else {
            return Err(unknown(id));
        };
        let ids = BTreeSet::from([node_id(id)]);
        if !member.votes {
            return self.change(ChangeMembers::RemoveNodes(ids)).await;
        }
        let rest: Vec<ServerId> = members
            .iter()
            .filter(|member| member.votes && member.id != id)
            .map(|member| member.id)
            .collect();
        if rest.is_empty() {
            let text = "cannot remove the last metaserver: add another one first";
            return Err(Error::new(Code::Busy, text));
        }
        let running = self.ask_progress().await;
        let is_running = |id: &ServerId| {
            let standing = running.iter().find(|(running, _)| running == id);
            standing.is_some_and(|(_, standing)| !standing.is_new)
        };
        let up = rest.iter().filter(|id| is_running(id)).count();
        if up * 2 <= rest.len() {
            let text = format!(
                "without metaserver {id}, only {up} of {} metaservers would be running, which is \
                 not a majority: start the others or add more first",
                rest.len()
            );
            return Err(Error::new(Code::Busy, text));
        }
        self.change(ChangeMembers::RemoveVoters(ids)).await
    }

    /// Completes a membership change that an earlier leader began, or promotes one learner that has caught up.
    pub(crate) async fn settle(&self) -> Result<()> {
        let metrics = self.metrics_now();
        let membership = metrics.membership_config.membership();
        if let [_, .., goal] = membership.get_joint_config().as_slice() {
            let named: Vec<String> = goal.iter().map(NodeId::to_string).collect();
            let named = named.join(", ");
            tracing::info!("completing a membership change: metaservers {named} will vote");
            return self
                .change(ChangeMembers::ReplaceAllVoters(goal.clone()))
                .await;
        }
        let learners: Vec<NodeId> = membership.learner_ids().collect();
        for learner in learners {
            if has_caught_up(&metrics, learner) {
                tracing::info!(
                    metaserver = learner,
                    "promoted a learner that has caught up to voter"
                );
                let ids = BTreeSet::from([learner]);
                return self.change(ChangeMembers::AddVoterIds(ids)).await;
            }
        }
        Ok(())
    }

    async fn change(&self, changes: ChangeMembers<NodeId, BasicNode>) -> Result<()> {
        // openraft would accept another change between the two steps of this one, and then refuse the second step.
        let _changing = self.changing_members.try_lock().map_err(|_| busy())?;
        let mut leading = self.leading();
        let term = *leading.borrow_and_update();
        // `false` removes a former voter from the group instead of retaining it as a learner.
        let changed = async {
            match self.inner.change_membership(changes, false).await {
                Ok(_) => Ok(()),
                Err(RaftError::Fatal(error)) => Err(failed(error)),
                Err(RaftError::APIError(error)) => Err(refused(self, error)),
            }
        };
        tokio::select! {
            biased;
            changed = changed => changed,
            _ = leading.wait_for(|now| *now != term) => Err(Error::new(
                Code::Disconnected,
                "this metaserver is no longer the leader: run 'quarry metaserver status' to see \
                 whether the change was applied",
            )),
        }
    }
}

/// Converts a membership of openraft.
pub(crate) fn members_of(stored: &Membership) -> Vec<GroupMember> {
    let membership = stored.membership();
    let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
    let member = |(id, node): (&NodeId, &BasicNode)| GroupMember {
        id: server_id(*id),
        address: node.addr.clone(),
        votes: voters.contains(id),
    };
    membership.nodes().map(member).collect()
}

fn has_caught_up(metrics: &Metrics, learner: NodeId) -> bool {
    let matching = metrics
        .replication
        .as_ref()
        .and_then(|all| all.get(&learner));
    let last = metrics.last_log_index.unwrap_or(0);
    matching.is_some_and(|matching| {
        matching.is_some_and(|matching| matching.index.saturating_add(LAG_MAX) >= last)
    })
}

pub(crate) fn unknown(id: ServerId) -> Error {
    Error::new(
        Code::NotFound,
        format!("there is no metaserver {id}: 'quarry metaserver status' lists them"),
    )
}

fn busy() -> Error {
    Error::new(
        Code::Busy,
        "another metaserver membership change is in progress: try again in a moment",
    )
}

fn refused(raft: &Raft, error: ClientWriteError<NodeId, BasicNode>) -> Error {
    let error = match error {
        ClientWriteError::ForwardToLeader(leader) => {
            return not_leader(
                node_id(raft.server),
                leader.leader_id,
                leader.leader_node.as_ref(),
            );
        }
        ClientWriteError::ChangeMembershipError(error) => error,
    };
    let text = match error {
        ChangeMembershipError::InProgress(_) => return busy(),
        ChangeMembershipError::EmptyMembership(_) => {
            "cannot remove the last metaserver".to_owned()
        }
        ChangeMembershipError::LearnerNotFound(_) => {
            "the metaserver is not a member, or is already a voter: 'quarry metaserver status' shows which".to_owned()
        }
    };
    Error::new(Code::Busy, text)
}
