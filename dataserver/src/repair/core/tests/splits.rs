//! Tests of a backfill whose placement group splits.

use super::*;
use quarry_common::map::pg_of;

const SIBLING: PgId = PgId(1);
const NOW: Duration = Duration::ZERO;

/// [`after_a_crash`] after its only group has split.
fn after_a_split() -> ClusterMap {
    let mut map = after_a_crash();
    let pool = map.topology.pools.get_mut(&POOL).unwrap();
    pool.pg_count = 2;
    pool.exceptions.insert(1, pool.exceptions[&0].clone());
    map.rows.get_mut(&POOL).unwrap().extend_from_within(..);
    map
}

fn chunk_of(pg: PgId) -> ChunkId {
    let mut all = (0..).map(ChunkId);
    all.find(|chunk| pg_of(*chunk, 2) == pg).unwrap()
}

/// A planner that has begun to list the parent, and the id of that listing.
fn listing() -> (Core, u64) {
    let mut core = Core::new(DiskId(3));
    core.handle_map(&after_a_crash());
    let actions = core.next(NOW);
    let [Action::List(id, _)] = actions[..] else {
        panic!("{actions:?}");
    };
    (core, id)
}

/// A planner that has listed the parent and waits for the first page of its referenced chunks.
fn asking() -> Core {
    let (mut core, id) = listing();
    core.handle_page(id, &[], None);
    assert!(matches!(core.next(NOW)[..], [Action::Ask { .. }]));
    core
}

fn copied(actions: &[Action]) -> Vec<ChunkId> {
    let chunk = |action: &Action| match action {
        Action::Copy { wanted, .. } => Some(wanted.chunk),
        _ => None,
    };
    actions.iter().filter_map(chunk).collect()
}

/// The source and the leader may have answered for the first child only.
#[test]
fn a_new_child_lists_again_although_its_parent_was_complete() {
    let mut core = asking();
    core.handle_committed((POOL, PG), Epoch(2), &[], None);
    core.handle_map(&after_a_split());
    let actions = core.next(NOW);
    let [Action::List(_, wanted), Action::Report(reports)] = &actions[..] else {
        panic!("{actions:?}");
    };
    assert_eq!(wanted.groups, [(SIBLING, Epoch(2))]);
    assert!(reports.iter().map(|report| report.pg).eq([PG]));
}

#[test]
fn a_child_does_not_copy_the_chunks_of_its_sibling() {
    let page = [PG, SIBLING].map(|pg| {
        let (chunk, info) = (chunk_of(pg), info(5, SEALED));
        (PG, ListedChunk { chunk, info }, None)
    });
    for page_comes_first in [true, false] {
        let (mut core, id) = listing();
        if !page_comes_first {
            core.handle_map(&after_a_split());
        }
        core.handle_page(id, &page, None);
        core.handle_map(&after_a_split());
        assert_eq!(copied(&core.next(NOW)), [chunk_of(PG)]);
    }
    let mut core = asking();
    core.handle_map(&after_a_split());
    let page = [PG, SIBLING].map(|pg| {
        let (chunk, len, crc) = (chunk_of(pg), 5, Crc(5));
        (CommittedChunk { chunk, len, crc }, false)
    });
    core.handle_committed((POOL, PG), Epoch(2), &page, None);
    assert_eq!(copied(&core.next(NOW)), [chunk_of(PG)]);
}

#[test]
fn a_cursor_that_a_split_moves_into_the_sibling_is_dropped() {
    for (pg, wanted) in [(PG, Some(chunk_of(PG))), (SIBLING, None)] {
        let mut core = asking();
        core.handle_committed((POOL, PG), Epoch(2), &[], Some(chunk_of(pg)));
        core.handle_map(&after_a_split());
        let ask = Action::Ask {
            group: (POOL, PG),
            epoch: Epoch(2),
            from: wanted,
        };
        assert!(core.next(NOW).contains(&ask), "{pg}");
    }
}

#[test]
fn the_listing_goes_on_with_the_next_shard_whatever_its_cursor_hashes_to() {
    for slot in 1..=8 {
        let start = ChunkId::new(quarry_common::ids::Slot(slot), 0);
        let mut core = asking();
        core.handle_committed((POOL, PG), Epoch(2), &[], Some(start));
        core.handle_map(&after_a_split());
        let ask = Action::Ask {
            group: (POOL, PG),
            epoch: Epoch(2),
            from: Some(start),
        };
        assert!(core.next(NOW).contains(&ask), "{start}");
    }
}

/// A restored checkpoint can have fewer groups.
#[test]
fn a_group_that_grows_again_starts_over() {
    let (mut core, mut world) = (Core::new(DiskId(3)), World::default());
    core.handle_map(&after_a_split());
    world.run(&mut core, 3, 1);
    assert_eq!(world.reports.len(), 2);
    core.handle_map(&after_a_crash());
    assert!(matches!(core.next(world.now)[..], [Action::List(..)]));
}
