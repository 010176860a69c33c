//! Term recovery: decides which leader a metaserver may follow while its log is new.
//!
//! A Raft member follows any leader whose term is at least the highest that it has seen. A new log has seen no term,
//! but the member may have lost its disk (see [`super::eligibility`]) after it elected a later leader and committed
//! entries with it. An earlier leader that returns could then commit conflicting entries with it. So the member first
//! asks the other voters for their terms, and refuses a leader that is behind any of them.
//!
//! Of n members, a majority of m elected the later leader and stored its term. Members with new logs, including this
//! one, may have forgotten that term; the others have not. Any n - m + 1 members with established logs include one of
//! the m, so that many replies are required. The leader is asked too, and counts once. Later elections are safe: this
//! member either does not vote, or votes in the group's first election and stores that vote, as in standard Raft. A
//! newly added learner counts itself among the n, which never lowers the number of replies required.
//!
//! In a new group all logs are new. The first leader's log stays new until it has committed an entry of its own, and it
//! answers no client before the marker is removed from its disk
//! ([`super::eligibility::VoteEligibility::mark_caught_up`]). So following a leader whose log is new cannot undo
//! anything that was acknowledged.

use super::eligibility::Loss;
use crate::Raft;
use crate::transport::wire::{RaftCall, RaftReply};
use crate::types::NodeId;
use openraft::Vote;
use quarry_common::ids::ServerId;
use quarry_common::{Code, Error, Result};
use std::time::Duration;

/// How long the other voters have to report their terms.
const TERM_QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// The leader that a new log has accepted. The lock is held during the query, and is only ever tried, so nothing queues
/// on it.
#[derive(Default)]
pub(crate) struct TermRecovery(tokio::sync::Mutex<Option<Vote<NodeId>>>);

/// How many other members must reply for every majority to include one of them.
pub(crate) fn replies_needed(members: usize) -> usize {
    let majority = members / 2 + 1;
    members - majority + 1
}

impl Raft {
    /// Checks that this metaserver may follow `leader`.
    ///
    /// # Errors
    /// `Overloaded` (retry later) if the log is new and either a voter has seen a later term or too few voters replied.
    pub(crate) async fn check_leader_term(
        &self,
        leader: ServerId,
        vote: &Vote<NodeId>,
    ) -> Result<()> {
        if !self.eligibility.is_new() {
            return Ok(());
        }
        // A log that started empty stores a leader's vote only after this check. An older copy holds an older vote.
        let loss = self.eligibility.rebuild().map(|rebuild| rebuild.loss);
        if matches!(loss, None | Some(Loss::Damaged)) && self.metrics_now().vote == *vote {
            return Ok(());
        }
        // Every voter has reported its term.
        if self.eligibility.is_above_floor(vote) {
            return Ok(());
        }
        let Ok(mut accepted) = self.term_recovery.0.try_lock() else {
            return Err(not_yet("is asking the others for their terms".to_owned()));
        };
        if *accepted == Some(*vote) {
            return Ok(());
        }
        self.ask_terms(leader, vote.leader_id.term).await?;
        *accepted = Some(*vote);
        Ok(())
    }

    async fn ask_terms(&self, leader: ServerId, term: u64) -> Result<()> {
        let others = self.other_voters();
        let needed = replies_needed(others.len() + 1);
        let mut asked = tokio::task::JoinSet::new();
        for (id, address) in others {
            let network = self.network.clone();
            let shard = self.shard;
            asked.spawn(async move {
                let call =
                    network.call(shard, id, &address, RaftCall::Standing, TERM_QUERY_TIMEOUT);
                (id, call.await)
            });
        }
        let mut answered = 0;
        let mut is_first_leader = false;
        while let Some(answer) = asked.join_next().await {
            let Ok((id, Ok(RaftReply::Standing(standing)))) = answer else {
                continue;
            };
            if standing.term > term {
                return Err(not_yet(format!(
                    "does not follow metaserver {leader} in term {term}: metaserver {id} has seen term {}",
                    standing.term
                )));
            }
            if standing.is_new {
                is_first_leader |= id == leader
            } else {
                answered += 1
            }
            if answered >= needed {
                return Ok(());
            }
        }
        // A member that is being rebuilt has had a leader before.
        if is_first_leader && self.eligibility.rebuild().is_none() {
            Ok(())
        } else {
            Err(not_yet(format!(
                "cannot follow a leader until {needed} others with established logs have \
                 reported their terms; {answered} have: start the others"
            )))
        }
    }
}

fn not_yet(what: String) -> Error {
    Error::new(
        Code::Overloaded,
        format!("this metaserver may have lost entries and {what}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every majority, with or without this member, includes a member that replied.
    #[test]
    fn every_majority_includes_a_member_that_replied() {
        for members in 2..=7usize {
            let majority = members / 2 + 1;
            let asked = replies_needed(members);
            assert!(asked < members, "the others are enough of {members}");
            // The members that did not reply, including this one.
            assert!(members - asked < majority, "{members}");
            // One less would not do.
            assert!(members - (asked - 1) >= majority, "{members}");
        }
    }
}
