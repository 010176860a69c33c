//! Computes the cluster's capacity and free space, as df(1) shows them.

use crate::client::Client;
use quarry_common::error::Result;
use quarry_common::limits::CLIENT_FREE_PERCENT;
use quarry_common::map::{DiskState, Redundancy};
use quarry_common::wire::meta::{DiskStatus, Liveness, Status};
use std::collections::BTreeMap;

/// The number of free inodes to report. Only space limits them.
const FILES_FREE: u64 = 1 << 40;

/// Space as a user sees it: in bytes of file data, not of replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Space {
    /// The capacity in bytes.
    pub total: u64,
    /// Bytes that can still be stored: 0 when writes fail with `ENOSPC`.
    pub free: u64,
    /// The total number of inodes, used and free.
    pub files: u64,
    /// The number of free inodes.
    pub files_free: u64,
}

/// How many bytes fit in failure domains of these sizes, with each of `copies` replicas in a
/// different one. The fullest domain can be the limit.
fn storable(mut places: Vec<u64>, copies: usize) -> u64 {
    places.sort_unstable_by(|one, other| other.cmp(one));
    let mut bytes: u128 = places.iter().copied().map(u128::from).sum();
    let mut copies = copies.min(places.len()).max(1) as u128;
    for place in places {
        // The largest domain holds at most one replica of each byte. If it has space for all that
        // the others can store, they are the limit.
        if copies == 1 || u128::from(place) * copies <= bytes {
            break;
        }
        bytes -= u128::from(place);
        copies -= 1;
    }
    u64::try_from(bytes / copies).unwrap_or(u64::MAX)
}

impl Space {
    /// Computes the space from the disks in a status.
    pub fn of(status: &Status) -> Space {
        // New chunks go to the first pool, with one replica per member.
        let single = Redundancy::Replicated {
            replicas: 1,
            min_members: 1,
        };
        let first = status.pools.first();
        Space::at(status, first.map_or(single, |(_, pool, _)| pool.redundancy))
    }

    /// Computes the space in bytes of file data that is stored with this redundancy.
    pub fn at(status: &Status, redundancy: Redundancy) -> Space {
        let (copies, scheme) = (redundancy.members().max(1), redundancy.scheme());
        let (mut hosts, mut disks) = (BTreeMap::new(), Vec::new());
        for server in &status.servers {
            let serving = server
                .disks
                .iter()
                .filter(|disk| disk.serves != Liveness::Down && disk.state == DiskState::In);
            for DiskStatus { report, .. } in serving {
                // Clients cannot use the reserve.
                let kept = report.total / 100 * u64::from(CLIENT_FREE_PERCENT);
                let bytes = (report.total - kept, report.free.saturating_sub(kept));
                let host: &mut (u64, u64) = hosts.entry(&server.host).or_default();
                host.0 = host.0.saturating_add(bytes.0);
                host.1 = host.1.saturating_add(bytes.1);
                disks.push(bytes);
            }
        }
        // With too few hosts, replicas share a host on different disks. Fragments never do.
        let places = match hosts.len() >= copies {
            true => hosts.into_values().collect(),
            false if scheme.is_some() => Vec::new(),
            false => disks,
        };
        let (total, free): (Vec<u64>, Vec<u64>) = places.into_iter().unzip();
        let data = scheme.map_or(1, |scheme| scheme.data() as u64);
        let [total, free] = [total, free].map(|all| storable(all, copies).saturating_mul(data));
        Space {
            total,
            free,
            files: status.files + status.directories + FILES_FREE,
            files_free: FILES_FREE,
        }
    }
}

impl Client {
    /// Returns the cluster's capacity and free space.
    ///
    /// # Errors
    /// Those of any metaserver request.
    pub async fn space(&self) -> Result<Space> {
        Ok(Space::of(&self.status().await?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fullest_domain_is_the_limit_when_all_are_needed() {
        for (places, copies, bytes) in [
            (&[100, 100, 100][..], 3, 100),
            (&[100, 10, 100], 3, 10),
            (&[100, 0, 100], 3, 0),
            // The other domains make up for the full one.
            (&[100, 0, 100, 100], 3, 100),
            (&[100, 100, 100, 100], 3, 133),
            (&[1_000, 50, 50], 2, 100),
            (&[100, 100], 3, 100),
            (&[100], 3, 100),
            (&[], 3, 0),
            (&[7, 8], 1, 15),
        ] {
            assert_eq!(storable(places.to_vec(), copies), bytes, "{places:?}");
        }
        assert_eq!(storable(vec![u64::MAX; 9], 2), u64::MAX);
    }
}
