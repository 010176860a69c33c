//! Replaces a bad or missing fragment on the member that must hold it.

use super::rebuild::restore;
use super::{ExpectedFragment, index_of, list_records};
use crate::disk::{ChunkName, Disk};
use crate::metaservers::Metaservers;
use crate::node::Node;
use crate::repair::bad_copies::{RepairOutcome, is_good_again};
use crate::repair::fetch::{Outcome, Priority};
use quarry_common::ids::ServerId;
use quarry_common::{Error, Result};
use std::collections::HashSet;
use std::sync::Arc;

/// Replaces a fragment unless it is good or need not be here.
///
/// `silent` collects the servers that did not answer. They are not searched again for fragments outside their groups.
///
/// # Errors
/// Transient errors of the metaservers, the disk and the sources.
pub async fn repair(
    node: &Arc<Node>,
    disk: &Disk,
    metaservers: &Metaservers,
    name: ChunkName,
    silent: &mut HashSet<ServerId>,
) -> Result<RepairOutcome> {
    let map = node.membership.map();
    let pool = name.cluster_pool();
    let chunk = name.chunk;
    let (pg, row) = map.locate(pool, chunk)?;
    let index = index_of(row, disk.identity().disk);
    let index = index.filter(|index| Some(index.0) == name.fragment_index());
    // Any other fragment is a leftover.
    let (Some(index), Some(scheme)) = (index, map.pool(pool)?.redundancy.scheme()) else {
        return Ok(RepairOutcome::Done);
    };
    let look_up = || async {
        let (records, _) = list_records(node, metaservers, (pool, pg), Some(chunk)).await?;
        Ok::<_, Error>(records.into_iter().find(|record| record.chunk == chunk))
    };
    // A quarantined fragment waits for garbage collection, or for the commit of its conversion.
    let unreferenced = || {
        if disk.bad_copies().contains(&name) {
            RepairOutcome::Nobodys
        } else {
            RepairOutcome::Done
        }
    };
    let Some(record) = look_up().await? else {
        return Ok(unreferenced());
    };
    let wanted = ExpectedFragment::new(pool, scheme, record, index)?;
    // A disk that has left the group keeps every fragment that the member at its position lacks.
    let inside = row.sources();
    let disks = &map.topology.disks;
    let others = disks.iter();
    let others = others.filter(|(id, disk)| !inside.contains(id) && !silent.contains(&disk.server));
    let others = others.map(|(id, _)| *id).collect();
    let (outcome, unanswered) = restore(node, disk, &wanted, others, Priority::Paced).await;
    let unanswered = unanswered.iter().filter_map(|id| disks.get(id));
    silent.extend(unanswered.map(|disk| disk.server));
    match outcome {
        Outcome::Stored => Ok(RepairOutcome::Done),
        Outcome::Later(error) => Err(error),
        Outcome::Nobody if is_good_again(node, disk, wanted.stored()).await? => {
            Ok(RepairOutcome::Done)
        }
        // The chunk may have been deleted in the meantime.
        Outcome::Nobody => match look_up().await? {
            Some(_) => Ok(RepairOutcome::Lost),
            None => Ok(unreferenced()),
        },
    }
}
