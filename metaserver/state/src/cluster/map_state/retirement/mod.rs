//! Records drains, removals and maintenance windows, from feature level 2.
//!
//! A disk's state in the map cannot carry the operator's intent, because a draining disk that stays down goes out. So
//! the intent has its own record, and decides which state the disk returns to.
//!
//! | Family | Key | Record |
//! | --- | --- | --- |
//! | `system` | `retirement/plans` | `PlansRecord` |
//! | `system` | `retirement/disk/` and the id, big-endian | `RemovedDiskRecord` |
//! | `system` | `retirement/server/` and the id, big-endian | `Present` |

use super::change_topology;
use crate::cluster::accounts;
use crate::engine::txn::{Txn, load};
use crate::format::data_records::Present;
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use quarry_common::identity::removed_dataserver;
use quarry_common::ids::{DiskId, PgId, ServerId};
use quarry_common::map::{DiskState, Topology};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::Registration;
use quarry_common::wire::meta::retirement::Device;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, read_all};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const PLANS: &[u8] = b"retirement/plans";
const REMOVED_DISK: &[u8] = b"retirement/disk/";
const REMOVED_SERVER: &[u8] = b"retirement/server/";

/// A change to the plans. The leader has checked what depends on which disks are up and how full they are.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Change {
    /// The [`PlansRecord::changes`] that those checks saw. Two requests may each be safe, but not both.
    pub seen: u64,
    /// The change itself.
    pub step: Step,
}

/// The kinds of [`Change`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Step {
    /// Starts a drain, or raises the goal of one that is running.
    Drain {
        /// The disk or dataserver.
        device: Device,
        /// Whether it is removed at the end.
        goal: Goal,
        /// The data on each of its disks.
        loads: BTreeMap<DiskId, Load>,
        /// The device's disks that are dead and go out at once.
        out: Vec<DiskId>,
    },
    /// Cancels drains and removals.
    Undrain(Device),
    /// Deletes a drained disk or dataserver from the map.
    Remove {
        /// The disk or dataserver.
        device: Device,
        /// The latest time that the leader's clocks show, up to which a dataserver's certificates are revoked.
        clock: Nanos,
    },
    /// Sets the end of a dataserver's maintenance window, or closes it.
    Maintain(ServerId, Option<Nanos>),
}

/// The outcome of a drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Goal {
    /// The disk stays in the map.
    Empty,
    /// The leader removes it.
    Remove,
    /// The leader removes it even if data is missing elsewhere.
    Abandon,
}

/// The data of a disk, against which progress is measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// The disk's placement groups, each counted as 2^32 divided by its pool's `pg_count`, which a split does not change.
    pub share: u64,
    /// The estimated bytes of the disk's placement groups.
    pub bytes: u64,
}

/// The drain of one disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// When it began.
    pub since: Nanos,
    /// The disk's data at that time.
    pub load: Load,
    /// The goal of this disk alone. Its dataserver may have a higher one.
    pub goal: Goal,
}

/// `system`: the requests of operators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlansRecord {
    /// The number of changes so far.
    pub changes: u64,
    /// The disks that are draining or drained.
    pub drains: BTreeMap<DiskId, Drain>,
    /// The dataservers that are to be removed.
    pub leaving: BTreeMap<ServerId, Goal>,
    /// The end of each dataserver's latest maintenance window, which may have passed.
    pub maintenance: BTreeMap<ServerId, Nanos>,
}

impl PlansRecord {
    /// The goal of a disk of `server`: its own or the dataserver's, whichever goes further.
    pub fn goal(&self, disk: DiskId, server: ServerId) -> Goal {
        let own = self.drains.get(&disk).map(|drain| drain.goal);
        own.max(self.leaving.get(&server).copied())
            .unwrap_or(Goal::Empty)
    }
}

impl Record for PlansRecord {
    const WHAT: &'static str = "the drains and maintenance windows";
}

/// `system`: a disk that was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedDiskRecord {
    /// The disk's dataserver, whose keys verify the receipts that the disk signed.
    pub server: ServerId,
    /// When it was removed.
    pub at: Nanos,
}

impl Record for RemovedDiskRecord {
    const WHAT: &'static str = "a removed disk";
}

fn numbered(prefix: &[u8], number: u32) -> Vec<u8> {
    [prefix, &number.to_be_bytes()].concat()
}

/// The plans; empty below feature level 2.
pub fn plans(state: &dyn KvRead) -> Result<PlansRecord> {
    Ok(load(state, Family::System, PLANS)?.unwrap_or_default())
}

/// The record of a disk, if it was removed.
pub fn removed_disk(state: &dyn KvRead, disk: DiskId) -> Result<Option<RemovedDiskRecord>> {
    load(state, Family::System, &numbered(REMOVED_DISK, disk.0))
}

/// The dataservers that were removed, in order.
pub fn removed_servers(state: &dyn KvRead) -> Result<Vec<ServerId>> {
    read_all(state, Family::System, REMOVED_SERVER, |key, _| {
        let id = key[REMOVED_SERVER.len()..].try_into();
        let id = id.map_err(|_| Error::malformed("invalid key of a removed dataserver"))?;
        Ok(ServerId(u32::from_be_bytes(id)))
    })
}

/// Whether a disk or a dataserver was removed.
pub fn was_removed(state: &dyn KvRead, device: Device) -> Result<bool> {
    let key = match device {
        Device::Disk(disk) => numbered(REMOVED_DISK, disk.0),
        Device::Server(server) => numbered(REMOVED_SERVER, server.0),
    };
    Ok(state.get(Family::System, &key)?.is_some())
}

/// The disks of a device.
///
/// # Errors
/// `NotFound` if it is not in the topology.
pub fn disks_of(topology: &Topology, device: Device) -> Result<BTreeSet<DiskId>> {
    match device {
        Device::Disk(disk) if topology.disks.contains_key(&disk) => Ok([disk].into()),
        Device::Server(server) if topology.servers.contains_key(&server) => {
            let disks = topology.disks.iter();
            let own = disks.filter(|(_, disk)| disk.server == server);
            Ok(own.map(|(id, _)| *id).collect())
        }
        Device::Disk(_) | Device::Server(_) => {
            let text = format!("there is no {device}: 'quarry disk list' shows the ids");
            Err(Error::new(Code::NotFound, text))
        }
    }
}

/// The state that a disk gets when the controller asks for `wanted`: a drain outlasts being out.
pub(super) fn state_for(txn: &Txn<'_>, disk: DiskId, wanted: DiskState) -> OpResult<DiskState> {
    let plans = plans(txn.state()).map_err(OpError::Broken)?;
    Ok(match wanted {
        DiskState::In if plans.drains.contains_key(&disk) => DiskState::Draining,
        wanted => wanted,
    })
}

/// Refuses the registration of a removed dataserver or disk.
pub(super) fn check_registration(
    txn: &Txn<'_>,
    server: ServerId,
    registration: &Registration,
) -> OpResult<()> {
    if was_removed(txn.state(), Device::Server(server)).map_err(OpError::Broken)? {
        return Err(OpError::Refused(removed_dataserver(server)));
    }
    for report in &registration.disks {
        let Some(disk) = report.disk else { continue };
        if let Some(removed) = removed_disk(txn.state(), disk).map_err(OpError::Broken)? {
            let text = format!(
                "{} of dataserver {server} is disk {disk}, which was removed from the cluster at {:.0}: take the \
                 directory out of the dataserver's configuration, or use it as a new disk by deleting everything in it \
                 except a 'server' directory",
                report.path,
                removed.at.timestamp()
            );
            return Err(OpError::refused(Code::Configuration, text));
        }
    }
    Ok(())
}

/// Applies a change.
///
/// # Errors
/// `Overloaded` if the plans changed after the leader's checks, so that the request is sent again; `NotFound`; `Busy`
/// for the removal of a disk that is still needed.
pub fn apply(txn: &mut Txn<'_>, change: Change) -> OpResult<()> {
    super::check_begun(txn)?;
    let mut plans = plans(txn.state()).map_err(OpError::Broken)?;
    if plans.changes != change.seen {
        let text = "another drain or maintenance request came first: try again";
        return Err(OpError::refused(Code::Overloaded, text));
    }
    let before = super::topology(txn)?;
    let mut topology = Topology::clone(&before);
    match change.step {
        Step::Drain {
            device,
            goal,
            loads,
            out,
        } => {
            let since = txn.time();
            for id in disks_of(&topology, device).map_err(OpError::Refused)? {
                let drain = plans.drains.entry(id).or_insert(Drain {
                    since,
                    load: loads.get(&id).copied().unwrap_or_default(),
                    goal: Goal::Empty,
                });
                if device == Device::Disk(id) {
                    drain.goal = drain.goal.max(goal);
                }
                let state = if out.contains(&id) { DiskState::Out } else { DiskState::Draining };
                set_unless_out(&mut topology, id, state);
            }
            if let (Device::Server(server), true) = (device, goal > Goal::Empty) {
                let known = plans.leaving.entry(server).or_insert(goal);
                *known = goal.max(*known);
            }
        }
        Step::Undrain(device) => {
            for id in disks_of(&topology, device).map_err(OpError::Refused)? {
                plans.drains.remove(&id);
                set_unless_out(&mut topology, id, DiskState::In);
            }
            plans.leaving.retain(|server, _| match device {
                Device::Server(id) => id != *server,
                Device::Disk(id) => {
                    topology.disks.get(&id).map(|disk| disk.server) != Some(*server)
                }
            });
        }
        Step::Remove { device, clock } => remove(txn, &mut topology, &mut plans, device, clock)?,
        Step::Maintain(server, until) => {
            disks_of(&topology, Device::Server(server)).map_err(OpError::Refused)?;
            plans.maintenance.remove(&server);
            plans.maintenance.extend(until.map(|until| (server, until)));
        }
    }
    if topology != *before {
        change_topology(txn, topology)?;
    }
    plans.changes += 1;
    txn.put(Family::System, PLANS.to_vec(), &plans);
    Ok(())
}

/// Only the controller brings a disk back that is out, once it is up.
fn set_unless_out(topology: &mut Topology, id: DiskId, state: DiskState) {
    let disk = topology.disks.get_mut(&id);
    if let Some(disk) = disk.filter(|disk| disk.state != DiskState::Out) {
        disk.state = state;
    }
}

fn remove(
    txn: &mut Txn<'_>,
    topology: &mut Topology,
    plans: &mut PlansRecord,
    device: Device,
    clock: Nanos,
) -> OpResult<()> {
    let disks = disks_of(topology, device).map_err(OpError::Refused)?;
    if let Some(disk) = disks.iter().find(|disk| !plans.drains.contains_key(disk)) {
        return Err(OpError::refused(
            Code::Busy,
            format!("disk {disk} is not drained"),
        ));
    }
    check_unneeded(txn, topology, &disks)?;
    let at = txn.time();
    for id in &disks {
        plans.drains.remove(id);
        txn.delete(Family::System, keys::system(SystemKey::DownFor(*id)));
        if let Some(disk) = topology.disks.remove(id) {
            let server = disk.server;
            let key = numbered(REMOVED_DISK, id.0);
            txn.put(Family::System, key, &RemovedDiskRecord { server, at });
        }
    }
    let pools = topology.pools.values_mut();
    for preferred in pools.flat_map(|pool| pool.exceptions.values_mut()) {
        preferred.retain(|disk| !disks.contains(disk));
    }
    if let Device::Server(server) = device {
        topology.servers.remove(&server);
        plans.leaving.remove(&server);
        plans.maintenance.remove(&server);
        txn.put(Family::System, numbered(REMOVED_SERVER, server.0), &Present);
        accounts::revoke_dataserver(txn, server, clock)?;
    }
    Ok(())
}

/// Checks that no placement group has one of the disks as a member or a holder.
fn check_unneeded(txn: &Txn<'_>, topology: &Topology, disks: &BTreeSet<DiskId>) -> OpResult<()> {
    for (id, pool) in &topology.pools {
        for pg in (0..pool.pg_count).map(PgId) {
            let sources = super::row(txn, *id, pg)?.sources();
            if let Some(disk) = sources.iter().find(|disk| disks.contains(disk)) {
                let text = format!("placement group {id}.{pg} still needs disk {disk}");
                return Err(OpError::refused(Code::Busy, text));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
