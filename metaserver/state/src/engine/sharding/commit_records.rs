//! The records of the commit protocols, in the `system` family.
//!
//! A stored horizon never covers a stored record. Scans therefore start at the horizon, and skip the tombstones of
//! all the transactions before it.

use crate::engine::txn::{self, Txn};
use crate::format::records::{NumberRecord, Record};
use crate::protocol::{Header, Horizon, Outcome, State, TxnId};
use quarry_common::ids::{RequestNumber, SessionId, ShardId};
use quarry_common::time::Nanos;
use quarry_common::{Error, Result};
use quarry_metaserver_store::{Family, KvRead, after_prefix, read_all, try_scan};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// The end of the transaction numbers that this shard's leaders have reserved.
pub(crate) const RESERVED: &[u8] = b"commit/reserved";
const HORIZONS: &[u8] = b"commit/horizon/";
const TRANSACTIONS: &[u8] = b"commit/txn/";

/// The most records that one command visits beyond a horizon. Applying it takes a few milliseconds.
const VISITED_MAX: usize = 8_192;

type Records = Vec<(TxnId, TxnRecord)>;

/// A transaction in one participant, from its first step until it is forgotten.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TxnRecord {
    /// The state of the protocol.
    pub state: State,
    /// `None` unless the participant has voted yes.
    pub participation: Option<Participation>,
}

/// The details that a participant stores with a vote in favour.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Participation {
    /// The transaction and its participants.
    pub header: Header,
    /// Whether this shard is the coordinator.
    pub is_coordinator: bool,
    /// The client's request, in the coordinator only.
    pub request: Option<(SessionId, RequestNumber)>,
    /// The time of the prepare.
    pub prepared_at: Nanos,
}

impl Record for TxnRecord {
    const WHAT: &'static str = "the state of a transaction";
}

impl TxnRecord {
    /// Whether the participant holds locks and does not know the outcome.
    pub fn is_in_doubt(&self) -> bool {
        matches!(self.state, State::InDoubt { .. })
    }

    /// Whether this shard is the coordinator and has committed, but has not logged the participants' confirmations.
    pub fn is_unconfirmed(&self) -> bool {
        let participation = self.participation.as_ref();
        matches!(self.state, State::Decided(Outcome::Commit(_)))
            && participation.is_some_and(|participation| participation.is_coordinator)
    }

    fn request(&self) -> Option<(SessionId, RequestNumber)> {
        self.participation.as_ref()?.request
    }
}

/// The transactions of one coordinator that this shard has forgotten.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HorizonRecord(pub Horizon);

impl Record for HorizonRecord {
    const WHAT: &'static str = "a horizon of transactions";
}

pub(crate) fn txn_key(id: TxnId) -> Vec<u8> {
    [TRANSACTIONS, &id.to_bytes()[..]].concat()
}

pub(crate) fn horizon_key(coordinator: ShardId) -> Vec<u8> {
    [HORIZONS, &coordinator.0.to_be_bytes()[..]].concat()
}

fn malformed_key(key: &[u8]) -> Error {
    let key = key.escape_ascii();
    Error::malformed(format!("invalid key '{key}' among the transaction records"))
}

/// The end of the reserved transaction numbers, or 0 if this shard has never coordinated a transaction.
pub fn reserved(state: &dyn KvRead) -> Result<u64> {
    let record: Option<NumberRecord> = txn::load(state, Family::System, RESERVED)?;
    Ok(record.unwrap_or_default().0)
}

/// The transactions of a coordinator that this shard has forgotten.
pub fn horizon(state: &dyn KvRead, coordinator: ShardId) -> Result<Horizon> {
    let key = horizon_key(coordinator);
    let record: Option<HorizonRecord> = txn::load(state, Family::System, &key)?;
    Ok(record.unwrap_or_default().0)
}

/// The horizon of every coordinator that this shard has heard from.
pub fn horizons(state: &dyn KvRead) -> Result<Vec<(ShardId, Horizon)>> {
    read_all(state, Family::System, HORIZONS, |key, value| {
        let shard = key[HORIZONS.len()..].try_into();
        let shard = u32::from_be_bytes(shard.map_err(|_| malformed_key(key))?);
        Ok((ShardId(shard), HorizonRecord::from_bytes(value)?.0))
    })
}

/// The record of a transaction. If none is stored, its state is `Unknown` or `Forgotten`.
pub fn load(state: &dyn KvRead, id: TxnId) -> Result<TxnRecord> {
    if let Some(record) = txn::load(state, Family::System, &txn_key(id))? {
        return Ok(record);
    }
    Ok(TxnRecord {
        state: if horizon(state, id.coordinator)?.covers(id.number) {
            State::Forgotten
        } else {
            State::Unknown
        },
        participation: None,
    })
}

pub(crate) fn store(txn: &mut Txn<'_>, id: TxnId, record: &TxnRecord) -> Result<()> {
    let key = horizon_key(id.coordinator);
    // Records are found through their horizons.
    if txn.get_bytes(Family::System, &key)?.is_none() {
        txn.put(Family::System, key, &HorizonRecord::default());
    }
    txn.put(Family::System, txn_key(id), record);
    Ok(())
}

/// The records of a coordinator in ascending order: the exceptions to its horizon, and at most `limit` beyond it.
/// Also returns the number of the first record that was left out.
fn records_of(
    state: &dyn KvRead,
    coordinator: ShardId,
    horizon: &Horizon,
    limit: usize,
) -> Result<(Records, Option<u64>)> {
    let id_of = |number| TxnId {
        coordinator,
        number,
    };
    let mut records = Vec::new();
    for id in horizon.open().map(id_of) {
        let record = txn::load::<TxnRecord>(state, Family::System, &txn_key(id))?;
        records.extend(record.map(|record| (id, record)));
    }
    let from = txn_key(id_of(horizon.below()));
    let to = after_prefix(&from[..from.len() - size_of::<u64>()]);
    let len_max = records.len().saturating_add(limit);
    let mut left_out = None;
    try_scan(state, Family::System, &from, to.as_deref(), |key, value| {
        let id = TxnId::from_bytes(&key[TRANSACTIONS.len()..]).ok_or_else(|| malformed_key(key))?;
        if records.len() == len_max {
            left_out = Some(id.number);
            return Ok(ControlFlow::Break(()));
        }
        records.push((id, TxnRecord::from_bytes(value)?));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((records, left_out))
}

/// All stored records, in the order of their ids.
pub fn unforgotten(state: &dyn KvRead) -> Result<Vec<(TxnId, TxnRecord)>> {
    let mut all = Vec::new();
    for (coordinator, horizon) in horizons(state)? {
        all.extend(records_of(state, coordinator, &horizon, usize::MAX)?.0);
    }
    Ok(all)
}

/// The horizon that results from a `Forget` command, and the records that it deletes.
pub fn advance_horizon(
    state: &dyn KvRead,
    coordinator: ShardId,
    proposed: &Horizon,
    confirmed: &BTreeSet<u64>,
) -> Result<(Horizon, Vec<TxnId>)> {
    let stored = horizon(state, coordinator)?;
    let (records, left_out) = records_of(state, coordinator, &stored, VISITED_MAX)?;
    let needed = records.iter().filter(|(id, record)| {
        let awaits_confirmation = record.is_unconfirmed() && !confirmed.contains(&id.number);
        !record.state.may_forget(awaits_confirmation)
    });
    let open = needed.map(|(id, _)| id.number).chain(proposed.open());
    let below = proposed.below().min(left_out.unwrap_or(u64::MAX));
    let advanced = stored.union(&Horizon::new(below, open));
    let ids = records.iter().map(|(id, _)| *id);
    let forgotten = ids.filter(|id| advanced.covers(id.number)).collect();
    Ok((advanced, forgotten))
}

/// Whether a request has committed here, but some participants may not have applied it or invalidated their clients'
/// caches. A retry of the request must not be answered until they have.
pub fn is_unconfirmed(state: &dyn KvRead, request: (SessionId, RequestNumber)) -> Result<bool> {
    let own = request.0.shard();
    let (records, _) = records_of(state, own, &horizon(state, own)?, usize::MAX)?;
    let mut records = records.iter().map(|(_, record)| record);
    Ok(records.any(|record| record.is_unconfirmed() && record.request() == Some(request)))
}

/// The request under which the commit of a transaction reports its changes: the client's in the coordinator, and
/// otherwise one that stands for the transaction.
pub fn invalidation_key(id: TxnId, record: &TxnRecord) -> (SessionId, RequestNumber) {
    let number = id.number.rotate_left(8) ^ u64::from(id.coordinator.0);
    let stand_in = (SessionId::NONE, RequestNumber(number));
    record.request().unwrap_or(stand_in)
}
