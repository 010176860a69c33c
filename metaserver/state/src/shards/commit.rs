//! The commit protocols in a shard's log: each command is one step of one transaction, or bookkeeping.
//!
//! [`crate::protocol`] decides what a step means. This module stores its state, and has [`super::prepared`]
//! lock, apply or release the shard's part.

use super::prepared::{self, Part};
use crate::engine::sharding::commit_records::{
    self, HorizonRecord, Participation, advance_horizon, invalidation_key, load, reserved,
};
use crate::engine::txn::{AppliedCommand, Txn};
use crate::format::records::NumberRecord;
use crate::format::reply::Response;
use crate::protocol::{Header, Horizon, Outcome, State, Step, TxnId};
use bytes::Bytes;
use quarry_common::ids::{RequestNumber, SessionId, ShardId};
use quarry_common::{Error, Result};
use quarry_metaserver_store::Family;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The transaction numbers that a leader reserves with one command.
pub const RESERVED_AT_ONCE: u64 = 1 << 16;

/// A command of the commit protocols.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// Reserves [`RESERVED_AT_ONCE`] transaction numbers, so that a leader can prepare all participants at once.
    /// → `Reserved`
    Reserve,
    /// Checks and locks this shard's part. → `Voted`, `Vetoed`, or `Status` if it is a duplicate or comes too late
    Prepare(Box<Prepare>),
    /// Any step after the vote. → `Status`
    Step(TxnId, Step),
    /// Advances the horizon of a coordinator, and deletes the records behind it. → `Horizon`
    Forget {
        /// The coordinator, which is this shard or another one.
        coordinator: ShardId,
        /// The new horizon. Records that are still needed become exceptions to it.
        horizon: Horizon,
        /// In the coordinator, the committed transactions that every participant has confirmed.
        confirmed: BTreeSet<u64>,
    },
}

/// The request for a participant's vote.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Prepare {
    /// The transaction and its participants.
    pub header: Header,
    /// The client's request, in the coordinator only.
    pub request: Option<(SessionId, RequestNumber)>,
    /// The participant's checks and changes.
    pub part: Part,
}

/// Applies a command. Also returns what it changed, if it committed this shard's part.
///
/// # Errors
/// Only if the state is broken.
pub fn apply(txn: &mut Txn<'_>, command: Command) -> Result<(Response, Option<AppliedCommand>)> {
    let response = match command {
        Command::Reserve => reserve(txn)?,
        Command::Prepare(request) => prepare(txn, *request)?,
        Command::Step(id, step) => return take_step(txn, id, step),
        Command::Forget {
            coordinator,
            horizon,
            confirmed,
        } => forget(txn, coordinator, &horizon, &confirmed)?,
    };
    Ok((response, None))
}

fn reserve(txn: &mut Txn<'_>) -> Result<Response> {
    // The version keeps numbers unique after a restore, which sets the counter back.
    let first = reserved(txn.state())?.max(txn.version().0);
    let end = NumberRecord(first.saturating_add(RESERVED_AT_ONCE));
    txn.put(Family::System, commit_records::RESERVED.to_vec(), &end);
    Ok(Response::Reserved(first))
}

fn prepare(txn: &mut Txn<'_>, request: Prepare) -> Result<Response> {
    let id = request.header.id;
    let mut record = load(txn.state(), id)?;
    if record.state != State::Unknown {
        return Ok(record.state.status().into());
    }
    let (step, response) = match prepared::prepare(txn, id, request.part)? {
        Ok(()) => {
            let (version, time) = (txn.version(), txn.time());
            record.participation = Some(Participation {
                header: request.header,
                is_coordinator: id.coordinator == txn.shard(),
                request: request.request,
                prepared_at: time,
            });
            (Step::VoteYes, Response::Voted { version, time })
        }
        Err(veto) => (Step::Decide(Outcome::Abort), Response::Vetoed(veto)),
    };
    record.state = record.state.step(step).state;
    commit_records::store(txn, id, &record)?;
    Ok(response)
}

fn take_step(
    txn: &mut Txn<'_>,
    id: TxnId,
    step: Step,
) -> Result<(Response, Option<AppliedCommand>)> {
    if step == Step::VoteYes {
        return Err(Error::bug(format!(
            "the log has a vote for transaction {id} without its part"
        )));
    }
    let mut record = load(txn.state(), id)?;
    let status = record.state.step(step);
    let mut answer = Bytes::new();
    let mut applied = None;
    match (record.state, status.state) {
        (State::InDoubt { .. }, State::Decided(Outcome::Commit(version))) => {
            answer = prepared::commit(txn, id, version)?;
            applied = Some(AppliedCommand {
                request: Some(invalidation_key(id, &record)),
                touched: txn.take_touched(),
            });
        }
        (State::InDoubt { .. }, State::Decided(Outcome::Abort)) => prepared::abort(txn, id)?,
        _ => {}
    }
    if status.is_changed {
        record.state = status.state;
        commit_records::store(txn, id, &record)?;
    }
    Ok((Response::Status { status, answer }, applied))
}

fn forget(
    txn: &mut Txn<'_>,
    coordinator: ShardId,
    proposed: &Horizon,
    confirmed: &BTreeSet<u64>,
) -> Result<Response> {
    let (horizon, forgotten) = advance_horizon(txn.state(), coordinator, proposed, confirmed)?;
    for id in forgotten {
        txn.delete(Family::System, commit_records::txn_key(id));
    }
    let record = HorizonRecord(horizon);
    txn.put(
        Family::System,
        commit_records::horizon_key(coordinator),
        &record,
    );
    Ok(Response::Horizon(record.0))
}
