//! Predicts whether the other hosts could rebuild the data of a lost one.
//!
//! The data to rebuild comes from the chunk records. A disk's used space is no measure of it, because its file system
//! may hold other data.

use super::layout::{Layout, Place};
use crate::ids::DiskId;
use crate::limits::kept_from_copies;
use crate::wire::meta::admin::DiskStatus;
use crate::wire::meta::usage::scale;
use std::collections::BTreeMap;

/// The predicted effect of one host's loss on a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostLoss {
    /// A disk or a shard has not reported yet.
    Unknown,
    /// The pool has a host that no other could replace. Its loss takes no space, and leaves the pool degraded.
    NoSpareHost,
    /// The data of any host can be rebuilt.
    Fits,
    /// The rebuild would stop for lack of space.
    DoesNotFit {
        /// The host whose loss is the worst.
        host: String,
        /// The bytes that the other hosts lack.
        lacking: u64,
    },
}

/// The data of a pool, without garbage.
pub(super) struct Load<'a> {
    pub(super) layout: Layout<'a>,
    /// The bytes of one replica or fragment of each chunk.
    pub(super) per_member: u64,
    /// The bytes of all replicas or fragments that are up.
    pub(super) stored: u64,
}

/// The outcome for each pool. Pools that share a disk divide its free space in proportion to their data on it.
pub(super) fn predict(pools: &[Load<'_>]) -> Vec<HostLoss> {
    let mut competing: BTreeMap<DiskId, u64> = BTreeMap::new();
    for pool in pools {
        let has_spare = pool.has_spare();
        if pool
            .layout
            .domains
            .iter()
            .any(|places| has_spare(places.len()))
        {
            let bytes_on = pool.bytes_on();
            for disk in pool.layout.disks() {
                let sum = competing.entry(disk.disk).or_default();
                *sum = sum.saturating_add(bytes_on(disk));
            }
        }
    }
    pools.iter().map(|pool| pool.outcome(&competing)).collect()
}

impl Load<'_> {
    /// Estimates the pool's bytes on a disk from the disk's share of the groups.
    fn bytes_on(&self) -> impl Fn(&DiskStatus) -> u64 {
        let groups: u64 = self.layout.disks().map(|disk| u64::from(disk.groups)).sum();
        move |disk: &DiskStatus| scale(self.stored, disk.groups.into(), groups)
    }

    /// Tests whether groups can be complete again after a domain with this many hosts has lost one.
    fn has_spare(&self) -> impl Fn(usize) -> bool {
        let layout = &self.layout;
        let positions = self.layout.positions();
        move |hosts: usize| {
            let lost = usize::from(hosts <= layout.per_domain);
            !layout.is_crowded && positions >= layout.redundancy.members() + lost
        }
    }

    fn outcome(&self, competing: &BTreeMap<DiskId, u64>) -> HostLoss {
        let layout = &self.layout;
        let bytes_on = self.bytes_on();
        let has_spare = self.has_spare();
        if !layout.is_known || layout.domains.is_empty() {
            return HostLoss::Unknown;
        }
        let on_disk = |disk: &DiskStatus| {
            let free = disk
                .report
                .free
                .saturating_sub(kept_from_copies(disk.report.total));
            let own = bytes_on(disk);
            own.saturating_add(match competing.get(&disk.disk) {
                Some(all) if own > 0 => scale(free, own, *all),
                _ => free,
            })
        };
        // The most that a host and a domain could hold of the pool.
        let on_host = |place: &Place<'_>| u128::from(place.sum(on_disk).min(self.per_member));
        let domain_max = u128::from(self.per_member) * layout.per_domain as u128;
        let domains = layout.domains.iter();
        let sums: Vec<u128> = domains
            .map(|places| places.iter().map(on_host).sum())
            .collect();
        let all: u128 = sums.iter().map(|sum| domain_max.min(*sum)).sum();
        let needed = u128::from(self.per_member) * layout.redundancy.members() as u128;

        let mut worst = (0u128, "");
        let mut otherwise = HostLoss::Fits;
        for (places, sum) in layout.domains.iter().zip(sums) {
            if !has_spare(places.len()) {
                otherwise = HostLoss::NoSpareHost;
                continue;
            }
            for place in places {
                let left = all - sum.min(domain_max) + (sum - on_host(place)).min(domain_max);
                worst = worst.max((needed.saturating_sub(left), place.host));
            }
        }
        match worst {
            (0, _) => otherwise,
            (lacking, host) => HostLoss::DoesNotFit {
                host: host.to_owned(),
                lacking: u64::try_from(lacking).unwrap_or(u64::MAX),
            },
        }
    }
}
