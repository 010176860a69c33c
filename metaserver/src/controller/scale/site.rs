//! A cluster map in memory with a replicated and an erasure pool, and the controller that maintains it.

use crate::controller::balance::{Space, next_command};
use crate::controller::counts::tests::cluster;
use crate::controller::{DiskLiveness, MapSummary, Placement, Planner};
use quarry_common::ids::{DiskId, OpenNumber, PgId, PoolId, ServerId};
use quarry_common::map::backfill::may_backfill;
use quarry_common::map::placement::pg_count_for;
use quarry_common::map::{
    ClusterMap, Disk, DiskState, MemberState, Pool, Redundancy, Row, Server, Topology,
};
use quarry_metaserver_state::cluster::map_state::balance::Change;
use quarry_metaserver_state::cluster::map_state::place::{complete, forget_holders, place};
use quarry_metaserver_state::cluster::map_state::split::split_map;
use quarry_metaserver_state::machine::command::Action;
use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

pub(super) const MAIN: PoolId = PoolId(1);
const COLD: PoolId = PoolId(2);

pub(super) struct Site {
    pub map: ClusterMap,
    /// The liveness of each disk, by id.
    pub livenesses: Vec<DiskLiveness>,
    pub planner: Planner,
    pub summary: MapSummary,
    /// The CPU time of the planner, the balancer and the summary.
    pub cpu: [Duration; 3],
    disks_per_host: u32,
    racks: u32,
}

fn timed<T>(sum: &mut Duration, work: impl FnOnce() -> T) -> T {
    let now = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
    let begun = now();
    let result = work();
    *sum += now() - begun;
    result
}

impl Site {
    /// A cluster that is not placed yet. Its pools have as many groups as new pools get.
    pub fn new(hosts: u32, disks_per_host: u32, racks: u32, scheme: &str) -> Site {
        let mut map = cluster(0);
        map.rows.clear();
        let pools = &mut map.topology.pools;
        let cold = Pool {
            name: "cold".into(),
            redundancy: Redundancy::Erasure(scheme.parse().unwrap()),
            ..pools[&MAIN].clone()
        };
        pools.insert(COLD, cold);
        for pool in pools.values_mut() {
            pool.pg_count = pg_count_for((hosts * disks_per_host) as usize, pool.redundancy);
        }
        let mut site = Site {
            map,
            livenesses: Vec::new(),
            planner: Planner::default(),
            summary: MapSummary::default(),
            cpu: Default::default(),
            disks_per_host,
            racks,
        };
        site.add_hosts(hosts as usize);
        site
    }

    /// Gives each pool this many groups, with targets.
    pub fn with_groups(mut self, pg_count: u32) -> Site {
        for pool in self.map.topology.pools.values_mut() {
            pool.pg_count = pg_count;
        }
        self.balance(true);
        self
    }

    /// Places the groups, and marks the pools as holding data.
    pub fn started(mut self) -> Site {
        self.settle();
        self.change_topology(|topology| {
            topology
                .pools
                .values_mut()
                .for_each(|pool| pool.in_use = true)
        });
        self.settle();
        self
    }

    pub fn change_topology(&mut self, change: impl FnOnce(&mut Topology)) {
        change(&mut self.map.topology);
        self.map.epoch = self.map.epoch.next();
        self.map.topology.changed_at = self.map.epoch;
    }

    pub fn disks_of(&self, host: u32) -> Vec<DiskId> {
        let first = host * self.disks_per_host;
        (first..first + self.disks_per_host).map(DiskId).collect()
    }

    pub fn add_hosts(&mut self, count: usize) {
        for host in (self.map.topology.servers.len() as u32..).take(count) {
            let server = Server {
                address: format!("host-{host}.example.com:7420"),
                host: format!("host-{host}"),
                rack: format!("rack-{}", host % self.racks),
                zone: String::new(),
            };
            let disk = Disk {
                server: ServerId(host),
                path: "/srv/quarry/disk-10".into(),
                weight: 16 << 20,
                state: DiskState::In,
                open_number: OpenNumber(1),
            };
            let ids = self.disks_of(host);
            self.livenesses.extend(ids.iter().map(|_| DiskLiveness::Up));
            self.change_topology(|topology| {
                topology.servers.insert(ServerId(host), server);
                topology
                    .disks
                    .extend(ids.iter().map(|id| (*id, disk.clone())));
            });
        }
    }

    pub fn set(&mut self, disks: &[DiskId], liveness: DiskLiveness) {
        for disk in disks {
            self.livenesses[disk.0 as usize] = liveness;
        }
    }

    pub fn set_rack(&mut self, rack: u32, liveness: DiskLiveness) {
        for host in (rack..self.map.topology.servers.len() as u32).step_by(self.racks as usize) {
            self.set(&self.disks_of(host), liveness);
        }
    }

    pub fn balance(&mut self, paused: bool) {
        for id in [MAIN, COLD] {
            while let Some(action) = timed(&mut self.cpu[1], || {
                next_command(&self.map, id, &Space::default(), paused)
            }) {
                if let Action::Balance(Change::Targets { groups, .. }) = action {
                    let groups = groups.into_iter().map(|(pg, disks)| (pg.0, disks));
                    self.change_topology(|topology| {
                        topology
                            .pools
                            .get_mut(&id)
                            .unwrap()
                            .exceptions
                            .extend(groups)
                    });
                    break;
                }
                timed(&mut self.cpu[1], || split_map(&mut self.map, id)).unwrap();
            }
        }
    }

    pub fn plan(&mut self) -> Option<Placement> {
        timed(&mut self.cpu[0], || {
            self.planner
                .plan(&self.map, &|disk| self.livenesses[disk.0 as usize])
        })
    }

    pub fn apply(&mut self, Placement { pool: id, rows, .. }: Placement) {
        let epoch = self.map.epoch.next();
        let pool = &self.map.topology.pools[&id];
        let table = self.map.rows.entry(id).or_default();
        table.resize(pool.pg_count as usize, Row::default());
        for (pg, members) in rows {
            let row = &mut table[pg.0 as usize];
            if let Some(after) = place(row, &members, pool.in_use, epoch) {
                *row = after;
            }
            forget_holders(&self.map.topology, id, pool, pg, row, epoch);
        }
        self.map.epoch = epoch;
    }

    pub fn settle(&mut self) {
        for _ in 0..100 {
            let Some(placement) = self.plan() else { return };
            self.apply(placement);
        }
        panic!("the planner never finishes");
    }

    /// Completes at most `most` backfills in one epoch. Returns whether there were any.
    pub fn complete(&mut self, most: usize) -> bool {
        let map = &mut self.map;
        let mut due = Vec::new();
        for (id, rows) in &map.rows {
            for (pg, row) in (0..).map(PgId).zip(rows) {
                for member in row.members.iter().flatten() {
                    if member.state == MemberState::Filling
                        && due.len() < most
                        && may_backfill(map, *id, pg, member.disk)
                    {
                        due.push((*id, pg, member.disk));
                    }
                }
            }
        }
        map.epoch = map.epoch.next();
        for (id, pg, disk) in &due {
            let row = &mut map.rows.get_mut(id).unwrap()[pg.0 as usize];
            *row = complete(row, *disk, row.epoch, map.epoch).unwrap();
            forget_holders(
                &map.topology,
                *id,
                &map.topology.pools[id],
                *pg,
                row,
                map.epoch,
            );
        }
        !due.is_empty()
    }

    /// Updates the summary. Returns the work since the last call: the groups that the planner examined, those for which
    /// it searched the disks, and those that the summary counted.
    pub fn work(&mut self) -> [usize; 3] {
        let disks = self.map.topology.disks.keys().copied();
        let down = disks
            .filter(|disk| self.livenesses[disk.0 as usize] == DiskLiveness::Down)
            .collect();
        let counted = timed(&mut self.cpu[2], || self.summary.update(&self.map, down));
        let (planned, searches) = std::mem::take(&mut self.planner.work);
        [planned, searches, counted]
    }
}
