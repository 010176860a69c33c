//! Whom a metaserver follows while its own log is new.
//!
//! Raft has a member follow any leader whose term is not below the greatest that it has seen. A new log has seen none, but
//! its member may have: it may have lost its disk (see [`super::eligibility`]) after it had elected a later leader and agreed
//! with it on something. An earlier leader that comes back would then agree with it on something else. So it asks the
//! others for their terms, and follows nobody who is behind one of them.
//!
//! How many have to answer: of n members, a majority of m elected that later leader, and each of them stored its term. Of the
//! n some are new, this one among them, and may have forgotten it; those of the m that are not remember. So n - m + 1 that are not
//! new can not all be outside of the m: one of them names the later term. The leader is one of those who are asked, and
//! counts once. What is elected after they have answered is elected without this one, which gives no votes, or gives one
//! in a group's first election and stores it: from then on this is Raft as it is written. One that was just added counts
//! itself among the n though it does not vote: the others are then asked for no fewer.
//!
//! When a group begins all are new. Its first leader is so until it has agreed with others on an entry of its own, and
//! answers nobody before that is no longer so on its disk ([`super::eligibility::VoteEligibility::mark_caught_up`]): whoever leads and is new
//! takes nothing back that was answered.

use crate::raft::Raft;
use crate::raft::types::NodeId;
use crate::raft::wire::{RaftCall, RaftReply};
use openraft::Vote;
use quarry_common::ids::ServerId;
use quarry_common::{Code, Error, Result};
use std::time::Duration;

/// How long the other voters have to report their terms.
const TERM_QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// The leader that a new log has accepted. The lock is held during the query, and is only ever tried, so nothing queues
/// on it.
#[derive(Default)]
pub(in crate::raft) struct TermRecovery(tokio::sync::Mutex<Option<Vote<NodeId>>>);

/// How many other members must reply for every majority to include one of them.
fn replies_needed(members: usize) -> usize {
    let majority = members / 2 + 1;
    members - majority + 1
}

impl Raft {
    /// Checks that this metaserver may follow `leader`.
    ///
    /// # Errors
    /// `Overloaded` (retry later) if the log is new and either a voter has seen a later term or too few voters replied.
    pub(in crate::raft) async fn check_leader_term(
        &self,
        leader: ServerId,
        vote: &Vote<NodeId>,
    ) -> Result<()> {
        // A vote of a leader is stored only after this check.
        if !self.eligibility.is_new() || self.metrics_now().vote == *vote {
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
            let (network, shard) = (self.network.clone(), self.shard);
            asked.spawn(async move {
                let call =
                    network.call(shard, id, &address, RaftCall::Standing, TERM_QUERY_TIMEOUT);
                (id, call.await)
            });
        }
        let (mut answered, mut is_first_leader) = (0, false);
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
            match standing.is_new {
                true => is_first_leader |= id == leader,
                false => answered += 1,
            }
            if answered >= needed {
                return Ok(());
            }
        }
        match is_first_leader {
            true => Ok(()),
            false => Err(not_yet(format!(
                "cannot follow a leader until {needed} others with established logs have \
                 reported their terms; {answered} have: start the others"
            ))),
        }
    }
}

fn not_yet(what: String) -> Error {
    Error::new(
        Code::Overloaded,
        format!("this metaserver started with an empty log and {what}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every majority, with or without this member, includes a member that replied.
    #[test]
    fn no_majority_is_without_one_that_has_answered() {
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
