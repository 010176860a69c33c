//! Arranges the disks of a pool in failure domains, and computes how much data fits on them.

use super::usable;
use crate::map::rules::{Domain, Rules};
use crate::map::{DiskState, Redundancy, Topology};
use crate::wire::health::{available, disks, has_reported};
use crate::wire::meta::admin::{DiskStatus, Liveness, Status};
use crate::wire::meta::usage::scale;
use std::collections::BTreeMap;

/// Disks that hold at most one member of a group: those of a host, or a single one if replicas must share hosts.
pub(super) struct Place<'a> {
    pub(super) host: &'a str,
    disks: Vec<&'a DiskStatus>,
}

impl Place<'_> {
    pub(super) fn sum(&self, of: impl Fn(&DiskStatus) -> u64) -> u64 {
        let disks = self.disks.iter().copied();
        disks.map(of).fold(0, u64::saturating_add)
    }
}

/// The disks that accept a pool's data.
pub(super) struct Layout<'a> {
    pub(super) domains: Vec<Vec<Place<'a>>>,
    /// The most members of a group in one domain.
    pub(super) per_domain: usize,
    pub(super) redundancy: Redundancy,
    /// Whether the places are single disks.
    pub(super) is_crowded: bool,
    /// Whether the leader has heard from all these disks.
    pub(super) is_known: bool,
}

impl<'a> Layout<'a> {
    pub(super) fn new(
        status: &'a Status,
        topology: &Topology,
        redundancy: Redundancy,
        rules: &Rules<'_>,
    ) -> Layout<'a> {
        let accepting = || {
            disks(status).filter(|(_, disk)| {
                disk.serves != Liveness::Down
                    && disk.state == DiskState::In
                    && rules.allows(disk.disk)
            })
        };
        // A disk without a report would count as full, and so limit the others.
        let reported = || accepting().filter(|(_, disk)| has_reported(disk));
        let mut tree: BTreeMap<&str, BTreeMap<&'a str, Vec<&'a DiskStatus>>> = BTreeMap::new();
        for (server, disk) in reported() {
            let domain = match topology.servers.get(&server.server) {
                Some(known) if rules.domain != Domain::Host => rules.domain.label(known),
                _ => server.host.as_str(),
            };
            let hosts = tree.entry(domain).or_default();
            hosts.entry(&server.host).or_default().push(disk);
        }
        let place = |(host, disks)| Place { host, disks };
        let domains = tree.into_values();
        let mut layout = Layout {
            domains: domains
                .map(|hosts| hosts.into_iter().map(place).collect())
                .collect(),
            per_domain: rules.per_domain,
            redundancy,
            is_crowded: false,
            is_known: accepting().all(|(_, disk)| has_reported(disk)),
        };
        if rules.may_crowd && layout.positions() < redundancy.members() {
            let singles =
                reported().map(|(server, disk)| vec![place((server.host.as_str(), vec![disk]))]);
            layout.domains = singles.collect();
            layout.is_crowded = true;
        }
        layout
    }

    pub(super) fn disks(&self) -> impl Iterator<Item = &'a DiskStatus> {
        let places = self.domains.iter().flatten();
        places.flat_map(|place| place.disks.iter().copied())
    }

    /// The most members that a group could have.
    pub(super) fn positions(&self) -> usize {
        let domains = self.domains.iter();
        domains
            .map(|places| places.len().min(self.per_domain))
            .sum()
    }

    /// The file data that fits if each disk has this much `space`. A host that every group needs is the limit, however
    /// empty the others are.
    pub(super) fn storable(&self, space: fn(&DiskStatus) -> u64) -> u64 {
        let (members, data) = match self.redundancy.scheme() {
            Some(scheme) => (scheme.fragments(), scheme.data()),
            // Writes continue with fewer replicas, but never with fewer fragments.
            None => (self.redundancy.members().min(self.positions()).max(1), 1),
        };
        let sums = |places: &Vec<Place<'_>>| -> Vec<u64> {
            places.iter().map(|place| place.sum(space)).collect()
        };
        let domains: Vec<Vec<u64>> = self.domains.iter().map(sums).collect();
        let fits = |len: u64| {
            let taken = domains.iter().map(|places| {
                let taken: u128 = places.iter().map(|space| u128::from(len.min(*space))).sum();
                taken.min(u128::from(len) * self.per_domain as u128)
            });
            taken.sum::<u128>() >= u128::from(len) * members as u128
        };
        // A binary search for the most bytes per member.
        let mut len = 0u64;
        for bit in (0..u64::BITS).rev() {
            if fits(len | (1 << bit)) {
                len |= 1 << bit;
            }
        }
        len.saturating_mul(data as u64)
    }

    /// The host with the smallest share of its space left.
    pub(super) fn fullest_host(&self) -> Option<&'a str> {
        let places = self.domains.iter().flatten();
        let reported = places.filter(|place| place.sum(usable) > 0);
        let fullest =
            reported.min_by_key(|place| scale(place.sum(available), 1_000, place.sum(usable)));
        fullest.map(|place| place.host)
    }
}
