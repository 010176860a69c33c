//! Ends every transaction across shards. The commit protocols cannot, because they assume that no shard loses a vote.

use super::states::States;
use crate::engine::sharding::commit_records::{self, HorizonRecord, horizon_key, txn_key};
use crate::format::op_error::OpError;
use crate::format::records::NumberRecord;
use crate::protocol::{Horizon, Outcome, State};
use crate::shards::prepared;
use quarry_common::Result;
use quarry_common::ids::ShardId;
use quarry_metaserver_store::Family;
use std::collections::BTreeMap;

/// Commits each prepared part whose commit any shard has recorded, aborts the others, and forgets all transactions.
pub(super) fn finish(states: &mut States<'_>) -> Result<()> {
    let mut committed = BTreeMap::new();
    // For each coordinator, a number above all that any shard has seen.
    let mut unused: BTreeMap<ShardId, u64> = BTreeMap::new();
    let mut raise = |coordinator: ShardId, number: u64| {
        let known = unused.entry(coordinator).or_default();
        *known = number.max(*known);
    };
    for shard in states.started() {
        let state = states.of(shard);
        raise(shard, commit_records::reserved(state)?);
        for (coordinator, horizon) in commit_records::horizons(state)? {
            raise(coordinator, horizon.below());
        }
        for (id, record) in commit_records::unforgotten(state)? {
            raise(id.coordinator, id.number.saturating_add(1));
            if let State::Decided(Outcome::Commit(version)) = record.state {
                committed.insert(id, version);
            }
        }
    }
    unused.retain(|_, number| *number > 0);
    for shard in states.started() {
        for id in prepared::all(states.of(shard))? {
            states.edit(shard, |txn| match committed.get(&id) {
                Some(version) => prepared::commit(txn, id, *version)
                    .map(drop)
                    .map_err(OpError::Broken),
                None => prepared::abort(txn, id).map_err(OpError::Broken),
            })?;
        }
        states.edit(shard, |txn| {
            for (id, _) in commit_records::unforgotten(txn.state()).map_err(OpError::Broken)? {
                txn.delete(Family::System, txn_key(id));
            }
            for (&coordinator, &number) in &unused {
                let horizon = HorizonRecord(Horizon::new(number, []));
                txn.put(Family::System, horizon_key(coordinator), &horizon);
                if coordinator == shard {
                    let key = commit_records::RESERVED.to_vec();
                    txn.put(Family::System, key, &NumberRecord(number));
                }
            }
            Ok(())
        })?;
    }
    Ok(())
}
