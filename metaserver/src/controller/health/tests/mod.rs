//! Tests how the leader reacts to heartbeats, shutdown notices, failure reports and silence.

mod replacements;

use super::*;
use crate::controller::counts::tests::{cluster, pin_targets};
use quarry_common::ids::OpenNumber;
use quarry_common::wire::meta::ServerStatus;
use quarry_common::wire::meta::workers::SyncTime;

const OUT_AFTER: Duration = Duration::from_secs(600);

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn report(disk: u32, failed: Option<&str>) -> DiskReport {
    DiskReport {
        disk: Some(DiskId(disk)),
        path: format!("/d{disk}"),
        replaces_lost: false,
        previous_open: OpenNumber(0),
        open_number: OpenNumber(1),
        total: 100,
        free: 50,
        chunks: 0,
        failed: failed.map(str::to_owned),
        trash: 0,
        lost: 0,
        copied: 0,
    }
}

/// A leader of `servers` servers with a disk each, and its clock.
struct Leader {
    map: ClusterMap,
    health: Health,
    now: Instant,
}

impl Leader {
    fn new(servers: u32) -> Leader {
        let now = Instant::now();
        Leader {
            map: cluster(servers),
            health: Health::new(OUT_AFTER, now),
            now,
        }
    }

    /// Advances the clock by a second, with a heartbeat from each of these servers.
    fn second(&mut self, heard: impl IntoIterator<Item = u32>) {
        self.now += secs(1);
        for server in heard {
            let reports = vec![report(server, None)];
            self.health
                .handle_heartbeat(&self.map, ServerId(server), reports, self.now);
        }
        self.health.advance(&self.map, self.now);
    }

    fn livenesses(&self) -> Vec<DiskLiveness> {
        let disks = self.map.topology.disks.keys();
        disks.map(|disk| self.health.liveness(*disk)).collect()
    }

    fn states(&self) -> Vec<(DiskId, DiskState)> {
        self.health.states(&self.map, self.now)
    }
}

use DiskLiveness::{Down, Returning, Unheard, Up};

#[test]
fn a_disk_is_up_while_its_own_server_reports_it_healthy() {
    let mut leader = Leader::new(3);
    leader.second([1]);
    assert_eq!(leader.livenesses(), [Up, Unheard, Unheard]);
    assert_eq!(
        leader.health.servers(&leader.map, leader.now)[0].disks[0].groups,
        16
    );
    let failed = vec![report(1, Some("fsync: EIO"))];
    leader
        .health
        .handle_heartbeat(&leader.map, ServerId(1), failed, leader.now);
    assert_eq!(leader.livenesses()[0], Down);
    let other = vec![report(9, None), report(3, Some("not mine to say"))];
    leader.second([1, 2]);
    leader
        .health
        .handle_heartbeat(&leader.map, ServerId(2), other, leader.now);
    leader.health.advance(&leader.map, leader.now);
    let livenesses = leader.livenesses();
    assert_eq!(livenesses[1], Down, "its server does not name it");
    assert_eq!(livenesses[2], Unheard, "another server's report is ignored");
}

#[test]
fn a_leader_pause_does_not_count_as_missed_heartbeats() {
    let mut leader = Leader::new(3);
    leader.second([1, 2]);
    leader.now += secs(60);
    leader.health.handle_standstill(secs(60), leader.now);
    // One server reports immediately, while the others have yet to reconnect.
    leader.second([1]);
    assert_eq!(leader.livenesses(), [Up, Up, Unheard]);
    for _ in 0..5 {
        leader.second([1]);
    }
    assert_eq!(leader.livenesses(), [Up, Down, Down]);
}

#[test]
fn silence_counts_from_the_leaders_own_start() {
    let mut leader = Leader::new(3);
    for _ in 0..4 {
        leader.second([1]);
    }
    assert_eq!(leader.livenesses(), [Up, Unheard, Unheard]);
    leader.second([1, 3]);
    assert_eq!(leader.livenesses(), [Up, Down, Up]);
    for _ in 0..4 {
        leader.second([1]);
    }
    assert_eq!(leader.livenesses(), [Up, Down, Up], "4 s since 3 was heard");
    leader.second([1]);
    assert_eq!(leader.livenesses(), [Up, Down, Down]);
    leader.health.reset([], leader.now);
    assert_eq!(
        leader.livenesses(),
        [Unheard; 3],
        "a new leader has received no heartbeats"
    );
    leader.second([2]);
    assert_eq!(leader.livenesses(), [Unheard, Up, Unheard]);
}

#[test]
fn the_down_and_flap_timeouts_are_configurable() {
    let mut leader = Leader::new(1);
    let timeouts = DiskTimeouts {
        down_after: secs(8),
        out_after: OUT_AFTER,
        flap_wait: secs(2),
    };
    leader.health = Health::with_timeouts(timeouts, leader.now);
    for _ in 0..2 {
        leader.second([1]);
        (0..7).for_each(|_| leader.second([]));
        assert_eq!(leader.livenesses(), [Up]);
        leader.second([]);
        assert_eq!(leader.livenesses(), [Down]);
    }
    (0..2).for_each(|_| leader.second([1]));
    assert_eq!(leader.livenesses(), [Returning]);
    leader.second([1]);
    assert_eq!(leader.livenesses(), [Up]);
}

#[test]
fn a_shutdown_notice_marks_disks_down_immediately() {
    let mut leader = Leader::new(3);
    leader.second([1, 2, 3]);
    leader
        .health
        .handle_goodbye(&leader.map, ServerId(2), leader.now);
    assert_eq!(leader.livenesses(), [Up, Down, Up]);
    leader.second([1, 2, 3]);
    assert_eq!(
        leader.livenesses(),
        [Up; 3],
        "the first time it need not wait"
    );
}

#[test]
fn a_suspect_is_pinged_after_a_second_and_stays_up_on_a_reply_or_heartbeat() {
    let mut leader = Leader::new(3);
    leader.second([1, 2, 3]);
    leader.health.handle_suspect(&leader.map, ServerId(2));
    leader.health.handle_suspect(&leader.map, ServerId(99));
    assert_eq!(leader.health.due_pings(leader.now), [], "heard just now");
    leader.second([1, 3]);
    assert_eq!(leader.health.due_pings(leader.now), [ServerId(2)]);
    assert_eq!(leader.health.due_pings(leader.now), [], "ping in flight");
    let (map, now) = (leader.map.clone(), leader.now);
    leader.health.handle_ping(&map, ServerId(2), true, now);
    assert_eq!(leader.livenesses(), [Up; 3]);
    // A second report and a failed ping mark it down well before 5 s.
    leader.health.handle_suspect(&leader.map, ServerId(2));
    assert_eq!(leader.health.due_pings(leader.now), [ServerId(2)]);
    leader.health.handle_ping(&map, ServerId(2), false, now);
    assert_eq!(leader.livenesses(), [Up, Down, Up]);
    // The ping fails, but a heartbeat arrives meanwhile.
    leader.health.handle_suspect(&leader.map, ServerId(3));
    leader.second([1]);
    assert_eq!(leader.health.due_pings(leader.now), [ServerId(3)]);
    leader.second([1, 3]);
    leader
        .health
        .handle_ping(&map, ServerId(3), false, leader.now);
    assert_eq!(leader.livenesses(), [Up, Down, Up]);
}

/// The liveness that the status reports for each server and its disk.
fn shown(leader: &Leader) -> Vec<(Liveness, Liveness)> {
    let servers = leader.health.servers(&leader.map, leader.now);
    let shown = |server: &ServerStatus| (server.serves, server.disks[0].serves);
    servers.iter().map(shown).collect()
}

#[test]
fn a_disk_is_unknown_until_its_first_heartbeat_unless_recorded_as_down() {
    const UP: (Liveness, Liveness) = (Liveness::Up, Liveness::Up);
    const UNKNOWN: (Liveness, Liveness) = (Liveness::Unknown, Liveness::Unknown);
    const DOWN: (Liveness, Liveness) = (Liveness::Down, Liveness::Down);
    let mut leader = Leader::new(4);
    leader.health.reset([(DiskId(3), secs(90))], leader.now);
    let out = leader.map.topology.disks.get_mut(&DiskId(4)).unwrap();
    out.state = DiskState::Out;
    leader.second([1]);
    assert_eq!(shown(&leader), [UP, UNKNOWN, DOWN, DOWN]);
    let is_read = |leader: &Leader| {
        let disks = leader.map.topology.disks.iter();
        let read = disks.filter(|(id, disk)| leader.health.is_read(**id, disk));
        read.map(|(id, _)| id.0).collect::<Vec<_>>()
    };
    assert_eq!(is_read(&leader), [1, 2]);
    let out_in = |leader: &Leader| {
        let servers = leader.health.servers(&leader.map, leader.now);
        let disks = servers.iter().map(|server| server.disks[0].out_in_ms);
        disks.collect::<Vec<_>>()
    };
    assert_eq!(out_in(&leader), [None, None, Some(510_000), None]);
    for _ in 0..4 {
        leader.second([1]);
    }
    assert_eq!(shown(&leader), [UP, DOWN, DOWN, DOWN]);
    assert_eq!(is_read(&leader), [1]);
    assert_eq!(out_in(&leader), [None, Some(600_000), Some(510_000), None]);
    leader.second([1, 2, 3, 4]);
    assert_eq!(shown(&leader), [UP; 4]);
}

#[test]
fn a_server_is_down_after_shutdown_or_a_failed_ping_but_not_a_disk_failure() {
    let mut leader = Leader::new(3);
    leader.second([1, 2, 3]);
    let (map, now) = (leader.map.clone(), leader.now);
    leader.health.handle_goodbye(&map, ServerId(1), now);
    leader.health.handle_suspect(&map, ServerId(2));
    leader.second([3]);
    assert_eq!(leader.health.due_pings(leader.now), [ServerId(2)]);
    leader
        .health
        .handle_ping(&map, ServerId(2), false, leader.now);
    let failed = vec![report(3, Some("fsync: EIO"))];
    leader
        .health
        .handle_heartbeat(&map, ServerId(3), failed, leader.now);
    let down = (Liveness::Down, Liveness::Down);
    assert_eq!(shown(&leader), [down, down, (Liveness::Up, Liveness::Down)]);
    leader.second([1, 2, 3]);
    assert!(
        shown(&leader)
            .iter()
            .all(|(server, _)| *server == Liveness::Up)
    );
}

#[test]
fn the_wait_of_a_flapping_disk_grows_and_resets_once_it_is_stable() {
    let mut leader = Leader::new(3);
    let mut waits = Vec::new();
    for _ in 0..8 {
        leader.second([1, 2, 3]);
        leader
            .health
            .handle_goodbye(&leader.map, ServerId(2), leader.now);
        let mut waited = 0;
        leader.second([1, 2, 3]);
        while leader.livenesses()[1] != Up {
            assert_eq!(leader.livenesses()[1], Returning);
            leader.second([1, 2, 3]);
            waited += 1;
        }
        waits.push(waited);
    }
    assert_eq!(waits, [0, 10, 20, 40, 80, 160, 300, 300]);
    for _ in 0..3600 {
        leader.second([1, 2, 3]);
    }
    leader
        .health
        .handle_goodbye(&leader.map, ServerId(2), leader.now);
    leader.second([1, 2, 3]);
    assert_eq!(leader.livenesses()[1], Up);
}

#[test]
fn a_disk_goes_out_after_the_timeout_and_back_in_when_it_is_up() {
    let mut leader = Leader::new(3);
    leader.second([1, 2, 3]);
    for _ in 0..5 {
        leader.second([1, 3]);
    }
    assert_eq!(leader.livenesses()[1], Down);
    for _ in 0..599 {
        leader.second([1, 3]);
        assert_eq!(leader.states(), []);
    }
    leader.second([1, 3]);
    assert_eq!(leader.states(), [(DiskId(2), DiskState::Out)]);
    let disk = leader.map.topology.disks.get_mut(&DiskId(2)).unwrap();
    disk.state = DiskState::Out;
    assert_eq!(leader.states(), []);
    leader.second([1, 2, 3]);
    assert_eq!(leader.states(), [(DiskId(2), DiskState::In)]);
}

/// Records the downtimes in the state for the next leader, as the controller does.
fn note(leader: &mut Leader, state: &mut BTreeMap<DiskId, Duration>) -> usize {
    let notes = leader.health.notes(&leader.map, leader.now);
    for (disk, down_for) in &notes {
        match down_for {
            Some(down_for) => state.insert(*disk, *down_for),
            None => state.remove(disk),
        };
    }
    leader.health.handle_noted(&notes);
    notes.len()
}

#[test]
fn downtime_accumulates_across_leader_changes() {
    let mut leader = Leader::new(6);
    let mut state = BTreeMap::new();
    let (mut went, mut written) = (None, 0);
    for second in 1..=2 * OUT_AFTER.as_secs() {
        leader.second(2..=6);
        written += note(&mut leader, &mut state);
        if leader.states() == [(DiskId(1), DiskState::Out)] {
            went = Some(second);
            break;
        }
        assert_eq!(leader.states(), []);
        if second % (OUT_AFTER.as_secs() / 2) == 0 {
            leader.health.reset(state.clone(), leader.now);
        }
    }
    // Each leader change loses the downtime since the last record, and the new leader's detection time.
    let went = went.expect("it never goes out");
    assert!((OUT_AFTER.as_secs()..750).contains(&went), "after {went} s");
    assert!(written <= 20, "it was noted {written} times");
}

#[test]
fn a_heartbeat_clears_the_recorded_downtime() {
    let mut leader = Leader::new(6);
    let mut state = BTreeMap::new();
    for _ in 0..500 {
        leader.second(2..=6);
        note(&mut leader, &mut state);
    }
    assert!(state[&DiskId(1)] > secs(400), "{state:?}");
    // No further downtime is recorded for a disk that is out.
    let mut out = leader.map.clone();
    out.topology.disks.get_mut(&DiskId(1)).unwrap().state = DiskState::Out;
    let later = leader.now + OUT_AFTER;
    assert_ne!(leader.health.notes(&leader.map, later), []);
    assert_eq!(leader.health.notes(&out, later), []);
    // A new leader keeps the record while it knows nothing about the disk.
    leader.health.reset(state.clone(), leader.now);
    assert_eq!(note(&mut leader, &mut state), 0);
    leader.second(1..=6);
    note(&mut leader, &mut state);
    assert_eq!(state, BTreeMap::new());
    for _ in 0..500 {
        leader.second(2..=6);
        note(&mut leader, &mut state);
        assert_eq!(leader.states(), []);
    }
}

/// The disks that go out in a cluster of ten servers if the `silent` ones never report again.
fn out(racks: u32, silent: &[u32]) -> Vec<u32> {
    let mut leader = Leader::new(10);
    for (id, server) in &mut leader.map.topology.servers {
        server.rack = format!("r{}", id.0 % racks);
    }
    leader.second(1..=10);
    for _ in 0..606 {
        leader.second((1..=10).filter(|server| !silent.contains(server)));
    }
    let states = leader.states();
    assert!(states.iter().all(|(_, state)| *state == DiskState::Out));
    states.iter().map(|(disk, _)| disk.0).collect()
}

#[test]
fn no_disk_goes_out_automatically_while_many_or_a_whole_rack_are_down() {
    assert_eq!(out(1, &[3]), [3]);
    assert_eq!(out(1, &[3, 4]), [3, 4], "a fifth");
    assert_eq!(out(1, &[3, 4, 5]), [0u32; 0]);
    assert_eq!(out(5, &[3]), [3]);
    assert_eq!(out(5, &[3, 8]), [0u32; 0], "a rack of two hosts");
    assert_eq!(out(5, &[3, 4]), [3, 4], "of two racks one host each");
    assert_eq!(out(10, &[3]), [3], "a host that is alone in its rack");
}

#[test]
fn one_host_may_go_out_though_it_is_a_third_of_the_disks() {
    let mut leader = Leader::new(3);
    leader.second([1, 2, 3]);
    for _ in 0..606 {
        leader.second([1, 2]);
    }
    assert_eq!(leader.states(), [(DiskId(3), DiskState::Out)]);
}

#[test]
fn the_repair_rate_is_derived_from_heartbeats() {
    let mut leader = Leader::new(3);
    let mut copied = 0;
    let rate = |leader: &Leader| {
        let servers = leader.health.servers(&leader.map, leader.now);
        servers[0].disks[0].copies_per_second
    };
    for second in 0..20 {
        leader.now += secs(1);
        copied += 1_000_000;
        let mut one = report(1, None);
        one.copied = copied;
        leader
            .health
            .handle_heartbeat(&leader.map, ServerId(1), vec![one], leader.now);
        let expected = if second == 0 { 0 } else { 1_000_000 };
        assert_eq!(rate(&leader), expected, "from the first difference on");
    }
    let steady = rate(&leader);
    assert!((990_000..=1_000_000).contains(&steady), "{steady}");
    // The dataserver has restarted, and copies nothing.
    leader.second([1]);
    assert!(rate(&leader) < steady);
    for _ in 0..60 {
        leader.second([1]);
    }
    assert_eq!(rate(&leader), 0, "the rate decays to zero");
}

#[test]
fn a_shortage_is_reported_as_soon_as_a_disk_cannot_take_a_chunk() {
    const MIB: u64 = 1 << 20;
    let mut leader = Leader::new(3);
    let chunk_len = leader.map.topology.pools.values();
    let chunk_len = chunk_len.map(|pool| u64::from(pool.chunk_len_max)).max();
    assert_eq!(chunk_len, Some(64 * MIB));
    let mut shortage = |total: u64, free: [u64; 3]| {
        for (server, free) in (1..).zip(free) {
            let report = DiskReport {
                total,
                free,
                ..report(server, None)
            };
            let (server, now) = (ServerId(server), leader.now);
            let health = &mut leader.health;
            health.handle_heartbeat(&leader.map, server, vec![report], now);
        }
        leader.health.shortage(&leader.map)
    };
    let total = 1_440_000 * 1_000;
    // Clients cannot use the last 5 %.
    let full = 72_000_000 + 64 * MIB;
    assert_eq!(shortage(total, [full; 3]), 0, "a chunk fits");
    // Each disk must free the size of that reserve.
    let short = shortage(total, [full - 1, full, total]);
    assert_eq!(short, 3 * 72_000_000);
    assert_eq!(
        shortage(total, [0, full, full]),
        3 * total / 10,
        "the limit per round"
    );
    let (map, now) = (leader.map.clone(), leader.now);
    leader.health.handle_goodbye(&map, ServerId(1), now);
    assert_eq!(leader.health.shortage(&map), 0, "it may be full for ever");
}

#[test]
fn a_dataserver_in_maintenance_stays_in_and_does_not_hold_back_others() {
    let mut leader = Leader::new(5);
    leader
        .health
        .set_maintenance([(ServerId(1), secs(7_200))].into());
    for _ in 0..OUT_AFTER.as_secs() + 10 {
        leader.second(3..=5);
    }
    assert_eq!(leader.states(), [(DiskId(2), DiskState::Out)]);
    let servers = leader.health.servers(&leader.map, leader.now);
    assert_eq!(servers[0].disks[0].out_in_ms, Some(7_200_000));
    leader.map.topology.disks.get_mut(&DiskId(2)).unwrap().state = DiskState::Out;
    leader.health.set_maintenance(BTreeMap::new());
    assert_eq!(leader.states(), [(DiskId(1), DiskState::Out)]);
}

#[test]
fn the_view_settles_once_all_disks_have_reported_and_are_placed() {
    let is_settling = |leader: &Leader| leader.health.is_settling(&leader.map, leader.now);
    let mut leader = Leader::new(2);
    leader.second([1]);
    leader.health.handle_placed();
    assert!(is_settling(&leader), "a disk is unknown");
    leader.second([1, 2]);
    assert!(is_settling(&leader), "it is not placed");
    leader.health.handle_placed();
    assert!(!is_settling(&leader));
    leader
        .health
        .handle_goodbye(&leader.map, ServerId(2), leader.now);
    leader.health.handle_placed();
    assert!(is_settling(&leader), "that plan began before the change");
    leader.now += Health::SETTLES_WITHIN;
    assert!(!is_settling(&leader), "the wait is bounded");
}

#[test]
fn regular_heartbeats_cause_one_pass_over_the_disks_per_timeout() {
    let mut leader = Leader::new(10);
    leader.second(1..=10);
    let Leader { map, health, now } = &mut leader;
    let mut passes = 0;
    for server in (1..=10).cycle().take(600) {
        *now += secs(1) / 10;
        health.handle_heartbeat(map, ServerId(server), vec![report(server, None)], *now);
        passes += u32::from(health.apply_timeouts(map, *now));
    }
    assert!(
        passes <= 15 && !health.has_changed(),
        "{passes} in a minute"
    );
}

#[test]
fn a_log_line_names_disks_in_ranges() {
    assert_eq!(named(vec![DiskId(3)]), "disk 3");
    assert_eq!(named([40, 1, 2, 3].map(DiskId).into()), "disks 1-3, 40");
}

#[test]
fn a_slow_disk_is_avoided_unless_a_disk_of_its_own_groups_is_down() {
    let mut leader = Leader::new(40);
    leader.second(1..=40);
    let Leader { map, health, now } = &mut leader;
    let [slow, peer, stranger] = pin_targets(map);
    for (disk, ms) in [(slow, 900), (peer, 2)] {
        let time = SyncTime {
            disk,
            best_ms: ms,
            median_ms: ms,
        };
        health.handle_sync_times(map, ServerId(disk.0), &[time]);
    }
    let third = map
        .rows
        .values()
        .flatten()
        .next()
        .unwrap()
        .chain()
        .last()
        .unwrap();
    for (down, is_avoided) in [(stranger, true), (third, false)] {
        health.handle_goodbye(map, ServerId(down.0), *now);
        health.compare_speeds(map);
        assert_eq!(health.slow_disks()[0].is_avoided, is_avoided);
    }
}

#[test]
fn the_timeout_of_a_new_server_starts_with_its_registration() {
    let mut leader = Leader::new(3);
    (0..60).for_each(|_| leader.second(1..=3));
    let health = &mut leader.health;
    health.handle_registering(&leader.map, ServerId(4), &[], leader.now);
    leader.map = cluster(4);
    leader.map.topology.changed_at.0 += 1;
    leader.second(1..=3);
    assert_eq!(leader.livenesses(), [Up, Up, Up, Unheard]);
    (0..6).for_each(|_| leader.second(1..=3));
    assert_eq!(leader.livenesses(), [Up, Up, Up, Down]);
}

#[test]
fn late_heartbeats_of_several_servers_prolong_the_timeout_for_a_while() {
    for (late, expected) in [(1..=1, Down), (1..=2, Up)] {
        let mut leader = Leader::new(3);
        leader.second(1..=3);
        leader.now += secs(2);
        for server in late {
            leader.health.time_heartbeat(ServerId(server), leader.now);
        }
        (0..6).for_each(|_| leader.second(1..=2));
        assert_eq!(leader.livenesses(), [Up, Up, expected]);
        (0..8).for_each(|_| leader.second(1..=2));
        assert_eq!(leader.livenesses(), [Up, Up, Down]);
    }
}
