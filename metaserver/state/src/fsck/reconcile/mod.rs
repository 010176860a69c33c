//! Makes one namespace of shards whose states are from different moments. A restore runs it before anything serves.
//!
//! Each state is consistent in itself, so only records that two shards share can disagree. An inode's own record decides
//! where it is, and entries and shadows in other shards follow it. No inode or extent is deleted here. See
//! `docs/internals/shards/reconciling.md`.

mod lost_found;
mod names;
mod pools;
mod shadows;
mod snapshots;
mod states;
mod transactions;

use crate::cluster::recovery::last_restore;
use crate::engine::level;
use crate::engine::txn::load;
use crate::format::op_error::OpError;
use crate::format::records::Record;
use crate::namespace::quota;
use crate::ops::gateway::leases;
use quarry_common::Result;
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::fsck::Reconciliation;
use quarry_metaserver_store::{Family, Kv, KvRead};
use states::States;

/// The key of the report in shard 0's `system` family.
const REPORT: &[u8] = b"recovery/reconciliation";

impl Record for Reconciliation {
    const WHAT: &'static str = "the report of a restore's repairs";
}

/// Reconciles the states of all shards, which are indexed by shard, ends their write leases, and stores the report in
/// the first. Nothing else may use them meanwhile, and each must apply its `Restore` command next. The changes are
/// durable on return. Blocks.
///
/// # Errors
/// `Configuration` if shard 0 is too old to know a pool in which another shard has data; those of the states, which must
/// then be discarded.
pub fn reconcile(shards: &[&dyn Kv], restored_at: Nanos) -> Result<()> {
    let mut states = States::open(shards, restored_at)?;
    if shards.len() < 2 {
        end_leases(&mut states)?;
        return shards.iter().try_for_each(|state| state.flush());
    }
    let mut report = Reconciliation {
        restored_at,
        ends: states.ends.iter().map(|end| end.time()).collect(),
        ..Reconciliation::default()
    };
    transactions::finish(&mut states)?;
    end_leases(&mut states)?;
    snapshots::delete_partial(&mut states, &mut report)?;
    names::repair(&mut states, &mut report)?;
    pools::check(&states, &mut report)?;
    let mut highest = FeatureLevel::V1;
    for shard in states.started() {
        highest = highest.max(level::load(states.of(shard))?);
    }
    for shard in states.started() {
        // Every shard gets an edit, so that none continues at a version below another's snapshots.
        states.edit(shard, |txn| {
            // Shard 0 may end before an upgrade that the others have copied from it.
            level::raise(txn, highest)?;
            // Shares from different moments can add up to more than their limit.
            for dir in quota::indexed_after(txn.state(), InodeId(0), usize::MAX)
                .map_err(OpError::Broken)?
            {
                quota::revoke_shares(txn, dir);
            }
            if shard == ShardId::FIRST {
                txn.put(Family::System, REPORT.to_vec(), &report);
            }
            Ok(())
        })?;
    }
    shards.iter().try_for_each(|state| state.flush())
}

/// Ends all write leases. They belong to no session, and their holders may have lost acknowledged data.
fn end_leases(states: &mut States<'_>) -> Result<()> {
    for shard in states.started() {
        let mut after = InodeId(0);
        while let page = leases::page(states.of(shard), after)?
            && let Some((last, _)) = page.last()
        {
            after = *last;
            states.edit(shard, |txn| {
                page.iter()
                    .try_for_each(|(inode, _)| leases::forget(txn, *inode))
            })?;
        }
    }
    Ok(())
}

/// The report of the last restore, from the state of shard 0. `None` unless that restore reconciled several shards.
pub fn reconciliation(state: &dyn KvRead) -> Result<Option<Reconciliation>> {
    let last = last_restore(state)?.map(|restore| restore.incarnation.restored_at);
    let report: Option<Reconciliation> = load(state, Family::System, REPORT)?;
    Ok(report.filter(|report| Some(report.restored_at) == last))
}
