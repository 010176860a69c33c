//! Changes of the replicas, the device class and the failure domain, and the loss of a host that has no spare.

use super::*;
use quarry_common::Code;
use quarry_common::ids::PoolId;
use quarry_common::wire::meta::pools::PoolSettings;
use quarry_metaserver_state::cluster::map_state::pool_changes::Change;

impl Cluster {
    pub(super) fn set(&mut self, pool: PoolId, settings: PoolSettings) -> Result<(), Code> {
        let changed = self.world.act(Action::Pools(Change::Set(pool, settings)));
        self.map = self.world.map();
        self.replicas_min = self.replicas_min.min(self.replicas());
        changed.map(drop).map_err(|error| error.code)
    }

    fn set_replicas(&mut self, replicas: u8) -> Result<(), Code> {
        self.set(
            POOL,
            PoolSettings {
                replicas: Some(replicas),
                ..PoolSettings::default()
            },
        )
    }

    /// The most members that any group has in one domain.
    pub(super) fn most_in_one(&self, pool: PoolId, domain: Domain) -> usize {
        let label = |disk: DiskId| domain.label(self.map.disk(disk).unwrap().1);
        let mut most = 0;
        for row in &self.map.rows[&pool] {
            for disk in row.chain() {
                most = most.max(
                    row.chain()
                        .filter(|other| label(*other) == label(disk))
                        .count(),
                );
            }
        }
        most
    }

    /// Takes disks down and then out. Returns the fraction of the data that was copied.
    fn lose(&mut self, disks: &[u32]) -> f64 {
        self.down.extend(disks.iter().copied().map(DiskId));
        let copied = self.settle();
        for disk in disks {
            self.set_state(DiskId(*disk), DiskState::Out);
        }
        copied + self.settle()
    }

    fn all_have(&self, members: usize) -> bool {
        self.rows().iter().all(|row| row.present() == members)
    }
}

fn two_disks_each(hosts: usize) -> Cluster {
    Cluster::new(1, 64, &vec![(0, &[4, 4][..]); hosts])
}

#[test]
fn replicas_go_down_and_up_with_little_extra_copying() {
    let mut cluster = two_disks_each(4);
    cluster.set_replicas(1).unwrap();
    assert!(cluster.balance("one replica") < 0.02);
    assert!(cluster.data.iter().all(|disks| disks.len() == 1));
    cluster.set_replicas(3).unwrap();
    assert_eq!(cluster.pool().redundancy.min_members(), 1, "writes go on");
    assert!(cluster.balance("three replicas") < 0.7);
    assert!(cluster.data.iter().all(|disks| disks.len() == 3));
    assert_eq!(cluster.pool().redundancy.min_members(), 2);
    cluster.check_at_rest();
    assert_eq!(cluster.set_replicas(5), Err(Code::Configuration));
}

#[test]
fn a_lost_host_is_rebuilt_only_on_a_new_one() {
    let mut cluster = two_disks_each(3);
    assert!(cluster.lose(&[5, 6]) == 0.0);
    cluster.replicas_min = 2;
    for disk in [5, 6].map(DiskId) {
        cluster.drain(disk);
        cluster.remove(disk);
    }
    assert!(cluster.settle() == 0.0 && cluster.all_have(2));
    cluster.replicas_min = 2;
    cluster.add_hosts(&[(0, &[4, 4])]);
    cluster.balance("a new host");
    assert!(cluster.all_have(3));
}

#[test]
fn the_last_host_accepts_writes_without_copying_its_old_data() {
    let mut cluster = two_disks_each(2);
    cluster.set_replicas(2).unwrap();
    cluster.settle();
    assert!(cluster.lose(&[3, 4]) < 0.02);
    assert!(cluster.all_have(2) && cluster.most_in_one(POOL, Domain::Host) == 2);
    cluster.bring_one_back();
    cluster.bring_one_back();
    cluster.settle();
    assert!(cluster.all_have(2) && cluster.most_in_one(POOL, Domain::Host) == 1);
}

#[test]
fn a_cluster_that_never_had_enough_hosts_keeps_crowding() {
    let mut cluster = two_disks_each(2);
    assert!(cluster.lose(&[4]) > 0.0 && cluster.all_have(3));
}

#[test]
fn data_substitutes_and_rebuilds_stay_in_the_class() {
    let mut cluster = two_disks_each(4);
    let class = Some("ssd".to_owned());
    let disks = [1, 3, 5, 7].map(|disk| (DiskId(disk), class.clone()));
    cluster.act(Action::Pools(Change::Classes(disks.into())));
    cluster
        .set(
            POOL,
            PoolSettings {
                class: Some(class),
                ..PoolSettings::default()
            },
        )
        .unwrap();
    cluster.settle();
    cluster.check_at_rest();
    assert!(cluster.survey().fullest().unwrap().fill <= PoolBalance::FILL_MAX);
    for (lost, members) in [(1, 3), (3, 2)] {
        cluster.down.insert(DiskId(lost));
        cluster.control();
        assert!(
            cluster
                .rows()
                .iter()
                .flat_map(Row::sources)
                .all(|disk| disk.0 % 2 == 1)
        );
        cluster.lose(&[lost]);
        assert!(cluster.all_have(members));
        assert!(cluster.data.iter().flatten().all(|disk| disk.0 % 2 == 1));
    }
}

#[test]
fn each_replica_gets_a_rack_or_zone_of_its_own() {
    let hosts: Vec<(u32, &[u64])> = (0..12).map(|host| (host % 6, &[4][..])).collect();
    let mut cluster = Cluster::new(1, 64, &hosts);
    for domain in [Domain::Rack, Domain::Zone] {
        assert!(cluster.most_in_one(POOL, domain) > 1);
        cluster
            .set(
                POOL,
                PoolSettings {
                    domain: Some(domain),
                    ..PoolSettings::default()
                },
            )
            .unwrap();
        cluster.balance("a wider failure domain");
        assert_eq!(cluster.most_in_one(POOL, domain), 1);
    }
    assert_eq!(cluster.set_replicas(4), Err(Code::Configuration));
    cluster.lose(&[1, 2, 7, 8]);
    assert!(cluster.all_have(2) && cluster.most_in_one(POOL, Domain::Zone) == 1);
}

fn walk(seed: u64) {
    println!("seed {seed}");
    let racks = 1 + (seed % 3) as u32;
    let hosts: Vec<(u32, &[u64])> = (1..=4).map(|host| (host % racks, &[4][..])).collect();
    let mut cluster = Cluster::new(seed, 64, &hosts);
    for _ in 0..30 {
        cluster.random_event(racks);
        if cluster.random.random_ratio(1, 3) {
            let replicas = cluster.random.random_range(1..=3);
            cluster.set_replicas(replicas).unwrap();
        }
        cluster.control();
        cluster.work(0.6);
    }
    while !cluster.down.is_empty() {
        cluster.bring_one_back();
    }
    cluster.set_paused(false);
    cluster.settle();
    cluster.control();
    cluster.check_at_rest();
    assert!(
        cluster
            .data
            .iter()
            .all(|disks| disks.len() == cluster.replicas())
    );
}

#[test]
fn replica_changes_amid_random_failures_lose_nothing() {
    (0..3).for_each(walk);
}

mod long {
    #[test]
    #[ignore = "slow: scripts/test.sh --long"]
    fn many_replica_changes_lose_nothing() {
        (3..40).for_each(super::walk);
    }
}
