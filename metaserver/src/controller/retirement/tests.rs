//! Tests what a drain, a removal and a maintenance window refuse, and how a drain progresses.

use super::*;
use crate::controller::counts::tests::{cluster, pin_targets};
use crate::testing::data::{POOL, new_disk};
use quarry_common::ids::ServerId;
use quarry_common::map::placement::target;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::DiskReport;
use quarry_common::wire::meta::retirement::{Device, DrainPhase, DrainStatus};
use quarry_metaserver_state::cluster::map_state::retirement::{Drain, Goal, Load, PlansRecord};
use std::time::Duration;

const CAPACITY: u64 = 1_000;

/// A cluster of 16 groups with three replicas, whose disks are up and half full.
struct Cluster {
    map: ClusterMap,
    disks: BTreeMap<DiskId, DiskStatus>,
    bad: BTreeMap<DiskId, u64>,
}

impl Cluster {
    fn new(servers: u32) -> Cluster {
        let mut map = cluster(servers);
        map.topology.pools.get_mut(&POOL).unwrap().in_use = true;
        let status = |disk: &DiskId| DiskStatus {
            disk: *disk,
            serves: Liveness::Up,
            groups: 0,
            report: DiskReport {
                total: CAPACITY,
                free: CAPACITY / 2,
                chunks: 10,
                ..new_disk("/disk")
            },
            state: DiskState::In,
            returns_in_ms: None,
            out_in_ms: None,
            copies_per_second: 0,
        };
        let disks = map
            .topology
            .disks
            .keys()
            .map(|id| (*id, status(id)))
            .collect();
        let bad = (1..=servers).map(|disk| (DiskId(disk), 0)).collect();
        Cluster { map, disks, bad }
    }

    fn disk(&mut self, disk: u32) -> &mut DiskStatus {
        self.disks.get_mut(&DiskId(disk)).unwrap()
    }

    fn set_host(&mut self, server: u32, host: &str) {
        self.map
            .topology
            .servers
            .get_mut(&ServerId(server))
            .unwrap()
            .host = host.into();
    }

    fn set_draining(&mut self, disk: u32) {
        self.disk(disk).state = DiskState::Draining;
        self.map
            .topology
            .disks
            .get_mut(&DiskId(disk))
            .unwrap()
            .state = DiskState::Draining;
    }

    /// Makes the targets of the first `count` groups their complete members.
    fn move_groups(&mut self, count: usize) {
        let topology = &self.map.topology;
        let rows = self.map.rows.get_mut(&POOL).unwrap();
        for (pg, row) in (0..).map(PgId).zip(rows).take(count) {
            let target = target(topology, POOL, &topology.pools[&POOL], pg);
            for (member, disk) in row.members.iter_mut().zip(target) {
                member.as_mut().unwrap().disk = disk.unwrap();
            }
        }
    }

    fn outlook(&self) -> Outlook<'_> {
        Outlook {
            map: &self.map,
            disks: self.disks.clone(),
            bad: self.bad.clone(),
            memo: Memo::default(),
        }
    }

    fn drain(&self, disks: &[u32], group_size: u64) -> Result<(), Code> {
        let checked = self.outlook().check_drain(&set(disks), &|_, _| group_size);
        checked.map_err(|error| error.code)
    }

    fn status(&self, plans: &PlansRecord, unchanged_seconds: u64) -> DrainStatus {
        let outlook = self.outlook();
        let (disk, remaining) = outlook.remaining(plans).0.pop_first().unwrap();
        let unchanged = Duration::from_secs(unchanged_seconds);
        outlook
            .drain_status(plans, disk, remaining, unchanged)
            .unwrap()
    }

    /// Starts to drain disk 4 with this goal.
    fn start(&mut self, goal: Goal) -> PlansRecord {
        self.set_draining(4);
        let groups = self
            .outlook()
            .groups()
            .filter(|group| group.uses(&set(&[4])))
            .count() as u64;
        let load = Load {
            share: groups * share_of(16),
            bytes: groups * 10,
        };
        let since = Nanos(0);
        PlansRecord {
            drains: [(DiskId(4), Drain { since, load, goal })].into(),
            ..PlansRecord::default()
        }
    }
}

fn set(disks: &[u32]) -> BTreeSet<DiskId> {
    disks.iter().copied().map(DiskId).collect()
}

#[test]
fn a_drain_must_leave_a_host_for_each_replica() {
    assert_eq!(Cluster::new(3).drain(&[3], 1), Err(Code::Busy));
    let mut four = Cluster::new(4);
    assert_eq!(four.drain(&[4], 1), Ok(()));
    four.disk(1).serves = Liveness::Down;
    assert_eq!(four.drain(&[4], 1), Err(Code::Busy), "one is down");
    four.disk(1).serves = Liveness::Up;
    four.set_draining(1);
    assert_eq!(four.drain(&[4], 1), Err(Code::Busy), "one is draining");
}

#[test]
fn a_cluster_on_one_host_needs_only_enough_disks() {
    let mut one_host = Cluster::new(4);
    (1..=4).for_each(|server| one_host.set_host(server, "only"));
    assert_eq!(one_host.drain(&[4], 1), Ok(()));
    assert_eq!(one_host.drain(&[3, 4], 1), Err(Code::Busy));
}

#[test]
fn space_counts_only_where_the_replicas_may_go() {
    let mut four = Cluster::new(4);
    assert_eq!(four.drain(&[4], 10), Ok(()));
    assert_eq!(four.drain(&[4], 200), Err(Code::ClusterFull));
    // Each of three hosts needs every group, so the space of the others is of no use.
    four.disk(1).report.free = 105;
    assert_eq!(four.drain(&[4], 10), Err(Code::ClusterFull));
    // A rebuild may fill a disk further.
    four.disk(4).serves = Liveness::Down;
    assert_eq!(four.drain(&[4], 5), Ok(()));
}

#[test]
fn a_further_replica_needs_a_host_that_is_up_and_has_the_space() {
    let mut four = Cluster::new(4);
    let pool = four.map.topology.pools.get_mut(&POOL).unwrap();
    pool.redundancy = quarry_common::map::Redundancy::Replicated {
        replicas: 4,
        min_members: 2,
    };
    let check = |cluster: &Cluster, group_size: u64| {
        let checked = cluster.outlook().check_pool(POOL, &|_, _| group_size);
        checked.map_err(|error| error.code)
    };
    assert_eq!(check(&four, 10), Ok(()));
    assert_eq!(check(&four, 200), Err(Code::ClusterFull));
    four.disk(1).serves = Liveness::Down;
    assert_eq!(check(&four, 10), Err(Code::Busy));
}

#[test]
fn a_disk_that_is_down_with_the_last_replica_cannot_be_drained() {
    let mut many = Cluster::new(8);
    let members: Vec<u32> = many.map.rows[&POOL][0].chain().map(|disk| disk.0).collect();
    for disk in &members {
        assert_eq!(many.drain(&members[..1], 1), Ok(()));
        many.disk(*disk).serves = Liveness::Down;
    }
    assert_eq!(many.drain(&members[..1], 1), Err(Code::Busy));
}

#[test]
fn maintenance_counts_the_other_windows_and_keeps_reads_and_writes() {
    let check = |cluster: &Cluster, pausing: u32, excused: &[u32]| {
        cluster
            .outlook()
            .check_outage(&set(&[pausing]), &set(excused))
            .is_ok()
    };
    let three = Cluster::new(3);
    assert!(check(&three, 1, &[]));
    assert!(!check(&three, 1, &[2]), "writes need two members");
    let many = Cluster::new(8);
    let members: Vec<u32> = many.map.rows[&POOL][0].chain().map(|disk| disk.0).collect();
    assert!(check(&many, members[0], &members[1..2]));
    assert!(!check(&many, members[0], &members[1..]), "the last replica");
}

#[test]
fn the_impact_ranks_each_group_by_the_replicas_that_remain() {
    let six = Cluster::new(6);
    let rows = &six.map.rows[&POOL];
    let failing: BTreeSet<DiskId> = rows[0].chain().collect();
    let impact = six.outlook().impact(&failing, &|_, _| 10);
    let mut replicas = 0;
    for (row, rank) in rows.iter().zip(&impact.groups[0].1) {
        let lost = row.chain().filter(|disk| failing.contains(disk)).count();
        assert_eq!(
            *rank,
            [0, Impact::DEGRADED, Impact::DEGRADED, Impact::UNAVAILABLE][lost]
        );
        replicas += lost as u64;
    }
    assert_eq!(
        (impact.rebuild_bytes, impact.available_bytes),
        (10 * replicas, 3 * 450)
    );
    assert!(impact.writable && impact.obstacle.is_none());
    let impact = Cluster::new(3).outlook().impact(&set(&[1, 2]), &|_, _| 10);
    assert!(!impact.writable && impact.obstacle.is_some());
}

#[test]
fn a_drain_progresses_with_its_groups_and_ends_when_the_disk_is_empty() {
    let mut four = Cluster::new(4);
    let plans = four.start(Goal::Remove);
    let begun = four.status(&plans, 0);
    assert_eq!((begun.phase, begun.percent), (DrainPhase::Moving, 0));
    four.move_groups(8);
    let half = four.status(&plans, 0);
    assert!((20..80).contains(&half.percent), "{half:?}");
    assert_eq!(half.bytes_left, u64::from(half.groups_left) * 10);
    four.move_groups(16);
    let moved = four.status(&plans, 0);
    assert_eq!((moved.phase, moved.percent), (DrainPhase::Finishing, 100));
    assert_eq!(due_removal(&four.map.topology, &plans, &[moved]), None);
    four.disk(4).report.chunks = 0;
    let due = due_removal(&four.map.topology, &plans, &[four.status(&plans, 0)]);
    assert_eq!(due, Some(Device::Disk(DiskId(4))));
}

#[test]
fn a_dead_disk_stays_while_a_chunk_is_missing_unless_it_is_abandoned() {
    for (goal, lost, unchanged, phase) in [
        (Goal::Remove, 0, 0, DrainPhase::Finishing),
        (Goal::Remove, 0, 60, DrainPhase::Drained),
        (Goal::Remove, 1, 60, DrainPhase::Finishing),
        (Goal::Abandon, 1, 60, DrainPhase::Drained),
    ] {
        let mut four = Cluster::new(4);
        let plans = four.start(goal);
        four.move_groups(16);
        (four.disk(4).serves, four.disk(4).report.chunks) = (Liveness::Down, 0);
        four.disk(1).report.lost = lost;
        assert_eq!(
            four.status(&plans, unchanged).phase,
            phase,
            "{goal:?} {lost} {unchanged}"
        );
    }
}

#[test]
fn a_dead_disk_stays_until_every_other_has_finished_its_repairs() {
    let mut six = Cluster::new(6);
    let plans = six.start(Goal::Remove);
    six.move_groups(16);
    six.disk(4).serves = Liveness::Down;
    assert_eq!(six.status(&plans, 60).phase, DrainPhase::Drained);
    let waits = |cluster: &Cluster| cluster.status(&plans, 60).obstacle.is_some();
    six.bad.insert(DiskId(1), 1);
    assert!(waits(&six), "it may turn out to be lost");
    six.bad.remove(&DiskId(1));
    assert!(waits(&six), "it has not reported");
    six.disk(1).serves = Liveness::Down;
    assert!(waits(&six), "it cannot report");
}

#[test]
fn after_an_hour_a_removal_waits_only_for_the_disks_of_its_former_groups() {
    let mut many = Cluster::new(40);
    let [dead, peer, stranger] = pin_targets(&mut many.map);
    let drain = Drain {
        since: Nanos(0),
        load: Load::default(),
        goal: Goal::Remove,
    };
    let plans = PlansRecord {
        drains: [(dead, drain)].into(),
        ..PlansRecord::default()
    };
    many.set_draining(dead.0);
    many.move_groups(16);
    many.disk(dead.0).serves = Liveness::Down;
    for (disk, phase) in [
        (stranger, DrainPhase::Drained),
        (peer, DrainPhase::Finishing),
    ] {
        many.bad.insert(disk, 1);
        assert_eq!(many.status(&plans, 60).phase, DrainPhase::Finishing);
        assert_eq!(many.status(&plans, 3_600).phase, phase);
        many.disk(disk.0).serves = Liveness::Down;
        assert_eq!(many.status(&plans, 3_600).phase, phase);
    }
}
