//! Servers, disks and pools: the cluster map without its rows.

use crate::erasure::Scheme;
use crate::ids::{ClusterId, DiskId, Epoch, OpenNumber, PoolId, ServerId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Servers, disks and pools.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Topology {
    /// The epoch of the topology's last change.
    pub changed_at: Epoch,
    /// The cluster.
    pub cluster: ClusterId,
    /// Metaservers and the addresses (`host:port`) at which they are reached.
    pub metaservers: BTreeMap<ServerId, String>,
    /// Dataservers.
    pub servers: BTreeMap<ServerId, Server>,
    /// Disks, also those that are out.
    pub disks: BTreeMap<DiskId, Disk>,
    /// Pools.
    pub pools: BTreeMap<PoolId, Pool>,
}

/// A dataserver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// `host:port` at which it is reached.
    pub address: String,
    /// Failure domains, from its configuration.
    pub host: String,
    /// The rack of the host.
    pub rack: String,
    /// The zone of the rack.
    pub zone: String,
}

/// One data directory of a dataserver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// The server that has it.
    pub server: ServerId,
    /// The directory on that server.
    pub path: String,
    /// The disk's weight in placement: its share of the file system's capacity, in MiB, at least 1.
    pub weight: u32,
    /// Whether it takes part in placement.
    pub state: DiskState,
    /// The open number of its last registered start.
    pub open_number: OpenNumber,
}

/// Whether a disk takes part in placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskState {
    /// Placement uses the disk.
    In,
    /// The disk stays readable while its groups move.
    Draining,
    /// Placement does not use the disk.
    Out,
}

/// The unit that must not hold two members of one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureDomain {
    /// One host.
    Host,
}

/// How a pool protects its chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Redundancy {
    /// Whole copies.
    Replicated {
        /// Members of a group.
        replicas: u8,
        /// The fewest members with which a group accepts writes.
        min_members: u8,
    },
    /// Reed-Solomon fragments, of which the member at position i holds fragment i. Peers of protocol revision 1 cannot
    /// decode this variant, and are shown a replicated pool instead.
    Erasure(Scheme),
}

impl Redundancy {
    /// Positions of a row.
    pub fn members(self) -> usize {
        match self {
            Redundancy::Replicated { replicas, .. } => usize::from(replicas),
            Redundancy::Erasure(scheme) => scheme.fragments(),
        }
    }

    /// The fewest members with which a group accepts writes.
    pub fn min_members(self) -> usize {
        match self {
            Redundancy::Replicated { min_members, .. } => usize::from(min_members),
            Redundancy::Erasure(scheme) => scheme.fragments(),
        }
    }

    /// The fewest disks whose loss can lose a chunk: the replicas, or one more than the parity fragments.
    pub fn copies(self) -> usize {
        match self {
            Redundancy::Replicated { replicas, .. } => usize::from(replicas),
            Redundancy::Erasure(scheme) => scheme.parity() + 1,
        }
    }

    /// The erasure coding scheme, or `None` for replication.
    pub fn scheme(self) -> Option<Scheme> {
        match self {
            Redundancy::Replicated { .. } => None,
            Redundancy::Erasure(scheme) => Some(scheme),
        }
    }
}

/// A redundancy scheme and its placement groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// The display name.
    pub name: String,
    /// How it protects its chunks.
    pub redundancy: Redundancy,
    /// Always the host. The placement rules can add racks or zones.
    pub failure_domain: FailureDomain,
    /// Groups, a power of two.
    pub pg_count: u32,
    /// Chunks are at most this long, in bytes.
    pub chunk_len_max: u32,
    /// Set once the first chunk ids are allocated. From then on, a new member must backfill.
    pub in_use: bool,
    /// The balancer's targets by group. Numbers from `0xffff_0000` on are not groups, and encode placement rules.
    pub exceptions: BTreeMap<u32, Vec<DiskId>>,
}
