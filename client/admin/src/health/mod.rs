//! The health model. There is no IO here.
//!
//! To add a condition, add a variant to [`Condition`], give it a kind, a verdict and a message in the same file, and
//! report it from `status/checks.rs` or from its subsystem. `quarry status`, `quarry doctor` and the dashboard then show
//! it, and the alert `QuarryProblem` fires for it.

pub(crate) mod condition;
mod hosts;
mod verdict;

pub use condition::{Condition, Dataserver, DiskFault, PgFault, READ_ENCRYPTION_OFF};
#[doc(hidden)]
pub use hosts::with_hosts;
pub use verdict::{Severity, Verdict};

use quarry_common::wire::meta::Status;

/// The health of a cluster that has a leader.
#[derive(Clone, Debug)]
pub struct Health {
    /// The most serious state that holds.
    pub verdict: Verdict,
    /// Everything to report, in the order in which it is shown.
    pub conditions: Vec<Condition>,
}

impl Health {
    pub(crate) fn new(status: &Status, conditions: Vec<Condition>) -> Health {
        let implied: Vec<Verdict> = conditions.iter().map(Condition::verdict).collect();
        let mut health = Health {
            verdict: Verdict::of(status, &implied),
            conditions,
        };
        if health.verdict == Verdict::Rebuilding && health.stall().is_some() {
            health.verdict = Verdict::UnderReplicated;
        }
        health
    }

    /// Why backfill makes no progress, if it is stalled.
    pub(crate) fn stall(&self) -> Option<&str> {
        self.conditions.iter().find_map(|one| match one {
            Condition::BackfillStalled { cause } => Some(cause.as_str()),
            _ => None,
        })
    }

    /// Whether there are no problems, and the leader knows the state of every dataserver.
    pub fn is_healthy(&self) -> bool {
        self.verdict <= Verdict::Notice
    }
}

/// The messages of the conditions on which an operator should act.
pub fn problems(conditions: &[Condition]) -> Vec<String> {
    let problems = conditions.iter().filter(|one| one.is_problem());
    problems.map(Condition::message).collect()
}

/// The messages of the conditions that put no data at risk.
pub fn notices(conditions: &[Condition]) -> Vec<String> {
    let notices = conditions.iter().filter(|one| !one.is_problem());
    notices.map(Condition::message).collect()
}
