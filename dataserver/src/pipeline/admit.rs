//! Decides whether to accept a write, and finds the next hop.

use super::core::HopPosition;
use crate::disk::Disk;
use crate::node::Node;
use crate::node::caller::Caller;
use quarry_common::ids::{ChunkId, DiskId, Epoch, PoolId, ServerId};
use quarry_common::map::{ClusterMap, Row};
use quarry_common::token::{Access, CertificateHash};
use quarry_common::wire::data::WriteTarget;
use quarry_common::{Code, Error, Result};

/// An accepted write.
pub struct Admitted {
    /// This hop's position in the pipeline.
    pub place: HopPosition,
    /// The local disk.
    pub disk: Disk,
    /// The client whose capability authorizes the write.
    pub client: CertificateHash,
    /// The next member, unless this hop is the tail.
    pub next: Option<Next>,
}

/// The next member of the pipeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Next {
    /// The disk.
    pub disk: DiskId,
    /// The disk's server.
    pub server: ServerId,
    /// The server's address.
    pub address: String,
}

impl Admitted {
    /// The write target to forward to the next member.
    pub fn target_of(&self, next: &Next, target: &WriteTarget) -> WriteTarget {
        WriteTarget {
            disk: next.disk,
            on_behalf_of: Some(self.client),
            ..target.clone()
        }
    }
}

/// Checks an incoming write: the capability, the disk, the lease, the epoch and the disk's position in the pipeline.
/// Waits briefly for a newer map if the writer has one.
///
/// # Errors
/// `BadCapability`; `NoLease`; `OldMap` for a stale epoch; `NotMember`; `TooFewDisks`; `DiskFailed`; `Overloaded` if no
/// newer map arrives in time; `Malformed` for an invalid length or an erasure pool.
pub async fn admit(
    node: &Node,
    caller: Caller,
    target: &WriteTarget,
    capacity: u32,
) -> Result<Admitted> {
    match admit_rotated(node, caller, None, target, capacity).await? {
        (admitted, None) => Ok(admitted),
        (_, Some(disk)) => Err(Error::new(
            Code::NotMember,
            format!("disk {disk} is not the first member"),
        )),
    }
}

/// Like [`admit`], for a pipeline that starts at any member. `head` is the one that a forwarded write names. Also returns
/// the head to name to the next hop.
pub(super) async fn admit_rotated(
    node: &Node,
    caller: Caller,
    head: Option<DiskId>,
    target: &WriteTarget,
    capacity: u32,
) -> Result<(Admitted, Option<DiskId>)> {
    let (pool, chunk) = (target.pool, target.chunk);
    let client = caller.client(target.on_behalf_of);
    let key = |number| node.membership.capability_key(number);
    let now = crate::node::unix_seconds();
    let capability = &target.capability;
    capability.check(key, &client, Access::Write, pool, chunk, now)?;
    let disk = node.disks.find(target.disk)?;
    node.membership.check_lease()?;
    let map = node.membership.map_of(pool, chunk, target.pg_epoch).await?;
    let row = writable_row(&map, (pool, chunk), target.pg_epoch, capacity)?;
    let head = match caller {
        Caller::Dataserver(..) => head,
        Caller::Client(_) | Caller::Metaserver(_) => Some(target.disk),
    };
    let head = head.filter(|head| row.chain().next() != Some(*head));
    let after = after(&map, row, head, target.disk, caller)?;
    let next = after.first().map(|next| find(&map, *next)).transpose()?;
    let epoch: Epoch = row.epoch;
    let place = HopPosition {
        pool,
        chunk,
        epoch,
        disk: target.disk,
        after,
        capacity,
    };
    Ok((
        Admitted {
            place,
            disk,
            client,
            next,
        },
        head,
    ))
}

/// Returns the chunk's row if a write of that epoch and size may go to its members.
pub(super) fn writable_row(
    map: &ClusterMap,
    (pool, chunk): (PoolId, ChunkId),
    epoch: Epoch,
    capacity: u32,
) -> Result<&Row> {
    let found = map.pool(pool)?;
    if found.redundancy.scheme().is_some() {
        return Err(Error::malformed(format!(
            "pool {} is an erasure pool and takes no writes: write to a replicated pool",
            found.name
        )));
    }
    let chunk_len_max = found.chunk_len_max;
    if capacity > chunk_len_max {
        return Err(Error::malformed(format!(
            "the announced chunk size of {capacity} bytes exceeds the limit of pool {pool}, {chunk_len_max} bytes"
        )));
    }
    let (_, row) = map.locate(pool, chunk)?;
    crate::node::membership::check_epoch(row, epoch, chunk)?;
    check_members(map, pool, row)?;
    Ok(row)
}

fn check_members(map: &ClusterMap, pool: PoolId, row: &Row) -> Result<()> {
    let pool_of = map.pool(pool)?;
    let needed = pool_of.redundancy.min_members();
    if row.present() >= needed {
        return Ok(());
    }
    Err(Error::new(
        Code::TooFewDisks,
        format!(
            "pool {} needs {needed} disks on different hosts for a write, but only {} are up: start the other dataservers",
            pool_of.name,
            row.present()
        ),
    ))
}

/// Returns the members after `disk`, if the caller precedes it in the pipeline: a client writes to the head, and a
/// member only to the next one.
fn after(
    map: &ClusterMap,
    row: &Row,
    head: Option<DiskId>,
    disk: DiskId,
    caller: Caller,
) -> Result<Vec<DiskId>> {
    let mut chain: Vec<DiskId> = row.chain().collect();
    chain.rotate_left(
        row.chain()
            .position(|member| Some(member) == head)
            .unwrap_or(0),
    );
    let named: Vec<String> = chain.iter().map(DiskId::to_string).collect();
    let refuse = |what: &str| {
        Err(Error::new(
            Code::NotMember,
            format!(
                "disk {disk} {what} in the map of epoch {}; the members are disks {}",
                map.epoch,
                named.join(", ")
            ),
        ))
    };
    let Some(at) = chain.iter().position(|member| *member == disk) else {
        return refuse("is not a member of the chunk's placement group");
    };
    let before = at.checked_sub(1).map(|before| chain[before]);
    let right = match (caller, before) {
        (Caller::Client(_) | Caller::Metaserver(_), None) => true,
        (Caller::Dataserver(_, server), Some(before)) => map.disk(before)?.0.server == server,
        (Caller::Client(_) | Caller::Metaserver(_), Some(_)) | (Caller::Dataserver(..), None) => {
            false
        }
    };
    if !right {
        return refuse("is not next in the chunk's pipeline");
    }
    Ok(chain[at + 1..].to_vec())
}

fn find(map: &ClusterMap, disk: DiskId) -> Result<Next> {
    let (found, server) = map.disk(disk)?;
    Ok(Next {
        disk,
        server: found.server,
        address: server.address.clone(),
    })
}
