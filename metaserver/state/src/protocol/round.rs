//! The side that drives a transaction to its outcome: the coordinator after the votes, or a participant in recovery.
//!
//! ```text
//!               two-phase                         three-phase
//! coordinator   Arbitrate ► Announce              Propose ► Announce
//! recovery      Query ► Arbitrate ► Announce      Query ► Elect ► Propose ► Announce
//! ```
//!
//! A reply that shows an outcome leads straight to `Announce`.

use super::participant::FIRST_ROUND;
use super::{Attempt, Header, Outcome, Protocol, State, Status, Step};
use quarry_common::ids::{ShardId, Version};
use std::collections::BTreeSet;

/// The message that a round sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stage {
    /// Reads the participants' states, so that a recovery without a quorum writes to no log.
    Query,
    /// Collects promises for this round, and the participants' last attempts.
    Elect(u32),
    /// Has a majority accept a proposal.
    Propose(Attempt),
    /// Offers an outcome to the coordinator's log, where the first offer wins.
    Arbitrate(Outcome),
    /// Delivers the outcome, which is final.
    Announce(Outcome),
}

impl Stage {
    /// The step that the recipients log. A query has none.
    pub fn step(self) -> Option<Step> {
        match self {
            Stage::Query => None,
            Stage::Elect(round) => Some(Step::Elect(round)),
            Stage::Propose(attempt) => Some(Step::Propose(attempt)),
            Stage::Arbitrate(outcome) | Stage::Announce(outcome) => Some(Step::Decide(outcome)),
        }
    }

    /// The shards that receive the message.
    pub fn recipients(self, header: &Header) -> &[ShardId] {
        match self {
            Stage::Arbitrate(_) => std::slice::from_ref(&header.id.coordinator),
            _ => &header.participants,
        }
    }
}

/// One exchange of messages, and the replies that it has received.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Round {
    stage: Stage,
    /// The participants whose replies count towards the quorum.
    supporters: BTreeSet<ShardId>,
    /// The highest round that a query has found.
    elected: u32,
    /// The attempt with the highest round that an election has found.
    latest: Option<Attempt>,
}

impl Round {
    /// The coordinator's first round. `votes` has one entry for each participant: the version of its prepare if it
    /// voted yes, or `None` if it voted no or was silent.
    pub fn after_votes(header: &Header, votes: &[Option<Version>]) -> Round {
        assert_eq!(votes.len(), header.participants.len());
        let mut versions = votes.iter();
        let greatest = versions.try_fold(Version(0), |max, vote| Some(max.max((*vote)?)));
        Round::at(match (greatest.map(Outcome::Commit), header.protocol) {
            // A recovery commits only what this round has proposed, so the abort needs no agreement.
            (None, _) => Stage::Announce(Outcome::Abort),
            (Some(commit), Protocol::TwoPhase) => Stage::Arbitrate(commit),
            (Some(outcome), Protocol::ThreePhase) => Stage::Propose(Attempt {
                round: FIRST_ROUND,
                outcome,
            }),
        })
    }

    /// The first round of a recovery. Any number of them may run at any time.
    pub fn recovery() -> Round {
        Round::at(Stage::Query)
    }

    fn at(stage: Stage) -> Round {
        Round {
            stage,
            supporters: BTreeSet::new(),
            elected: FIRST_ROUND,
            latest: None,
        }
    }

    /// The message to send.
    pub fn stage(&self) -> Stage {
        self.stage
    }

    /// Takes a reply to this round's message. Returns the next round, which replaces this one, as soon as there is one.
    /// A round that has received all its replies without a successor has failed, and a later recovery starts anew.
    pub fn handle_status(
        &mut self,
        header: &Header,
        from: ShardId,
        status: Status,
    ) -> Option<Round> {
        let (elected, attempt) = match (self.stage, status.state) {
            (Stage::Announce(_), _) => return None,
            (_, State::Decided(outcome)) => return Some(Round::at(Stage::Announce(outcome))),
            // If it was committed, no participant is in doubt any more, and all of them ignore this abort.
            (_, State::Forgotten) => return Some(Round::at(Stage::Announce(Outcome::Abort))),
            (_, State::Unknown) => (FIRST_ROUND, None),
            (_, State::InDoubt { elected, attempt }) => (elected, attempt),
        };
        match self.stage {
            Stage::Query => self.elected = self.elected.max(elected),
            Stage::Elect(_) if status.is_changed => self.latest = self.latest.max(attempt),
            Stage::Propose(proposed) if attempt == Some(proposed) => {}
            _ => return None,
        }
        self.supporters.insert(from);
        if !header.is_quorum(|shard| self.supporters.contains(&shard)) {
            return None;
        }
        Some(Round::at(match (self.stage, header.protocol) {
            (Stage::Query, Protocol::TwoPhase) => Stage::Arbitrate(Outcome::Abort),
            (Stage::Query, Protocol::ThreePhase) => Stage::Elect(self.elected.saturating_add(1)),
            // If a majority has accepted an attempt, this majority includes one of them, and no later attempt differs.
            (Stage::Elect(round), _) => Stage::Propose(Attempt {
                round,
                outcome: self.latest.map_or(Outcome::Abort, |latest| latest.outcome),
            }),
            (Stage::Propose(attempt), _) => Stage::Announce(attempt.outcome),
            (Stage::Arbitrate(_) | Stage::Announce(_), _) => return None,
        }))
    }
}
