//! A participant's state in one transaction, and the table of its transitions.

use quarry_common::ids::Version;
use serde::{Deserialize, Serialize};

/// The round of the coordinator's own proposal, which needs no election. Recoveries use higher ones.
pub(super) const FIRST_ROUND: u32 = 1;

/// How a transaction ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Outcome {
    /// Every participant applies its part, at this version or a later one.
    Commit(Version),
    /// No participant applies its part.
    Abort,
}

/// A pre-commit or a pre-abort. It is the outcome once a majority has accepted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Attempt {
    /// The round in which it was proposed. A round has at most one proposal.
    pub round: u32,
    /// The proposed outcome.
    pub outcome: Outcome,
}

/// A command in a participant's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Step {
    /// The participant has checked its part, and holds its locks.
    VoteYes,
    /// Asks for a promise to refuse the proposals of rounds below this one.
    Elect(u32),
    /// Proposes an outcome.
    Propose(Attempt),
    /// Ends the transaction in this participant, unless it has ended already.
    Decide(Outcome),
}

/// The state of a transaction in one participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum State {
    /// The participant has not heard of the transaction.
    Unknown,
    /// The participant has voted yes, and holds the locks until it learns the outcome.
    InDoubt {
        /// The highest round that it has joined: E3PC's *last elected*.
        elected: u32,
        /// The last proposal that it has accepted: E3PC's *last attempt*.
        attempt: Option<Attempt>,
    },
    /// The participant has committed or aborted.
    Decided(Outcome),
    /// The transaction is behind its coordinator's horizon: it was aborted, or every participant has committed it.
    Forgotten,
}

/// A participant's reply to a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Status {
    /// The participant's state after the step.
    pub state: State,
    /// Whether the step changed the state. Only one of several equal steps does, so a round has only one winner.
    pub is_changed: bool,
}

impl State {
    /// Applies a step.
    pub fn step(self, step: Step) -> Status {
        let in_doubt = |elected, attempt| State::InDoubt { elected, attempt };
        let state = match (self, step) {
            (State::Decided(_) | State::Forgotten, _) => self,
            (State::Unknown, Step::VoteYes) => in_doubt(FIRST_ROUND, None),
            // A commit needs this vote, and the abort refuses a prepare that arrives late.
            (State::Unknown, _) => State::Decided(Outcome::Abort),
            (State::InDoubt { elected, attempt }, Step::Elect(round)) if round > elected => {
                in_doubt(round, attempt)
            }
            (State::InDoubt { elected, .. }, Step::Propose(new)) if new.round >= elected => {
                in_doubt(new.round, Some(new))
            }
            (State::InDoubt { .. }, Step::Decide(outcome)) => State::Decided(outcome),
            (State::InDoubt { .. }, _) => self,
        };
        Status {
            state,
            is_changed: state != self,
        }
    }

    /// The reply to a query, which changes nothing.
    pub fn status(self) -> Status {
        Status {
            state: self,
            is_changed: false,
        }
    }

    /// Whether a participant's horizon may pass the transaction. `awaits_confirmation` holds in the coordinator until
    /// every participant has confirmed the outcome. An abort needs no confirmation, because a participant in doubt
    /// presumes that a forgotten transaction was aborted.
    pub fn may_forget(self, awaits_confirmation: bool) -> bool {
        match self {
            State::InDoubt { .. } => false,
            State::Decided(Outcome::Commit(_)) => !awaits_confirmation,
            State::Unknown | State::Decided(Outcome::Abort) | State::Forgotten => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_state_meets_every_step() {
        let commit = Outcome::Commit(Version(7));
        let attempt = |round, outcome| Attempt { round, outcome };
        let (first, third) = (attempt(1, commit), attempt(3, Outcome::Abort));
        let doubt = |elected, attempt| State::InDoubt { elected, attempt };
        let [committed, aborted] = [commit, Outcome::Abort].map(State::Decided);
        let steps = [
            Step::VoteYes,
            Step::Elect(2),
            Step::Propose(first),
            Step::Propose(third),
            Step::Decide(commit),
            Step::Decide(Outcome::Abort),
        ];
        let (prepared, promised) = (doubt(1, None), doubt(2, None));
        let (pre_committed, pre_aborted) = (doubt(1, Some(first)), doubt(3, Some(third)));
        let carried = doubt(2, Some(first));
        #[rustfmt::skip]
        let table = [
            (State::Unknown, [prepared, aborted, aborted, aborted, aborted, aborted]),
            (prepared, [prepared, promised, pre_committed, pre_aborted, committed, aborted]),
            (promised, [promised, promised, promised, pre_aborted, committed, aborted]),
            (pre_committed, [pre_committed, carried, pre_committed, pre_aborted, committed, aborted]),
            (pre_aborted, [pre_aborted, pre_aborted, pre_aborted, pre_aborted, committed, aborted]),
            (committed, [committed; 6]),
            (aborted, [aborted; 6]),
            (State::Forgotten, [State::Forgotten; 6]),
        ];
        for (before, row) in table {
            for (step, state) in steps.into_iter().zip(row) {
                let is_changed = state != before;
                let expected = Status { state, is_changed };
                assert_eq!(before.step(step), expected, "{before:?}, {step:?}");
            }
        }
    }
}
