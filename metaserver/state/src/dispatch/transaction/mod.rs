//! Applies a user transaction: checks its preconditions, and then runs its steps as ordinary operations.
//!
//! Paths are resolved here, against the state that the earlier steps left. Only feature level 2 has transactions, so
//! their errors need no frozen wording.

mod conditions;
mod counter;
mod direct;
mod object;
mod paths;
mod publish_path;
mod remove;
mod steps;
#[cfg(test)]
mod tests;
mod update;

pub(super) use direct::run_direct;
pub use object::change_object;
pub use publish_path::publish_path;
pub(super) use publish_path::run_at_path;
pub(crate) use update::run_update;

use crate::dispatch;
use crate::engine::sharding::recorder;
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::{OpError, OpResult};
use crate::format::refusal::stored_text;
use crate::namespace::quota;
use crate::sessions::session;
use quarry_common::limits::{LINKS_MAX, TRANSACTION_ENTRIES_MAX, TRANSACTION_STEPS_MAX};
use quarry_common::wire::meta::{Op, OpReply, Outcome, Position, Transaction};
use quarry_common::{Code, Error};

/// The limit on the records that a transaction examines to resolve paths and to find ancestors ([`Txn::see_names`]). It
/// is enough for the largest transaction at a depth of about 30 directories.
const EXAMINED_MAX: u64 = 16 * LINKS_MAX as u64;

/// A transaction that is being applied.
struct Run<'r, 't> {
    txn: &'r mut Txn<'t>,
    actor: &'r Actor<'r>,
    /// The new values of the counters so far.
    counters: Vec<i64>,
    /// How many more entries `mkdir -p` may create and `rm -r` may remove.
    entries_left: usize,
}

/// Applies all of a transaction or none of it. A failure is a reply rather than an error, because it has a position.
pub fn run(txn: &mut Txn<'_>, actor: &Actor<'_>, transaction: &Transaction) -> OpResult<Outcome> {
    session::check_open(txn, actor.session)?;
    if transaction.steps.len().max(transaction.conditions.len()) > TRANSACTION_STEPS_MAX {
        let text = format!(
            "a transaction is limited to {TRANSACTION_STEPS_MAX} changes and as many \
             preconditions: split it"
        );
        return Err(OpError::refused(Code::TooBig, text));
    }
    let mark = txn.mark();
    let mut run = Run::new(txn, actor);
    let applied = run.apply(transaction);
    let counters = run.counters;
    if applied.is_err() || transaction.dry_run {
        txn.roll_back(mark);
        recorder::record(txn, |recorder| recorder.steps.clear());
    }
    match applied {
        Ok(()) => {
            let version = txn.version();
            Ok(Outcome::Committed { version, counters })
        }
        // The client repeats such a request, so it must not get a cached reply.
        Err((_, OpError::Refused(error))) if error.code == Code::Overloaded => {
            Err(OpError::Refused(error))
        }
        Err((at, OpError::Refused(error))) => {
            let error = Error::new(error.code, stored_text(&error, txn.level()));
            Ok(Outcome::Aborted { at, error })
        }
        Err((_, broken)) => Err(broken),
    }
}

impl<'r, 't> Run<'r, 't> {
    fn new(txn: &'r mut Txn<'t>, actor: &'r Actor<'r>) -> Run<'r, 't> {
        Run {
            txn,
            actor,
            counters: Vec::new(),
            entries_left: TRANSACTION_ENTRIES_MAX,
        }
    }

    fn apply(&mut self, transaction: &Transaction) -> Result<(), (Position, OpError)> {
        for (at, condition) in (0..).zip(&transaction.conditions) {
            let checked = self.check(condition);
            let checked = recorder::unless_incomplete(self.txn, checked);
            checked.map_err(|error| (Position::Condition(at), error))?;
        }
        let mut last = 0;
        for (at, step) in (0..).zip(&transaction.steps) {
            let applied = self.step(step);
            let applied = recorder::unless_incomplete(self.txn, applied);
            applied.map_err(|error| (Position::Step(at), error))?;
            last = at;
        }
        // Only the net effect counts, so it is the last step that fails.
        quota::check_so_far(self.txn).map_err(|error| (Position::Step(last), error))
    }

    /// Runs an operation. Every change goes through here or is an [`Update`](crate::format::step::Update), so that a
    /// dry run can record it.
    fn op(&mut self, op: Op) -> OpResult<OpReply> {
        dispatch::run(self.txn, self.actor, &op)
    }

    /// Fails once the transaction has examined too many records. Commands are applied serially, so a long one delays
    /// all others.
    fn check_effort(&self) -> OpResult<()> {
        if self.txn.names_seen() <= EXAMINED_MAX {
            return Ok(());
        }
        let text = format!(
            "the transaction examines more than {EXAMINED_MAX} directories and links: split it"
        );
        Err(OpError::refused(Code::TooBig, text))
    }

    /// Accounts for entries that a step creates or removes beyond the one that it names.
    fn take_entries(&mut self, count: usize) -> OpResult<()> {
        self.check_effort()?;
        self.entries_left = self.entries_left.checked_sub(count).ok_or_else(|| {
            let text = format!(
                "'rm -r' and 'mkdir -p' are limited to {TRANSACTION_ENTRIES_MAX} entries in one \
                 transaction: move a larger tree aside in the transaction, and remove it afterwards"
            );
            Error::new(Code::TooBig, text)
        }).map_err(OpError::Refused)?;
        Ok(())
    }
}
