//! The backfill of a disk that returns to its groups, and its cost for the leader.

use super::*;

/// Disk 0 was away in epoch 2, when disk 3 was its substitute.
fn after_a_return() -> ClusterMap {
    let members = [(0, false, 3), (1, true, 1), (2, true, 1)];
    map(3, &members, &[(0, 0, 1), (3, 2, 2)])
}

fn backfilled(change: impl FnOnce(&mut World)) -> World {
    let (mut core, mut world) = (Core::new(DiskId(0)), World::default());
    for disk in 0..3 {
        world.put(disk, 7, 1, SEALED);
    }
    change(&mut world);
    core.handle_map(&after_a_return());
    world.run(&mut core, 0, 1);
    assert_eq!(world.reports, [Epoch(3)]);
    world
}

#[test]
fn a_returning_disk_gets_what_any_source_has_without_the_leader() {
    assert_eq!(backfilled(|_| {}).asked, 0);
    for source in 1..=3 {
        let world = backfilled(|world| world.put(source, 8, 1, SEALED));
        assert!(world.has(0, 8, 1) && world.asked == 0, "{source}");
    }
}

#[test]
fn a_returning_disk_asks_the_leader_in_any_doubt() {
    let doubts: [fn(&mut World); 5] = [
        |world| world.silent.extend([2]),
        |world| world.silent.extend([3]),
        |world| world.put(1, 8, 1, SET_ASIDE),
        |world| world.put(0, 7, 2, SEALED),
        |world| {
            world.put(1, 8, 1, SEALED);
            world.gone.insert(8);
        },
    ];
    for (number, doubt) in doubts.into_iter().enumerate() {
        assert_eq!(backfilled(doubt).asked, 1, "{number}");
    }
}

#[test]
fn completions_are_reported_in_batches() {
    const GROUPS: u32 = 1_024;
    let (mut map, mut core) = (after_a_return(), Core::new(DiskId(0)));
    map.topology.pools.get_mut(&POOL).unwrap().pg_count = GROUPS;
    let rows = map.rows.get_mut(&POOL).unwrap();
    *rows = vec![rows[0].clone(); GROUPS as usize];
    core.handle_groups(
        &map,
        &Vec::from_iter((0..GROUPS).map(|pg| (POOL, PgId(pg)))),
    );
    let mut batches = Vec::new();
    for millis in 0..100 {
        for action in core.next(Duration::from_millis(millis)) {
            match action {
                Action::List(id, _) => core.handle_page(id, &[], None),
                Action::Report(reports) => batches.push(reports.len() as u32),
                other => panic!("{other:?}"),
            }
        }
    }
    assert!(
        batches.len() <= 2 && batches.iter().sum::<u32>() == GROUPS,
        "{batches:?}"
    );
}
