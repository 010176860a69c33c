//! Random walks of growth, drains, failures and leader changes, each in the middle of the moves that the last one caused.

use super::*;
use rand::seq::IndexedRandom;

impl Cluster {
    fn pick(&mut self, state: DiskState) -> Option<DiskId> {
        self.disks(state).choose(&mut self.random).copied()
    }

    /// Whether a disk may leave: three hosts remain that serve.
    fn can_spare(&self, leaving: DiskId) -> bool {
        let disks = self.disks(DiskState::In).into_iter();
        let staying = disks.filter(|disk| *disk != leaving && !self.down.contains(disk));
        let hosts: BTreeSet<_> = staying
            .map(|disk| &self.map.disk(disk).unwrap().1.host)
            .collect();
        hosts.len() >= REPLICAS
    }

    fn is_in_a_row(&self, disk: DiskId) -> bool {
        let mut rows = self.map.rows.values().flatten();
        rows.any(|row| row.sources().contains(&disk))
    }

    pub(super) fn random_event(&mut self, racks: u32) {
        let spare = self
            .pick(DiskState::In)
            .filter(|disk| self.can_spare(*disk));
        let draining = self.pick(DiskState::Draining);
        match (self.random.random_range(0..9), spare, draining) {
            (0 | 1, ..) => {
                let host = self.random.random_range(1..=8);
                let size = self.random.random_range(1..=8);
                self.register(host, host % racks, &[size]);
                self.map = self.world.map();
            }
            (2, Some(disk), _) => self.drain(disk),
            (3, _, Some(disk)) if self.is_in_a_row(disk) => {
                self.retire(Step::Undrain(Device::Disk(disk)));
            }
            (3, _, Some(disk)) => self.remove(disk),
            (4, Some(disk), _) if self.down.len() < 2 => {
                self.down.insert(disk);
            }
            (5, ..) => {
                if let Some(disk) = self.down.first().copied() {
                    self.set_state(disk, DiskState::Out);
                }
            }
            (6, ..) => self.bring_one_back(),
            (7, ..) => {
                let paused = self.random.random_ratio(1, 3);
                self.set_paused(paused);
            }
            _ => self.change_leader(),
        }
    }

    pub(super) fn bring_one_back(&mut self) {
        let back = self.down.pop_last();
        if let Some(disk) =
            back.filter(|disk| self.map.topology.disks[disk].state == DiskState::Out)
        {
            self.set_state(disk, DiskState::In);
        }
    }
}

fn walk(seed: u64) {
    println!("seed {seed}");
    let racks = 1 + (seed % 3) as u32;
    let hosts: Vec<(u32, &[u64])> = (1..=4).map(|host| (host % racks, &[4][..])).collect();
    let mut cluster = Cluster::new(seed, 64, &hosts);
    for _ in 0..30 {
        cluster.random_event(racks);
        cluster.control();
        cluster.work(0.6);
    }
    while !cluster.down.is_empty() {
        cluster.bring_one_back();
    }
    cluster.set_paused(false);
    cluster.settle();
    cluster.check_at_rest();
    for disk in cluster.disks(DiskState::Draining) {
        assert!(cluster.data.iter().all(|disks| !disks.contains(&disk)));
    }
    let (fullest, _) = cluster.spread();
    match cluster.survey().limit {
        None => assert!(fullest < 1.102, "{fullest}"),
        Some(limit) => {
            use quarry_common::wire::meta::balance::BalanceLimit::{Host, Rack};
            assert!(
                matches!(limit, Host(_) | Rack(_)),
                "{:#?}",
                cluster.survey()
            );
        }
    }
}

#[test]
fn random_changes_lose_nothing_and_end_as_even_as_the_failure_domains_allow() {
    (0..3).for_each(walk);
}

mod long {
    #[test]
    #[ignore = "slow: scripts/test.sh --long"]
    fn many_random_changes_lose_nothing() {
        (3..100).for_each(super::walk);
    }
}
