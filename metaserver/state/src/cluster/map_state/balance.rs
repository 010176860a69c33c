//! Applies the balancer's commands: new targets for placement groups, its pause and its pace.

use super::{change_topology, check_begun, journal, topology};
use crate::engine::txn::{self, Txn};
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::NumberRecord;
use crate::format::reply::Reply;
use quarry_common::ids::{DiskId, Epoch, PgId, PoolId};
use quarry_common::map::{TOPOLOGY_LEN_MAX, Topology};
use quarry_common::wire::meta::balance::MovePace;
use quarry_common::{Code, Error, Result, codec};
use quarry_metaserver_store::{Family, KvRead};
use serde::{Deserialize, Serialize};

/// A command of the balancer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Replaces the exceptions of some groups.
    Targets {
        /// The `changed_at` of the topology that they were computed from.
        topology: Epoch,
        /// The pool.
        pool: PoolId,
        /// The disks of each group, in order of preference.
        groups: Vec<(PgId, Vec<DiskId>)>,
    },
    /// Pauses or resumes balancing.
    SetPaused(bool),
    /// Sets the pace of moves.
    SetPace(MovePace),
}

/// The pace of moves that an admin has set, or the default.
pub fn pace(state: &dyn KvRead) -> Result<MovePace> {
    let key = keys::system(SystemKey::MovePace);
    let record = txn::load::<NumberRecord>(state, Family::System, &key)?;
    let percent = record.and_then(|record| u8::try_from(record.0).ok());
    let pace = percent.and_then(|percent| MovePace::try_from(percent).ok());
    Ok(pace.unwrap_or_default())
}

/// Whether an admin has paused balancing.
pub fn is_paused(state: &dyn KvRead) -> Result<bool> {
    let key = keys::system(SystemKey::BalancePaused);
    let record = txn::load::<NumberRecord>(state, Family::System, &key)?;
    Ok(record.is_some_and(|record| record.0 != 0))
}

/// Applies `Balance`.
///
/// # Errors
/// `OldMap` if a change of the topology has made the targets obsolete; `Invalid` for an unknown pool or group;
/// `TooBig` if the topology would no longer fit into a message.
pub fn apply(txn: &mut Txn<'_>, change: Change) -> OpResult<Reply> {
    check_begun(txn)?;
    match change {
        Change::SetPaused(paused) => txn.set_number(SystemKey::BalancePaused, paused.into()),
        Change::SetPace(pace) => txn.set_number(SystemKey::MovePace, u8::from(pace).into()),
        Change::Targets {
            topology: mut computed_at,
            pool,
            groups,
        } => {
            let before = topology(txn)?;
            if are_valid(txn, &before, computed_at, &groups).map_err(OpError::Broken)? {
                computed_at = before.changed_at;
            }
            let after =
                with_targets(&before, computed_at, pool, groups).map_err(OpError::Refused)?;
            change_topology(txn, after)?;
        }
    }
    Ok(Reply::Nothing)
}

/// Whether targets for an older topology still apply, so that restarting dataservers do not starve the balancer. Targets
/// are only preferences, and it runs again if the disks have changed. Below feature level 4 there is no journal to tell.
fn are_valid(
    txn: &Txn<'_>,
    topology: &Topology,
    computed_at: Epoch,
    groups: &[(PgId, Vec<DiskId>)],
) -> Result<bool> {
    let changes = journal::between(txn.state(), computed_at, topology.changed_at)?;
    let mut disks = groups.iter().flat_map(|(_, disks)| disks);
    Ok(changes.is_some_and(|changes| changes.exceptions.is_empty())
        && disks.all(|disk| topology.disks.contains_key(disk)))
}

fn with_targets(
    before: &Topology,
    computed_at: Epoch,
    id: PoolId,
    groups: Vec<(PgId, Vec<DiskId>)>,
) -> Result<Topology> {
    if computed_at != before.changed_at {
        let text = format!(
            "the targets were computed for the topology of epoch {computed_at}, which changed at \
             epoch {}: compute them again",
            before.changed_at
        );
        return Err(Error::new(Code::OldMap, text));
    }
    let mut after = before.clone();
    for (pg, disks) in groups {
        let pool = after.pools.get_mut(&id);
        let Some(pool) = pool.filter(|pool| pg.0 < pool.pg_count) else {
            let text = format!("there is no placement group {id}.{pg}");
            return Err(Error::new(Code::Invalid, text));
        };
        pool.exceptions.insert(pg.0, disks);
    }
    let len = codec::encode(&after).len();
    if len > TOPOLOGY_LEN_MAX {
        let text = format!(
            "the topology would have {len} bytes with these targets, and the limit is \
             {TOPOLOGY_LEN_MAX}: remove disks that are out"
        );
        return Err(Error::new(Code::TooBig, text));
    }
    Ok(after)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::command::Action;
    use crate::testing::World;
    use crate::testing::data::POOL;

    #[test]
    fn targets_are_refused_if_they_are_stale_unknown_or_too_large() {
        let mut world = World::in_memory();
        world.act(Action::RaiseFeatureLevel(2)).unwrap();
        world.add_disks(4);
        let before = world.map();
        let mut set = |topology, pg, disks| {
            let groups = vec![(PgId(pg), disks)];
            let pool = POOL;
            let change = Change::Targets {
                topology,
                pool,
                groups,
            };
            world
                .act(Action::Balance(change))
                .map_err(|error| error.code)
        };
        let (at, disks) = (before.topology.changed_at, [4, 1, 2].map(DiskId).to_vec());
        assert_eq!(set(at, 64, disks.clone()), Err(Code::Invalid));
        let huge = vec![DiskId(u32::MAX); TOPOLOGY_LEN_MAX / 5];
        assert_eq!(set(at, 3, huge), Err(Code::TooBig));
        assert_eq!(set(at, 3, disks.clone()), Ok(Reply::Nothing));
        assert_eq!(set(at, 4, disks.clone()), Err(Code::OldMap));
        let after = world.map();
        assert_eq!(after.topology.pools[&POOL].exceptions, [(3, disks)].into());
        assert_eq!(after.rows, before.rows);
    }
}
