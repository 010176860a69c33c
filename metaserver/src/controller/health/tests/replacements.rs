//! Tests that a replaced disk stays out, whatever the leader does between the steps of the registrations.

use super::*;
use quarry_common::wire::meta::Registration;
use quarry_metaserver_state::cluster::map_state::register::register;

const SERVER: ServerId = ServerId(2);
const OLD_DISK: DiskId = DiskId(2);

/// What can happen between two steps of a registration.
#[derive(Clone, Copy, Debug)]
enum Interruption {
    /// A heartbeat of the dataserver's previous process arrives.
    LateHeartbeat,
    /// The leader applies the timeouts.
    Timeouts,
}

const GAPS: [&[Interruption]; 4] = [
    &[],
    &[Interruption::LateHeartbeat],
    &[Interruption::Timeouts],
    &[Interruption::Timeouts, Interruption::LateHeartbeat],
];

/// Registers the disks in the leader's three steps, and calls `after_step` after each.
fn register_disks(
    leader: &mut Leader,
    mut reports: Vec<DiskReport>,
    mut after_step: impl FnMut(&mut Leader),
) {
    let health = &mut leader.health;
    health.handle_registering(&leader.map, SERVER, &reports, leader.now);
    after_step(leader);

    let registration = Registration {
        address: "127.0.0.1:1".into(),
        host: "h2".into(),
        rack: String::new(),
        zone: String::new(),
        disks: reports.clone(),
    };
    let topology = &mut leader.map.topology;
    let mut next_disk = topology.disks.len() as u32 + 1;
    let disks = register(topology, &mut next_disk, SERVER, &registration).unwrap();
    topology.changed_at.0 += 1;
    after_step(leader);

    for (report, disk) in reports.iter_mut().zip(disks) {
        report.disk = Some(disk);
    }
    let health = &mut leader.health;
    health.handle_heartbeat(&leader.map, SERVER, reports, leader.now);
    after_step(leader);
}

fn at_path(path: &str, disk: u32) -> DiskReport {
    DiskReport {
        path: path.into(),
        ..report(disk, None)
    }
}

#[test]
fn a_replaced_disk_stays_out_until_it_is_registered_again() {
    // A new disk is registered twice: as an empty directory, and with its id.
    const STEPS: u32 = 6;
    for case in 0..GAPS.len().pow(STEPS) {
        let mut leader = Leader::new(3);
        leader.second(1..=3);
        let mut gaps = (0..STEPS).map(|step| GAPS[case / GAPS.len().pow(step) % GAPS.len()]);
        let mut after_step = |leader: &mut Leader| {
            assert_eq!(leader.states(), [], "case {case}");
            for interruption in gaps.next().unwrap() {
                match interruption {
                    Interruption::LateHeartbeat => leader.second([SERVER.0]),
                    Interruption::Timeouts => _ = leader.health.advance(&leader.map, leader.now),
                }
                assert_eq!(leader.states(), [], "case {case}, {interruption:?}");
            }
        };
        let empty = DiskReport {
            disk: None,
            replaces_lost: true,
            ..report(OLD_DISK.0, None)
        };
        register_disks(&mut leader, vec![empty], &mut after_step);
        register_disks(&mut leader, vec![at_path("/d2", 4)], &mut after_step);
        assert_eq!(leader.map.topology.disks[&OLD_DISK].state, DiskState::Out);

        let both = vec![at_path("/d2", 4), at_path("/found", OLD_DISK.0)];
        register_disks(&mut leader, both.clone(), |_| {});
        // The disk may have to wait, since it has flapped.
        leader.now += FLAP_WAIT * FLAP_FACTOR_MAX;
        let health = &mut leader.health;
        health.handle_heartbeat(&leader.map, SERVER, both, leader.now);
        health.advance(&leader.map, leader.now);
        assert_eq!(leader.states(), [(OLD_DISK, DiskState::In)], "case {case}");
    }
}
