//! Tests that the controller's work follows the changes, and that its caches change no result.

mod long;
mod site;

use super::DiskLiveness::{Down, Returning, Unheard, Up};
use super::balance::{Space, survey, survey_with};
use super::counts::groups_per_disk;
use super::{Planner, count};
use quarry_common::ids::{DiskId, OpenNumber, ServerId};
use quarry_common::map::DiskState;
use quarry_common::map::rules::{Domain, Rules};
use quarry_metaserver_state::cluster::map_state::split::split_map;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use site::{MAIN, Site};

#[test]
fn a_restarting_host_costs_its_own_groups_even_while_a_rack_is_down() {
    let mut site = Site::new(40, 2, 5, "4+2").with_groups(256).started();
    site.set_rack(0, Down);
    site.settle();
    let host = site.disks_of(1);
    let rows = site.map.rows.values().flatten();
    let own = rows
        .filter(|row| row.chain().any(|disk| host.contains(&disk)))
        .count();
    site.work();
    site.set(&host, Down);
    site.settle();
    let [planned, _, counted] = site.work();
    assert!(
        (own..=3 * own).contains(&planned) && counted <= own,
        "{planned} {counted} of {own}"
    );

    site.change_topology(|topology| {
        topology.disks.get_mut(&host[0]).unwrap().open_number = OpenNumber(9);
        topology.servers.get_mut(&ServerId(1)).unwrap().address = "moved".into();
    });
    site.settle();
    assert_eq!(site.work(), [0; 3], "a registration concerns no group");

    site.set(&host, Up);
    site.settle();
    let [planned, searches, counted] = site.work();
    assert!(
        planned <= 3 * own && searches < own / 4 && counted <= own,
        "{planned} {searches} {counted} of {own}"
    );
    site.complete(1);
    site.settle();
    assert_eq!(site.work(), [1, 0, 1]);
}

#[test]
fn a_substitute_stays_when_other_disks_return() {
    let mut site = Site::new(12, 1, 1, "2+2").with_groups(64).started();
    site.set(&[DiskId(0), DiskId(1)], Down);
    site.settle();
    let before = site.map.rows[&MAIN].clone();
    site.set(&[DiskId(1)], Up);
    site.settle();
    for (before, after) in before.iter().zip(&site.map.rows[&MAIN]) {
        assert!(before == after || before.sources().contains(&DiskId(1)));
    }
}

fn disturb(site: &mut Site, random: &mut SmallRng) {
    let disk = DiskId(random.random_range(0..site.map.topology.disks.len() as u32));
    let choice = random.random_range(0..3);
    match random.random_range(0..16) {
        0..3 => site.set(&[disk], [Down, Returning, Unheard][choice]),
        3..5 => site.set_rack(choice as u32, Up),
        5 => site.set_rack(choice as u32, Down),
        6..8 => site.change_topology(|topology| {
            topology.disks.get_mut(&disk).unwrap().state =
                [DiskState::In, DiskState::Draining, DiskState::Out][choice];
        }),
        8 => site.change_topology(|topology| {
            let server = topology.disks[&disk].server;
            topology.servers.get_mut(&server).unwrap().rack = format!("rack-{choice}");
        }),
        9 => site.add_hosts(1),
        10 => site.change_topology(|topology| {
            let pool = topology.pools.get_mut(&MAIN).unwrap();
            let rules = Rules {
                domain: [Domain::Host, Domain::Host, Domain::Rack][choice],
                may_crowd: choice == 0,
                ..Rules::of(pool)
            };
            *pool = rules.applied_to(pool);
        }),
        11 if site.map.rows[&MAIN].len() < 32 => split_map(&mut site.map, MAIN).unwrap(),
        12 => site.balance(true),
        _ => {
            site.complete(random.random_range(1..30));
        }
    }
}

#[test]
fn cached_plans_and_counts_equal_fresh_ones() {
    for seed in 0..12 {
        let mut random = SmallRng::seed_from_u64(seed.into());
        let mut site = Site::new(4 + seed % 4, 2, 1 + seed % 3, "2+2")
            .with_groups(16)
            .started();
        for step in 0..60 {
            disturb(&mut site, &mut random);
            for _ in 0..random.random_range(0..5) {
                let mut fresh = Planner::default();
                let expected = fresh.plan(&site.map, &|disk| site.livenesses[disk.0 as usize]);
                let found = (site.plan(), site.planner.delay());
                assert_eq!(found, (expected, fresh.delay()), "seed {seed}, step {step}");
                // A command can be refused.
                if let Some(placement) = found.0.filter(|_| random.random_bool(0.9)) {
                    site.apply(placement);
                }
            }
            site.work();
            let map = &site.map;
            let summary = &site.summary;
            let space = Space::default();
            for (id, _, counts) in summary.pools(map) {
                let up = |disk: DiskId| site.livenesses[disk.0 as usize] != Down;
                assert_eq!(
                    counts,
                    count(map, id, &map.topology.pools[&id], up),
                    "seed {seed}, step {step}"
                );
            }
            assert_eq!(summary.groups_per_disk(), groups_per_disk(map));
            assert_eq!(survey_with(map, summary, &space), survey(map, &space));
        }
    }
}
