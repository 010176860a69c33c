//! Decides when the rules of a pool tighten by themselves. Pure.

use super::counts::row_of;
use quarry_common::ids::PgId;
use quarry_common::map::rules::Rules;
use quarry_common::map::{ClusterMap, DiskState};
use quarry_metaserver_state::cluster::map_state::pool_changes::{Change, Step};
use quarry_metaserver_state::machine::command::Action;

/// The command that is due, if any. It needs feature level 3.
pub(crate) fn due_command(map: &ClusterMap) -> Option<Action> {
    let topology = &map.topology;
    topology.pools.iter().find_map(|(id, pool)| {
        let rules = Rules::of(pool);
        let positions = || rules.positions(topology, |_, disk| disk.state == DiskState::In);
        let all_have = |members: u8| {
            (0..pool.pg_count)
                .all(|pg| row_of(map, *id, PgId(pg)).present() >= usize::from(members))
        };
        let step = if rules.may_crowd && positions() >= pool.redundancy.members() {
            Step::StopCrowding
        } else if rules.next_min_members.is_some_and(all_have) {
            Step::RaiseMinMembers
        } else {
            return None;
        };
        Some(Action::Pools(Change::Advance {
            topology: topology.changed_at,
            pool: *id,
            step,
        }))
    })
}
