//! The simulated cluster with an erasure pool beside its replicated one.
//!
//! It tracks which disk has which fragment of each group. A member backfills by copying its fragment, or by rebuilding
//! it from k others, and only from disks that are up and in the row.

use super::*;
use crate::controller::count;
use crate::controller::counts::copies;
use crate::testing::root;
use quarry_common::erasure::Scheme;
use quarry_common::ids::PoolId;
use quarry_common::wire::meta::Op;
use quarry_common::wire::meta::pools::PoolSettings;
use quarry_metaserver_state::cluster::map_state::place::is_clean;
use quarry_metaserver_state::cluster::map_state::pools::Create;

const COLD: PoolId = PoolId(2);

struct Coded {
    cluster: Cluster,
    scheme: Scheme,
    /// The disks and indexes of the fragments of each group.
    fragments: Vec<BTreeSet<(DiskId, usize)>>,
    /// The fragments that were copied, and those that were rebuilt.
    copied: u32,
    rebuilt: u32,
}

impl Coded {
    /// A cluster with data in both pools. Each host has disks of these sizes.
    fn new(seed: u64, scheme: &str, (hosts, racks): (u32, u32), disks: &[u64]) -> Coded {
        let hosts: Vec<(u32, &[u64])> = (1..=hosts).map(|host| (host % racks, disks)).collect();
        let mut coded = Coded {
            cluster: Cluster::new(seed, 64, &hosts),
            scheme: scheme.parse().unwrap(),
            fragments: Vec::new(),
            copied: 0,
            rebuilt: 0,
        };
        coded.cluster.act(Action::CreatePool(Create {
            name: "cold".into(),
            scheme: coded.scheme,
            pg_count: 16,
        }));
        coded.control();
        let grant = Op::GrantRange {
            pool: COLD,
            count: 1,
        };
        coded.cluster.world.op(&root(), grant).unwrap();
        coded.cluster.map = coded.cluster.world.map();
        let rows = coded.rows().iter();
        coded.fragments = rows.map(|row| row.chain().zip(0..).collect()).collect();
        coded
    }

    fn pool(&self) -> &Pool {
        &self.cluster.map.topology.pools[&COLD]
    }

    fn rows(&self) -> &[Row] {
        &self.cluster.map.rows[&COLD]
    }

    fn members(&self) -> Vec<Vec<DiskId>> {
        self.rows()
            .iter()
            .map(|row| row.chain().collect())
            .collect()
    }

    fn is_up(&self, disk: DiskId) -> bool {
        !self.cluster.down.contains(&disk)
    }

    /// The indexes that disks of a group's row can serve.
    fn available(&self, pg: usize) -> BTreeSet<usize> {
        let sources = self.rows()[pg].sources();
        let fragments = self.fragments[pg].iter();
        let served = fragments.filter(|(disk, _)| sources.contains(disk) && self.is_up(*disk));
        served.map(|(_, index)| *index).collect()
    }

    /// One pass of the leader's placement loop.
    fn control(&mut self) {
        let cluster = &mut self.cluster;
        let paused = is_paused(&*cluster.world.kv).unwrap();
        if cluster.planned != Some(Conditions::of(&cluster.map, &cluster.space, paused)) {
            while let Some(action) = next_command(&cluster.map, COLD, &cluster.space, paused) {
                let is_split = matches!(action, Action::Split(_));
                cluster.act(action);
                if !is_split {
                    break;
                }
                self.fragments.extend_from_within(..);
            }
        }
        cluster.control();
        (0..self.fragments.len()).for_each(|pg| self.check(pg));
    }

    fn check(&self, pg: usize) {
        let row = &self.rows()[pg];
        let map = &self.cluster.map;
        let hosts = row.chain().map(|disk| &map.disk(disk).unwrap().1.host);
        let hosts = hosts.collect::<BTreeSet<_>>().len();
        assert_eq!(hosts, self.scheme.fragments(), "group {pg}: {row:?}");
        for (index, member) in row.members.iter().flatten().enumerate() {
            let has_it = self.fragments[pg].contains(&(member.disk, index));
            assert!(has_it || member.state == MemberState::Filling, "group {pg}");
        }
        let sources = row.sources();
        let kept = self.fragments[pg].iter();
        let kept = kept.filter(|(disk, _)| sources.contains(disk));
        let kept: BTreeSet<usize> = kept.map(|(_, index)| *index).collect();
        assert_eq!(kept.len(), self.scheme.fragments(), "group {pg}: {row:?}");
        let reported = copies(self.pool().redundancy, row, |disk| self.is_up(disk));
        let real = (self.available(pg).len() + 1).saturating_sub(self.scheme.data());
        assert!(reported <= real, "group {pg}: {reported} > {real}: {row:?}");
    }

    /// Finishes each backfill with `probability`, and deletes leftovers. Returns whether any backfill was running.
    fn work(&mut self, probability: f64) -> bool {
        let mut reports = Vec::new();
        let mut is_busy = false;
        for (at, row) in self.rows().to_vec().into_iter().enumerate() {
            let pg = PgId(at as u32);
            let available = self.available(at);
            for (index, disk) in row.chain().enumerate() {
                let can_copy = available.contains(&index);
                let can_fill =
                    self.is_up(disk) && (can_copy || available.len() >= self.scheme.data());
                if !can_fill || !may_backfill(&self.cluster.map, COLD, pg, disk) {
                    continue;
                }
                is_busy = true;
                if self.cluster.random.random_bool(probability) {
                    let is_new = self.fragments[at].insert((disk, index));
                    self.copied += u32::from(is_new && can_copy);
                    self.rebuilt += u32::from(is_new && !can_copy);
                    reports.push(Complete {
                        disk,
                        pool: COLD,
                        pg,
                        epoch: row.epoch,
                    });
                }
            }
            if is_clean(&self.cluster.map.topology, COLD, self.pool(), pg, &row) {
                let down = &self.cluster.down;
                self.fragments[at].retain(|(disk, index)| {
                    row.chain().nth(*index) == Some(*disk) || down.contains(disk)
                });
            }
        }
        if !reports.is_empty() {
            self.cluster.act(Action::Complete(reports));
        }
        self.cluster.work(probability) || is_busy
    }

    /// Runs until nothing moves, and calls `each_round` after every pass of the leader.
    fn settle(&mut self, each_round: impl Fn(&Coded)) {
        for _ in 0..1_000 {
            self.control();
            each_round(self);
            if !self.work(1.0) {
                return;
            }
        }
        panic!("the cluster never settles");
    }

    fn check_clean(&self) {
        let counts = count(&self.cluster.map, COLD, self.pool(), |disk| {
            self.is_up(disk)
        });
        let all = self.pool().pg_count;
        assert_eq!(counts.clean, all, "{counts:?}");
        assert_eq!(counts.copies[self.scheme.parity() + 1], all, "{counts:?}");
        assert!(self.rows().iter().all(|row| row.holders.is_empty()));
    }
}

#[test]
fn a_rebuild_starts_at_a_margin_of_one_and_returning_disks_take_their_own_positions() {
    let mut coded = Coded::new(1, "3+3", (8, 1), &[4]);
    let before = coded.members();
    let failing = [DiskId(1), DiskId(2)];
    coded.cluster.down.insert(failing[0]);
    coded.control();
    assert_eq!(coded.members(), before, "five fragments are left");
    coded.cluster.down.insert(failing[1]);
    coded.control();
    assert_ne!(coded.members(), before);
    for (before, now) in before.iter().zip(coded.members()) {
        if failing.iter().all(|disk| before.contains(disk)) {
            assert!(failing.iter().all(|disk| !now.contains(disk)))
        } else {
            assert_eq!(now, *before)
        }
    }
    for disk in failing {
        coded.cluster.down.remove(&disk);
        coded.control();
    }
    coded.settle(|_| {});
    assert_eq!(coded.members(), before);
    assert_eq!((coded.copied, coded.rebuilt), (0, 0));
    coded.check_clean();
}

#[test]
fn a_disk_takes_its_position_back_even_if_nothing_can_be_rebuilt() {
    let mut coded = Coded::new(5, "2+2", (6, 1), &[4]);
    let members = coded.members().remove(0);
    coded.cluster.down.extend(&members[..2]);
    coded.control();
    let substitute = coded.members()[0][0];
    assert_ne!(substitute, members[0]);
    coded.cluster.down = [members[1], members[2], substitute].into();
    coded.control();
    assert_eq!(coded.members()[0][0], members[0]);
}

#[test]
fn a_disk_that_is_out_is_rebuilt_in_its_position() {
    let mut coded = Coded::new(2, "3+3", (8, 1), &[4]);
    let dead = DiskId(3);
    let groups = coded.members().concat();
    let groups = groups.iter().filter(|disk| **disk == dead).count();
    coded.cluster.down.insert(dead);
    coded.cluster.set_state(dead, DiskState::Out);
    coded.settle(|_| {});
    coded.check_clean();
    assert_eq!(coded.rebuilt as usize, groups);
}

#[test]
fn draining_a_disk_that_is_down_starts_the_rebuild_at_once() {
    let mut coded = Coded::new(6, "3+3", (8, 1), &[4]);
    let dead = DiskId(3);
    coded.cluster.down.insert(dead);
    coded.control();
    assert!(coded.members().concat().contains(&dead));
    coded.cluster.drain(dead);
    coded.control();
    assert!(!coded.members().concat().contains(&dead));
    coded.settle(|_| {});
    coded.check_clean();
}

#[test]
fn without_a_spare_host_members_stay_and_never_share_one() {
    let mut coded = Coded::new(3, "2+2", (4, 1), &[4, 4]);
    let before = coded.members();
    let host = [DiskId(1), DiskId(2)];
    coded.cluster.down.extend(host);
    for disk in host {
        coded.cluster.set_state(disk, DiskState::Out);
    }
    coded.settle(|_| {});
    assert_eq!(coded.members(), before);
    let counts = count(&coded.cluster.map, COLD, coded.pool(), |disk| {
        coded.is_up(disk)
    });
    let all = coded.pool().pg_count;
    assert_eq!((counts.degraded, counts.copies[2]), (all, all));
    assert_eq!((counts.clean, counts.unwritable), (0, 0));
    coded.cluster.down.clear();
    for disk in host {
        coded.cluster.set_state(disk, DiskState::In);
    }
    coded.settle(|_| {});
    coded.check_clean();
    assert_eq!(coded.rebuilt, 0);
}

#[test]
fn growth_and_drains_copy_one_fragment_of_a_group_at_a_time() {
    let keeps_its_margin = |coded: &Coded| {
        for row in coded.rows() {
            let members = row.members.iter().flatten();
            let filling = members.filter(|member| member.state == MemberState::Filling);
            assert!(filling.count() <= 1, "{row:?}");
            assert_eq!(copies(coded.pool().redundancy, row, |_| true), 3, "{row:?}");
        }
    };
    let mut coded = Coded::new(4, "2+2", (4, 1), &[4]);
    let pg_count = coded.pool().pg_count;
    coded.cluster.add_hosts(&[(0, &[4][..]); 4]);
    coded.settle(keeps_its_margin);
    coded.check_clean();
    assert!(coded.pool().pg_count > pg_count);
    let pools = survey(&coded.cluster.map, &coded.cluster.space);
    assert!(pools[1].fullest().unwrap().fill <= PoolBalance::FILL_MAX);
    let leaving = [DiskId(1), DiskId(2), DiskId(5)];
    for disk in leaving {
        coded.cluster.drain(disk);
    }
    coded.settle(keeps_its_margin);
    coded.check_clean();
    for disk in leaving {
        coded.cluster.remove(disk);
    }
    assert!(coded.copied > 0);
    assert_eq!(coded.rebuilt, 0);
}

#[test]
fn fragments_move_apart_until_the_loss_of_any_rack_leaves_them_readable() {
    for (racks, per_rack) in [(2, 2), (4, 1)] {
        let mut coded = Coded::new(7, "2+2", (8, racks), &[4]);
        assert!(coded.cluster.most_in_one(COLD, Domain::Rack) > per_rack);
        let settings = PoolSettings {
            domain: Some(Domain::Rack),
            ..PoolSettings::default()
        };
        coded.cluster.set(COLD, settings).unwrap();
        coded.settle(|_| {});
        coded.check_clean();
        assert_eq!(coded.cluster.most_in_one(COLD, Domain::Rack), per_rack);
        assert_eq!(coded.rebuilt, 0);

        for disk in (1..=8).filter(|host| host % racks == 0).map(DiskId) {
            coded.cluster.down.insert(disk);
            coded.cluster.set_state(disk, DiskState::Out);
        }
        coded.settle(|_| {});
        assert_eq!(coded.cluster.most_in_one(COLD, Domain::Rack), per_rack);
        assert!((0..coded.rows().len()).all(|pg| coded.available(pg).len() == 4 - per_rack));
    }
}

fn walk(seed: u64) {
    println!("seed {seed}");
    let racks = 1 + (seed % 3) as u32;
    let scheme = ["2+2", "3+3"][seed as usize % 2];
    let mut coded = Coded::new(seed, scheme, (6, racks), &[4]);
    for _ in 0..30 {
        coded.cluster.random_event(racks);
        coded.control();
        coded.work(0.6);
    }
    while !coded.cluster.down.is_empty() {
        coded.cluster.bring_one_back();
    }
    coded.cluster.set_paused(false);
    // The walk may have drained hosts that the scheme needs.
    for host in 20..24 {
        coded.cluster.register(host, host % racks, &[4]);
    }
    coded.cluster.map = coded.cluster.world.map();
    coded.settle(|_| {});
    coded.check_clean();
    for disk in coded.cluster.disks(DiskState::Draining) {
        coded.cluster.remove(disk);
    }
}

#[test]
fn random_changes_keep_every_fragment_in_its_position() {
    (0..2).for_each(walk);
}

mod long {
    #[test]
    #[ignore = "slow: scripts/test.sh --long"]
    fn many_random_changes_keep_every_fragment_in_its_position() {
        (2..60).for_each(super::walk);
    }
}
