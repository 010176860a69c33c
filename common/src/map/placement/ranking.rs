//! Orders disks by weighted rendezvous hashing.
//!
//! A group needs only the first few disks of its order. So the order is produced in bands of growing width, and a disk
//! beyond the band costs one hash and one comparison, but no logarithm.

use crate::ids::{DiskId, PgId, PoolId};
use crate::map::fixed_log::neg_log2;
use crate::map::rules::{Domain, Rules};
use crate::map::{DiskState, Topology};
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// The factor by which each band reaches further than the one before.
const GROWTH: u128 = 16;

/// The usable disks of one rack that are in one state.
pub(super) struct Rack {
    pub(super) name: String,
    /// The label of the pool's failure domain, unless that is the host.
    pub(super) domain: Option<String>,
    pub(super) state: DiskState,
    /// The disks with their weights.
    disks: Vec<(DiskId, u32)>,
    weight: u64,
    weight_max: u32,
}

/// Sorts the `usable` disks of a pool into racks.
pub(super) fn racks(
    topology: &Topology,
    rules: &Rules<'_>,
    usable: &dyn Fn(DiskId) -> bool,
) -> Vec<Rack> {
    let mut racks = Vec::new();
    let mut numbers = BTreeMap::new();
    // The disks of a server mostly have consecutive ids.
    let mut previous = None;
    let mut at = 0;
    for (id, disk) in &topology.disks {
        if disk.state == DiskState::Out || !rules.allows(*id) || !usable(*id) {
            continue;
        }
        if previous != Some((disk.server, disk.state)) {
            let Some(server) = topology.servers.get(&disk.server) else {
                continue;
            };
            let domain = (rules.domain != Domain::Host).then(|| rules.domain.label(server));
            let key = (disk.state == DiskState::In, server.rack.as_str(), domain);
            at = *numbers.entry(key).or_insert_with(|| {
                racks.push(Rack {
                    name: server.rack.clone(),
                    domain: domain.map(str::to_owned),
                    state: disk.state,
                    disks: Vec::new(),
                    weight: 0,
                    weight_max: 0,
                });
                racks.len() - 1
            });
            previous = Some((disk.server, disk.state));
        }
        let rack = &mut racks[at];
        let weight = disk.weight.max(1);
        rack.disks.push((*id, weight));
        rack.weight += u64::from(weight);
        rack.weight_max = rack.weight_max.max(weight);
    }
    racks
}

/// A number per (pool, group, disk), uniform over 64 bits, pinned for ever: XXH3-64 of their ten big-endian bytes.
///
/// This is that algorithm's case for 9 to 16 bytes. Written out, it works in registers.
#[inline(always)]
fn draw(pool: PoolId, pg: PgId, disk: DiskId) -> u64 {
    let last = ((pg.0 as u64) << 32) | disk.0 as u64;
    let first = ((pool.0 as u64) << 48) | (last >> 16);
    let low = first.swap_bytes() ^ 0x6782_737b_ea42_39b9;
    let high = last.swap_bytes() ^ 0xaf56_bc3b_0996_523a;
    let product = (low as u128).wrapping_mul(high as u128);
    let folded = product as u64 ^ (product >> 64) as u64;
    let sum = folded
        .wrapping_add(low.swap_bytes())
        .wrapping_add(high)
        .wrapping_add(10);
    let mixed = (sum ^ (sum >> 37)).wrapping_mul(0x1656_6791_9e37_79f9);
    mixed ^ (mixed >> 32)
}

/// A disk's claim on a group: the disk with the least `-log(uniform) / weight`, its distance, comes first.
struct Claim {
    disk: DiskId,
    weight: u32,
    neg_log: u64,
}

impl Claim {
    fn order(&self, other: &Claim) -> Ordering {
        let ours = u128::from(self.neg_log) * u128::from(other.weight);
        let theirs = u128::from(other.neg_log) * u128::from(self.weight);
        ours.cmp(&theirs).then(self.disk.cmp(&other.disk))
    }

    fn is_within(&self, reach: u128) -> bool {
        (u128::from(self.neg_log) << 32) < reach * u128::from(self.weight)
    }
}

/// A position in the rendezvous order of one group.
pub(super) struct Ranking {
    pool: PoolId,
    pg: PgId,
    /// The distance up to which disks have been returned, in units of 2^-64. `None` after the last disk.
    reach: Option<u128>,
}

impl Ranking {
    pub(super) fn new(pool: PoolId, pg: PgId) -> Ranking {
        Ranking {
            pool,
            pg,
            reach: Some(0),
        }
    }

    /// The next disks in order, usually a few more than are `wanted`. `racks` may only shrink from call to call.
    pub(super) fn next_band(&mut self, racks: &[&Rack], wanted: usize) -> Option<Vec<DiskId>> {
        let pool = self.pool;
        let pg = self.pg;
        let from = self.reach?;
        let weight: u128 = racks.iter().map(|rack| u128::from(rack.weight)).sum();
        let likely = ((3 * wanted as u128 + 5) << 64).checked_div(weight)?;
        let reach = likely.max(from * GROWTH);
        let mut claims = Vec::new();
        for rack in racks {
            let bound = u64::try_from(reach * u128::from(rack.weight_max)).unwrap_or(u64::MAX);
            for &(disk, weight) in &rack.disks {
                let drawn = draw(pool, pg, disk);
                // -log2(u) is at least 1 - u.
                if !drawn <= bound {
                    let neg_log = neg_log2(drawn);
                    claims.push(Claim {
                        disk,
                        weight,
                        neg_log,
                    });
                }
            }
        }
        claims.retain(|claim| claim.is_within(reach));
        let all: usize = racks.iter().map(|rack| rack.disks.len()).sum();
        self.reach = (claims.len() < all).then_some(reach);
        claims.retain(|claim| !claim.is_within(from));
        claims.sort_unstable_by(Claim::order);
        Some(claims.iter().map(|claim| claim.disk).collect())
    }
}
