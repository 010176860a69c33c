//! Tests of capacity and of the loss of a host, on disks of 1,000 GB.

use super::*;
use crate::erasure::Scheme;
use crate::ids::{OpenNumber, ServerId, ShardId};
use crate::limits::kept_from_copies;
use crate::map::rules::Domain;
use crate::map::{DiskState, FailureDomain, Server};
use crate::wire::meta::admin::{DiskReport, ServerStatus};

const GB: u64 = 1_000_000_000;
const THREE: Redundancy = Redundancy::Replicated {
    replicas: 3,
    min_members: 2,
};

fn coded() -> Redundancy {
    Redundancy::Erasure(Scheme::new(2, 2).unwrap())
}

struct Cluster {
    status: Status,
    topology: Topology,
    usage: Usage,
}

impl Cluster {
    /// Hosts with one disk that has so many GB free. Host `n` is in rack `n % 3`.
    fn new(free: &[u64]) -> Cluster {
        let (mut topology, mut servers) = (Topology::default(), Vec::new());
        for (n, free) in (0u32..).zip(free) {
            let report = DiskReport {
                disk: Some(DiskId(n)),
                path: String::new(),
                replaces_lost: false,
                previous_open: OpenNumber(0),
                open_number: OpenNumber(1),
                total: 1_000 * GB,
                free: free * GB,
                chunks: 0,
                failed: None,
                trash: GB,
                lost: 0,
                copied: 0,
            };
            let disk = DiskStatus {
                disk: DiskId(n),
                serves: Liveness::Up,
                groups: 8,
                report,
                state: DiskState::In,
                returns_in_ms: None,
                out_in_ms: None,
                copies_per_second: 0,
            };
            servers.push(ServerStatus {
                server: ServerId(n),
                address: String::new(),
                host: format!("h{n}"),
                serves: Liveness::Up,
                heard_ms_ago: None,
                disks: vec![disk],
            });
            let server = Server {
                address: String::new(),
                host: format!("h{n}"),
                rack: format!("r{}", n % 3),
                zone: String::new(),
            };
            topology.servers.insert(ServerId(n), server);
        }
        let status = Status {
            cluster: topology.cluster,
            epoch: topology.changed_at,
            leader: ServerId(1),
            leads_for_ms: 0,
            none_goes_out: false,
            metaservers: Vec::new(),
            servers,
            pools: Vec::new(),
            bytes: 0,
            files: 0,
            directories: 0,
            sessions: 0,
            orphans: 0,
            unreferenced_chunks: 0,
            doomed_chunks: 0,
        };
        Cluster {
            status,
            topology,
            usage: Usage::default(),
        }
    }

    /// Adds a pool with `live` GB per member.
    fn pool(mut self, redundancy: Redundancy, live: u64) -> Cluster {
        let id = PoolId(self.status.pools.len() as u16);
        let pool = Pool {
            name: id.to_string(),
            redundancy,
            failure_domain: FailureDomain::Host,
            pg_count: 8,
            chunk_len_max: 64 << 20,
            in_use: true,
            exceptions: BTreeMap::new(),
        };
        let mut groups = PgCounts::default();
        groups.copies[redundancy.copies()] = 8;
        self.status.pools.push((id, pool, groups));
        self.usage.pools.entry(id).or_default().live = live * GB;
        self
    }

    fn rules(mut self, change: fn(&mut Rules<'_>)) -> Cluster {
        let pool = self.status.pools[0].1.clone();
        let mut rules = Rules::of(&pool);
        change(&mut rules);
        self.status.pools[0].1 = rules.applied_to(&pool);
        self
    }

    fn capacity(&self) -> Capacity {
        Capacity::of(&self.status, &self.topology, &self.usage)
    }

    fn first(&self) -> PoolCapacity {
        self.capacity().pools.remove(0)
    }
}

#[test]
fn the_fullest_host_is_the_limit_when_all_are_needed() {
    for (free, redundancy, expected) in [
        (&[150, 150, 150][..], THREE, 100),
        (&[150, 60, 150], THREE, 10),
        (&[150, 0, 150], THREE, 0),
        (&[150, 0, 150, 150], THREE, 100),
        (&[150, 150, 150, 150], THREE, 133),
        (&[150, 150], THREE, 100),
        (&[], THREE, 0),
        (&[150, 150, 150, 60], coded(), 20),
        (&[150, 150, 150], coded(), 0),
    ] {
        let pool = Cluster::new(free).pool(redundancy, 0).first();
        assert_eq!(pool.available / GB, expected, "{free:?}");
    }
    let pool = Cluster::new(&[900, 60, 900]).pool(THREE, 0).first();
    assert!(pool.is_nearly_full());
    assert_eq!(pool.fullest_host.as_deref(), Some("h1"));
}

#[test]
fn classes_racks_and_crowding_limit_a_pool() {
    let cluster = || Cluster::new(&[950, 150, 950, 950, 150, 950]).pool(THREE, 0);
    let racks = cluster().rules(|rules| rules.domain = Domain::Rack);
    assert_eq!(racks.first().available, 200 * GB);
    let class = cluster().rules(|rules| rules.disks = Some(&[DiskId(0), DiskId(1), DiskId(2)]));
    assert_eq!(class.first().available, 100 * GB);

    let mut two_hosts = Cluster::new(&[350; 4]).pool(THREE, 0);
    two_hosts.status.servers[2].host = "h0".into();
    two_hosts.status.servers[3].host = "h1".into();
    assert_eq!(two_hosts.first().available, 400 * GB);
    let degraded = two_hosts.rules(|rules| rules.may_crowd = false);
    assert_eq!(degraded.first().available, 600 * GB);
}

#[test]
fn a_disk_that_is_down_leaves_all_sums() {
    let mut cluster = Cluster::new(&[600; 3]).pool(THREE, 300);
    cluster.status.servers[0].disks[0].serves = Liveness::Down;
    cluster.status.pools[0].2.copies.swap(2, 3);
    let capacity = cluster.capacity();
    assert_eq!(capacity.raw.used, 800 * GB);
    assert_eq!(
        capacity.kinds().map(|(_, bytes)| bytes / GB),
        [600, 0, 0, 0, 0, 200, 2]
    );
}

#[test]
fn the_loss_of_a_host_is_judged_by_the_pools_own_data() {
    let outcome = |free: &[u64], live| Cluster::new(free).pool(THREE, live).first().host_loss;
    let lacking = 3 * kept_from_copies(1_000 * GB);
    let host = "h3".to_owned();
    assert_eq!(
        outcome(&[250; 4], 1_000),
        HostLoss::DoesNotFit { host, lacking }
    );
    // The same disks, filled by another program.
    assert_eq!(outcome(&[250; 4], 1), HostLoss::Fits);
    assert_eq!(outcome(&[250; 3], 750), HostLoss::NoSpareHost);

    let mut partial = Cluster::new(&[250; 4]).pool(THREE, 1);
    partial.usage.merge(Usage::unknown(ShardId(1)));
    assert_eq!(partial.first().host_loss, HostLoss::Unknown);
}

#[test]
fn a_rebuild_stays_in_its_rack_and_competes_with_other_pools() {
    let free = kept_from_copies(1_000 * GB) / GB + 100;
    let cluster = || Cluster::new(&[free; 6]).pool(THREE, 600);
    assert_eq!(cluster().first().host_loss, HostLoss::Fits);
    for tight in [
        cluster().rules(|rules| rules.domain = Domain::Rack),
        cluster().pool(coded(), 450),
    ] {
        let outcome = tight.first().host_loss;
        assert!(
            matches!(outcome, HostLoss::DoesNotFit { .. }),
            "{outcome:?}"
        );
    }
}

#[test]
fn a_disk_without_a_report_does_not_count_as_full() {
    let mut cluster = Cluster::new(&[150, 150, 0]).pool(THREE, 0);
    let disk = &mut cluster.status.servers[2].disks[0];
    (disk.serves, disk.report.total) = (Liveness::Unknown, 0);
    assert_eq!(cluster.first().available / GB, 100);
    assert_eq!(cluster.first().host_loss, HostLoss::Unknown);
}
