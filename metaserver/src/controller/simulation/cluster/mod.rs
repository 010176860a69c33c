//! A seeded simulation of a whole cluster, with the real state machine, balancer and planner.
//!
//! It tracks which disks have the data of each group, independently of the map. Disks backfill and delete by the same
//! rules as dataservers. Every command is checked against the host and rack rules, and every round against the data.

mod erasure;
mod pools;
mod scenarios;
mod walks;

use crate::controller::balance::{Conditions, Space, next_command, survey};
use crate::controller::pools::due_command;
use crate::controller::{DiskLiveness, Placement, Planner};
use crate::testing::data::{POOL, new_disk};
use crate::testing::{World, beginning};
use quarry_common::codec;
use quarry_common::ids::{DiskId, PgId, ServerId};
use quarry_common::map::backfill::may_backfill;
use quarry_common::map::placement::target;
use quarry_common::map::rules::{Domain, Rules};
use quarry_common::map::{ClusterMap, DiskState, MemberState, Pool, Row};
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::balance::PoolBalance;
use quarry_common::wire::meta::retirement::Device;
use quarry_common::wire::meta::{Complete, DiskReport, Registration};
use quarry_metaserver_state::cluster::map_state::balance::{self, is_paused};
use quarry_metaserver_state::cluster::map_state::bootstrap::Bootstrap;
use quarry_metaserver_state::cluster::map_state::retirement::{self, Goal, Step};
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::machine::command::Action;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;

const REPLICAS: usize = 3;

struct Cluster {
    world: World,
    /// The map in the state.
    map: ClusterMap,
    random: SmallRng,
    planner: Planner,
    planned: Option<Conditions>,
    space: Space,
    down: BTreeSet<DiskId>,
    next_server: u32,
    /// The disks that have the data of each group.
    data: Vec<BTreeSet<DiskId>>,
    /// The fewest replicas that the pool has had since it last settled. No group may have fewer.
    replicas_min: usize,
    /// The data that was copied, as a fraction of all replicas.
    copied: f64,
    /// How often the balancer changed targets.
    plans: u32,
}

impl Cluster {
    /// A cluster with data in `pg_count` groups. Each host is given as its rack and the TiB of its disks.
    fn new(seed: u64, pg_count: u32, hosts: &[(u32, &[u64])]) -> Cluster {
        let mut world = World::over(Box::new(quarry_metaserver_store::Memory::new()), None);
        for action in beginning() {
            let action = match action {
                Action::Bootstrap(begin) => {
                    let pool = (
                        POOL,
                        Pool {
                            pg_count,
                            ..begin.pool.1.clone()
                        },
                    );
                    Action::BootstrapAt(Bootstrap { pool, ..begin }, FeatureLevel::V3)
                }
                other => other,
            };
            if let Reply::Session(session) = world.act(action).unwrap() {
                world.session = session;
            }
        }
        let mut cluster = Cluster {
            map: world.map(),
            world,
            random: SmallRng::seed_from_u64(seed),
            planner: Planner::default(),
            planned: None,
            space: Space::default(),
            down: BTreeSet::new(),
            next_server: 1,
            data: Vec::new(),
            replicas_min: REPLICAS,
            copied: 0.0,
            plans: 0,
        };
        cluster.add_hosts(hosts);
        cluster.control();
        cluster.world.grant(1);
        cluster.map = cluster.world.map();
        cluster.data = cluster
            .rows()
            .iter()
            .map(|row| row.chain().collect())
            .collect();
        cluster
    }

    fn pool(&self) -> &Pool {
        &self.map.topology.pools[&POOL]
    }

    fn replicas(&self) -> usize {
        self.pool().redundancy.members()
    }

    fn rows(&self) -> &[Row] {
        &self.map.rows[&POOL]
    }

    fn disks(&self, state: DiskState) -> Vec<DiskId> {
        let disks = self.map.topology.disks.iter();
        disks
            .filter(|(_, disk)| disk.state == state)
            .map(|(id, _)| *id)
            .collect()
    }

    fn act(&mut self, action: Action) {
        self.world.act(action).unwrap();
        self.map = self.world.map();
    }

    /// Registers a dataserver on a host that may exist already.
    fn register(&mut self, host: u32, rack: u32, sizes: &[u64]) {
        let disk = |(number, tib): (usize, &u64)| DiskReport {
            total: tib << 40,
            ..new_disk(&format!("/srv/quarry/disk-{number}"))
        };
        let server = ServerId(self.next_server);
        self.next_server += 1;
        let registration = Registration {
            address: format!("127.0.0.1:{server}"),
            host: format!("host-{host}"),
            rack: format!("rack-{rack}"),
            zone: format!("zone-{}", rack / 2),
            disks: sizes.iter().enumerate().map(disk).collect(),
        };
        let secret = [7; 32];
        self.world
            .act(Action::Register {
                server,
                registration,
                secret,
            })
            .unwrap();
    }

    fn add_hosts(&mut self, hosts: &[(u32, &[u64])]) {
        for (rack, sizes) in hosts {
            self.register(self.next_server, *rack, sizes);
        }
        self.map = self.world.map();
    }

    fn retire(&mut self, step: Step) {
        let seen = retirement::plans(&*self.world.kv).unwrap().changes;
        self.act(Action::Retire(retirement::Change { seen, step }));
    }

    fn drain(&mut self, disk: DiskId) {
        self.retire(Step::Drain {
            device: Device::Disk(disk),
            goal: Goal::Remove,
            loads: [(disk, Default::default())].into(),
            out: Vec::new(),
        });
    }

    fn remove(&mut self, disk: DiskId) {
        let device = Device::Disk(disk);
        let clock = Nanos(0);
        self.retire(Step::Remove { device, clock });
        self.down.remove(&disk);
        for disks in &mut self.data {
            disks.remove(&disk);
        }
    }

    fn set_state(&mut self, disk: DiskId, state: DiskState) {
        self.act(Action::SetDisks(vec![(disk, state)]));
    }

    fn set_paused(&mut self, paused: bool) {
        self.act(Action::Balance(balance::Change::SetPaused(paused)));
    }

    /// Has a disk report that this percentage of it is free.
    fn report_free(&mut self, disk: DiskId, percent: u64) {
        let report = DiskReport {
            total: 100 << 30,
            free: percent << 30,
            ..new_disk("/disk")
        };
        self.space = self.space.after(&self.map, &[(disk, &report)]);
    }

    /// Lets another metaserver take over, with nothing in memory.
    fn change_leader(&mut self) {
        self.world.restart();
        (self.planner, self.planned) = (Planner::default(), None);
    }

    /// One pass of the leader's placement loop.
    fn control(&mut self) {
        while let Some(action) = due_command(&self.map) {
            self.act(action);
        }
        let paused = is_paused(&*self.world.kv).unwrap();
        if self.planned != Some(Conditions::of(&self.map, &self.space, paused)) {
            while let Some(action) = next_command(&self.map, POOL, &self.space, paused) {
                let is_split = matches!(action, Action::Split(_));
                self.act(action);
                if !is_split {
                    self.plans += 1;
                    break;
                }
                self.data.extend_from_within(..);
            }
            self.planned = Some(Conditions::of(&self.map, &self.space, paused));
            for pg in (0..self.pool().pg_count).map(PgId) {
                self.check_rules(pg, &target(&self.map.topology, POOL, self.pool(), pg));
            }
        }
        self.planner.set_limits(&self.space, false);
        for _ in 0..100 {
            let liveness = |disk| {
                if self.down.contains(&disk) { DiskLiveness::Down } else { DiskLiveness::Up }
            };
            let Some(Placement { epoch, pool, rows }) = self.planner.plan(&self.map, &liveness)
            else {
                return;
            };
            self.act(Action::Place { epoch, pool, rows });
        }
        panic!("the planner never finishes");
    }

    /// Checks that members use as many hosts as there are, and a second rack if there is one.
    fn check_rules(&self, pg: PgId, members: &[Option<DiskId>]) {
        let domains = |disks: &[DiskId]| {
            let servers = || disks.iter().map(|disk| self.map.disk(*disk).unwrap().1);
            let hosts: BTreeSet<_> = servers().map(|server| &server.host).collect();
            let racks: BTreeSet<_> = servers().map(|server| &server.rack).collect();
            (
                hosts.len().min(self.replicas()),
                racks.len().min(2).min(self.replicas()),
            )
        };
        let members: Vec<DiskId> = members.iter().flatten().copied().collect();
        let has = domains(&members);
        let rules = Rules::of(self.pool());
        assert!(
            members.iter().all(|disk| rules.allows(*disk)),
            "group {pg}: {members:?}"
        );
        if has != (self.replicas(), 2) && rules.domain == Domain::Host {
            let mut disks = self.disks(DiskState::In);
            disks.retain(|disk| rules.allows(*disk));
            let possible = domains(&disks);
            assert!(
                has.0 >= possible.0 && has.1 >= possible.1,
                "group {pg}: {members:?}"
            );
        }
    }

    /// Finishes each backfill with `probability`, and deletes surplus replicas. Returns whether any backfill was running.
    fn work(&mut self, probability: f64) -> bool {
        let mut reports = Vec::new();
        let mut is_busy = false;
        let rows = &self.map.rows[&POOL];
        for ((pg, row), data) in (0..).map(PgId).zip(rows).zip(&mut self.data) {
            for member in row.members.iter().flatten() {
                let disk = member.disk;
                if member.state == MemberState::Complete {
                    assert!(data.contains(&disk), "group {pg}: disk {disk} lacks data");
                    continue;
                }
                let has_it = |source: &DiskId| data.contains(source) && !self.down.contains(source);
                let can_copy = !self.down.contains(&disk) && row.sources().iter().any(has_it);
                if can_copy && may_backfill(&self.map, POOL, pg, disk) {
                    is_busy = true;
                    if self.random.random_bool(probability) {
                        self.copied +=
                            f64::from(data.insert(disk)) / (rows.len() * REPLICAS) as f64;
                        reports.push(Complete {
                            disk,
                            pool: POOL,
                            pg,
                            epoch: row.epoch,
                        });
                    }
                }
            }
            let mut members = row.members.iter().flatten();
            let is_whole = members.all(|member| member.state == MemberState::Complete);
            if is_whole && row.holders.is_empty() && data.len() > row.present() {
                let topology = &self.map.topology;
                let target = target(topology, POOL, &topology.pools[&POOL], pg);
                data.retain(|disk| {
                    row.chain().any(|member| member == *disk)
                        || target.contains(&Some(*disk))
                        || self.down.contains(disk)
                });
            }
            assert!(
                data.len() >= self.replicas_min,
                "group {pg} has only {data:?}"
            );
        }
        if !reports.is_empty() {
            self.act(Action::Complete(reports));
        }
        is_busy
    }

    /// Runs until nothing moves. Returns the fraction of the data that was copied meanwhile.
    fn settle(&mut self) -> f64 {
        let before = self.copied;
        for _ in 0..1_000 {
            self.control();
            if !self.work(1.0) {
                self.replicas_min = self.replicas();
                return self.copied - before;
            }
        }
        panic!("the cluster never settles");
    }

    fn survey(&self) -> PoolBalance {
        survey(&self.map, &self.space).remove(0)
    }

    /// The data per capacity of the fullest and the emptiest disk that is in, relative to the mean.
    fn spread(&self) -> (f64, f64) {
        let mut groups = vec![0_u32; self.map.topology.disks.keys().last().unwrap().0 as usize + 1];
        for disk in self.data.iter().flatten() {
            groups[disk.0 as usize] += 1;
        }
        let disks = self.disks(DiskState::In);
        let weight = |disk: &DiskId| f64::from(self.map.topology.disks[disk].weight);
        let mean =
            (self.data.len() * self.replicas()) as f64 / disks.iter().map(weight).sum::<f64>();
        let fills = disks
            .iter()
            .map(|disk| f64::from(groups[disk.0 as usize]) / weight(disk) / mean);
        fills.fold((0.0, f64::MAX), |(most, least): (f64, f64), fill| {
            (most.max(fill), least.min(fill))
        })
    }

    /// Checks that every group is clean, and that a new leader would change nothing.
    fn check_at_rest(&mut self) {
        let survey = self.survey();
        assert_eq!((survey.moving, survey.waiting), (0, 0));
        for (pg, row) in (0..).map(PgId).zip(self.rows()) {
            assert_eq!(row.holders, [], "group {pg}");
            self.check_rules(pg, &row.chain().map(Some).collect::<Vec<_>>());
        }
        let epoch = self.map.epoch;
        self.change_leader();
        self.control();
        assert_eq!(self.map.epoch, epoch, "a settled cluster changed");
    }

    /// Settles, checks that the disks are even, and prints the figures. Returns the fraction of the data that moved.
    fn balance(&mut self, what: &str) -> f64 {
        let moved = self.settle();
        let (fullest, emptiest) = self.spread();
        println!(
            "{what}: {} disks, {} groups, fullest {fullest:.3} and emptiest {emptiest:.3} of the mean, \
             {:.3} % of the data moved, topology of {} bytes",
            self.disks(DiskState::In).len(),
            self.pool().pg_count,
            100.0 * moved,
            codec::encode(&self.map.topology).len(),
        );
        assert!(fullest <= 1.1, "{what}: {fullest}");
        moved
    }
}
