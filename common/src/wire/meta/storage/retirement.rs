//! Admin requests that take disks and dataservers out of service: drains, removals, maintenance windows and their
//! preview.

use crate::ids::{DiskId, PoolId, ServerId};
use crate::time::Nanos;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The longest maintenance window. Data has one replica less for all of that time.
pub const MAINTENANCE_SECONDS_MAX: u32 = 7 * 24 * 3600;

/// A disk, or a dataserver with all its disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Device {
    /// One disk.
    Disk(DiskId),
    /// A dataserver.
    Server(ServerId),
}

impl fmt::Display for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Device::Disk(disk) => write!(f, "disk {disk}"),
            Device::Server(server) => write!(f, "dataserver {server}"),
        }
    }
}

/// A request about taking hardware out of service. Every change is idempotent and needs an admin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetirementOp {
    /// Reports drains and maintenance windows. Open to all users. → `List`
    List,
    /// Moves all data to other disks. → `List`
    Drain(Device),
    /// Cancels a drain or a pending removal. → `List`
    Undrain(Device),
    /// Drains, and then deletes from the cluster map for good. → `List`
    Remove {
        /// The disk or dataserver.
        device: Device,
        /// Gives up data that only its disks may have.
        force: bool,
    },
    /// Keeps a dataserver's disks from being marked out for some time from now. → `List`
    Maintain {
        /// The dataserver.
        server: ServerId,
        /// The length of the window; 0 ends it.
        seconds: u32,
        /// Accepts that reads or writes stop while the dataserver is down.
        force: bool,
    },
    /// Computes the effect of losing all of these at once, and changes nothing. → `Impact`
    WhatIf {
        /// Disks and dataservers.
        devices: Vec<Device>,
        /// Rack labels.
        racks: Vec<String>,
    },
}

/// The reply to a [`RetirementOp`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetirementReply {
    /// The state after the request.
    List(Retirements),
    /// To `WhatIf`.
    Impact(Impact),
}

/// The hardware that is being taken out of service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retirements {
    /// The disks that are draining or drained.
    pub drains: Vec<DrainStatus>,
    /// The rate at which data is being copied off them, all together.
    pub bytes_per_second: u64,
    /// Dataservers that will be removed once all their disks are drained.
    pub leaving_servers: Vec<ServerId>,
    /// Dataservers that were removed.
    pub removed_servers: Vec<ServerId>,
    /// The open maintenance windows.
    pub maintenance: Vec<Maintenance>,
}

impl Retirements {
    /// The drains of a disk or of a dataserver's disks.
    pub fn drains_of(&self, device: Device) -> impl Iterator<Item = &DrainStatus> {
        self.drains.iter().filter(move |drain| match device {
            Device::Disk(disk) => drain.disk == disk,
            Device::Server(server) => drain.server == server,
        })
    }

    /// The estimated time until all drains are done; `None` while nothing is being copied.
    pub fn seconds_left(&self) -> Option<u64> {
        let left: u64 = self.drains.iter().map(|drain| drain.bytes_left).sum();
        (self.bytes_per_second > 0).then(|| left.div_ceil(self.bytes_per_second))
    }
}

/// The progress of one disk's drain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainStatus {
    /// The disk.
    pub disk: DiskId,
    /// The disk's dataserver.
    pub server: ServerId,
    /// When the drain began.
    pub since: Nanos,
    /// Whether the disk is removed at the end.
    pub removes: bool,
    /// How far it is.
    pub phase: DrainPhase,
    /// The placement groups that still need the disk.
    pub groups_left: u32,
    /// The share of its groups that have moved, in per cent.
    pub percent: u8,
    /// The estimated bytes in the groups that are left.
    pub bytes_left: u64,
    /// Why it cannot finish now, with the remedy.
    pub obstacle: Option<String>,
}

/// The phases of a drain, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DrainPhase {
    /// Placement groups still need the disk.
    Moving,
    /// No group needs it. It is deleting its replicas, or the leader is checking that none is missing elsewhere.
    Finishing,
    /// The disk can be removed.
    Drained,
}

/// A time during which a dataserver may be down without a rebuild.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maintenance {
    /// The dataserver.
    pub server: ServerId,
    /// When the window ends.
    pub until: Nanos,
    /// The time until then, by the leader's clock.
    pub left_ms: u64,
}

/// The effect that the loss of some disks would have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Impact {
    /// The disks.
    pub disks: Vec<DiskId>,
    /// For each pool, one byte per placement group: 0, [`Impact::DEGRADED`] or [`Impact::UNAVAILABLE`].
    pub groups: Vec<(PoolId, Vec<u8>)>,
    /// Whether enough disks would remain to accept writes.
    pub writable: bool,
    /// The estimated bytes that the rebuild would copy.
    pub rebuild_bytes: u64,
    /// The bytes that the remaining disks can take.
    pub available_bytes: u64,
    /// Why the rebuild could not restore full redundancy; `None` if it fits.
    pub obstacle: Option<String>,
}

impl Impact {
    /// The group would have fewer replicas than its pool asks for.
    pub const DEGRADED: u8 = 1;
    /// Chunks of the group would have no replica that is up.
    pub const UNAVAILABLE: u8 = 2;

    /// The number of groups with this rank.
    pub fn count(&self, rank: u8) -> usize {
        let ranks = self.groups.iter().flat_map(|(_, ranks)| ranks);
        ranks.filter(|found| **found == rank).count()
    }
}
