//! One scenario for each guarantee of the balancer.

use super::*;
use quarry_common::wire::meta::balance::{BalanceLimit, Delay};

/// Hosts in one rack with one disk of 4 TiB each.
fn equal(seed: u64, pg_count: u32, hosts: usize) -> Cluster {
    Cluster::new(seed, pg_count, &vec![(0, &[4][..]); hosts])
}

impl Cluster {
    /// Adds one disk of the usual size, and checks how much moves.
    fn add_one_disk(&mut self, host: u32, rack: u32) {
        let disks = self.disks(DiskState::In).len();
        self.register(host, rack, &[4]);
        self.map = self.world.map();
        let moved = self.balance("one more disk") * (disks + 1) as f64;
        assert!(
            (0.5..=1.2).contains(&moved),
            "{moved} times the share of a disk"
        );
    }

    fn groups_on(&self, disk: u32) -> usize {
        let data = self.data.iter();
        data.filter(|disks| disks.contains(&DiskId(disk))).count()
    }
}

#[test]
fn each_new_disk_takes_its_share_and_little_else_moves() {
    let mut cluster = equal(1, 64, 3);
    for host in 4..=17 {
        let plans = cluster.plans;
        cluster.add_one_disk(host, 0);
        assert_eq!(cluster.plans, plans + 1, "the topology is sent once");
    }
    assert_eq!(cluster.pool().pg_count, 512);
    cluster.check_at_rest();
}

#[test]
fn disks_of_different_sizes_fill_evenly() {
    let hosts: [(u32, &[u64]); 6] = [
        (0, &[1, 16]),
        (1, &[4, 4, 8]),
        (2, &[20]),
        (0, &[2, 2, 12]),
        (1, &[10]),
        (2, &[1, 6]),
    ];
    let mut cluster = Cluster::new(1, 256, &hosts);
    assert!(cluster.balance("a new cluster") == 0.0);
    cluster.add_hosts(&[(1, &[18, 1])]);
    cluster.balance("one more host");
    cluster.drain(DiskId(2));
    cluster.balance("the largest disk of a host drained");
    assert_eq!(cluster.groups_on(2), 0);
    cluster.remove(DiskId(2));
    assert!(cluster.settle() == 0.0);
    cluster.check_at_rest();
}

#[test]
fn a_split_moves_nothing() {
    let mut cluster = equal(1, 256, 8);
    let split = quarry_metaserver_state::cluster::map_state::split::Split {
        pool: POOL,
        from: 256,
    };
    cluster.act(Action::Split(split));
    cluster.data.extend_from_within(..);
    assert!(cluster.balance("a split") == 0.0);
    cluster.check_at_rest();
}

#[test]
fn the_status_names_the_host_or_rack_that_prevents_even_filling() {
    let mut cluster = Cluster::new(1, 128, &[(0, &[4]), (0, &[4]), (0, &[4, 4, 4])]);
    assert_eq!(
        cluster.survey().limit,
        Some(BalanceLimit::Host("host-3".into()))
    );
    assert!((3..=5).all(|disk| (42..=43).contains(&cluster.groups_on(disk))));
    cluster.check_at_rest();

    let mut cluster = equal(1, 128, 5);
    cluster.add_hosts(&[(1, &[4])]);
    cluster.settle();
    assert_eq!(cluster.groups_on(6), 128, "every group spans both racks");
    assert_eq!(
        cluster.survey().limit,
        Some(BalanceLimit::Rack("rack-0".into()))
    );
    cluster.check_at_rest();
    cluster.add_hosts(&[(1, &[4]), (1, &[4])]);
    cluster.balance("a second rack");
    assert_eq!(cluster.survey().limit, None);
}

#[test]
fn data_leaves_a_disk_that_is_about_to_refuse_writes_and_returns_when_it_has_space() {
    let mut cluster = equal(1, 128, 6);
    cluster.report_free(DiskId(1), 9);
    assert!(cluster.settle() == 0.0);
    for percent in [7, 11] {
        cluster.report_free(DiskId(1), percent);
        cluster.settle();
        assert_eq!(cluster.groups_on(1), 0);
    }
    cluster.report_free(DiskId(1), 50);
    cluster.balance("space was freed");
}

#[test]
fn a_full_disk_keeps_the_groups_that_no_other_host_can_take() {
    let mut cluster = equal(1, 64, 3);
    cluster.report_free(DiskId(1), 1);
    assert!(cluster.settle() == 0.0);
}

#[test]
fn nothing_moves_onto_a_nearly_full_disk() {
    let mut cluster = equal(1, 128, 4);
    cluster.add_hosts(&[(0, &[4])]);
    for percent in [9, 11] {
        cluster.report_free(DiskId(5), percent);
        assert!(cluster.settle() == 0.0);
        assert_eq!(
            cluster.survey().limit,
            Some(BalanceLimit::DiskFull(DiskId(5)))
        );
    }
    // A drain has no other host to go to, and waits.
    cluster.drain(DiskId(1));
    cluster.drain(DiskId(2));
    cluster.settle();
    assert_eq!(cluster.groups_on(5), 0);
    assert_eq!(cluster.planner.delay(), Some(Delay::DiskFull(DiskId(5))));
    cluster.report_free(DiskId(5), 50);
    cluster.balance("space was freed");
    assert_eq!(cluster.groups_on(5), 128);
}

#[test]
fn a_down_disk_delays_only_the_moves_of_its_own_groups() {
    let mut cluster = equal(1, 256, 8);
    cluster.down.insert(DiskId(1));
    cluster.control();
    cluster.add_hosts(&[(0, &[4]), (0, &[4])]);
    cluster.settle();
    assert!(cluster.groups_on(9) + cluster.groups_on(10) > 64);
    for row in cluster.rows() {
        let complete = row
            .holders
            .iter()
            .filter(|holder| holder.covers[0].first.0 == 0);
        assert!(
            complete
                .map(|holder| holder.disk)
                .all(|disk| disk == DiskId(1))
        );
    }
    assert_eq!(cluster.planner.delay(), Some(Delay::DiskDown(DiskId(1))));
    cluster.set_state(DiskId(1), DiskState::Out);
    cluster.balance("a disk failed during growth");
    cluster.check_at_rest();
}

#[test]
fn moves_wait_for_a_rebuild_on_their_disks() {
    let mut cluster = equal(1, 256, 8);
    cluster.down.insert(DiskId(1));
    cluster.set_state(DiskId(1), DiskState::Out);
    cluster.control();
    cluster.add_hosts(&[(0, &[4]), (0, &[4])]);
    cluster.control();
    assert_eq!(cluster.planner.delay(), Some(Delay::Rebuild));
}

#[test]
fn a_disk_that_returns_gets_back_the_groups_whose_data_it_has() {
    let mut cluster = equal(1, 256, 8);
    cluster.down.insert(DiskId(1));
    cluster.set_state(DiskId(1), DiskState::Out);
    let rebuilt = cluster.balance("a disk failed");
    assert!(rebuilt < 1.2 / 8.0, "{rebuilt}");
    cluster.down.clear();
    cluster.set_state(DiskId(1), DiskState::In);
    let moved = cluster.balance("it returned");
    assert!(moved < rebuilt / 4.0, "{moved}");
}

#[test]
fn a_pause_cancels_waiting_moves_but_not_a_drain() {
    let mut cluster = equal(1, 1024, 4);
    cluster.add_hosts(&[(0, &[4])]);
    cluster.control();
    let started = cluster.survey().moving as usize;
    assert!(started > 0 && cluster.survey().waiting > 0);
    cluster.set_paused(true);
    cluster.settle();
    assert_eq!(cluster.groups_on(5), started);
    cluster.check_at_rest();
    cluster.drain(DiskId(1));
    cluster.settle();
    assert_eq!(cluster.groups_on(1), 0);
    cluster.set_paused(false);
    cluster.balance("resumed");
}

#[test]
fn a_new_leader_continues_the_same_moves() {
    let mut cluster = equal(1, 1024, 6);
    cluster.add_hosts(&[(0, &[4])]);
    for _ in 0..10 {
        cluster.control();
        cluster.work(0.5);
        cluster.change_leader();
    }
    assert!(cluster.survey().waiting > 0);
    cluster.balance("ten leaders");
    assert!(cluster.copied <= 1.02 / 7.0, "{}", cluster.copied);
}

mod long {
    use super::*;

    /// Adds hosts with ten disks each, in four racks.
    fn grow(cluster: &mut Cluster, hosts: u32, sizes: [u64; 10]) {
        let racks = (cluster.next_server..)
            .take(hosts as usize)
            .map(|host| host % 4);
        let hosts: Vec<(u32, &[u64])> = racks.map(|rack| (rack, &sizes[..])).collect();
        cluster.add_hosts(&hosts);
    }

    #[test]
    #[ignore = "slow: scripts/test.sh --long"]
    fn three_disks_grow_to_a_thousand_and_stay_even() {
        let mut cluster = Cluster::new(1, 64, &[(1, &[4]), (2, &[4]), (3, &[4])]);
        grow(&mut cluster, 10, [4; 10]);
        cluster.balance("growth");
        cluster.add_one_disk(4, 0);
        grow(&mut cluster, 40, [4; 10]);
        cluster.balance("growth");
        assert!(cluster.spread().1 > 0.9);
        grow(&mut cluster, 50, [2, 2, 2, 2, 4, 4, 4, 4, 8, 8]);
        cluster.balance("growth by disks of 2, 4 and 8 TiB");
        assert_eq!(cluster.pool().pg_count, 32_768);
        cluster.add_one_disk(4, 0);

        let drained: Vec<DiskId> = (4..14).map(DiskId).collect();
        drained.iter().for_each(|disk| cluster.drain(*disk));
        let moved = cluster.balance("ten disks drained");
        assert!(moved < 1.2 * 10.0 / 1_005.0, "{moved}");
        drained.iter().for_each(|disk| cluster.remove(*disk));

        let peers = cluster
            .data
            .iter()
            .filter(|disks| disks.contains(&DiskId(1)));
        let peers: BTreeSet<_> = peers.flatten().collect();
        println!(
            "one of the first disks shares groups with {} others",
            peers.len() - 1
        );
        assert!(peers.len() > 50);
        cluster.down.insert(DiskId(1));
        cluster.control();
        cluster.set_state(DiskId(1), DiskState::Out);
        cluster.balance("a disk failed");
        cluster.check_at_rest();
    }
}
