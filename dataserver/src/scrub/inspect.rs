//! Checks and repairs replicas and fragments on request, for `quarry fsck` and for the repair of other disks.

use crate::disk::{ChunkName, DeviceReader, Disk, Findings, fragment_pool, is_storable};
use crate::node::caller::Caller;
use crate::node::{Node, unix_seconds};
use crate::repair::backlog::RepairState;
use crate::repair::fragments::survey::held_on;
use quarry_common::erasure::FragmentIndex;
use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::token::{Access, Capability};
use quarry_common::wire::data::inspect::{CHECK_CHUNKS_MAX, Inspect, Inspected, Verdict};
use quarry_common::wire::meta::CommittedChunk;
use quarry_common::{Code, Error, Result};
use std::time::{Duration, Instant};

/// A check begins no further chunk after this long, so that it is answered within the caller's timeout.
const CHECK_FOR: Duration = Duration::from_secs(1);

/// How long a request waits for a repair, and its polling interval.
const REPAIR_WAIT: Duration = Duration::from_secs(5);
const REPAIR_POLL: Duration = Duration::from_millis(10);

/// Answers an [`Inspect`].
///
/// # Errors
/// `BadCapability`; `NotMember` for a disk of another server; `Malformed` for too many chunks; those of each request.
pub async fn answer(node: &Node, caller: Caller, request: Inspect) -> Result<Inspected> {
    let admit = |capability: &Capability, pool: PoolId, chunk: ChunkId| {
        let key = |number| node.membership.capability_key(number);
        capability.check(
            key,
            &caller.client(None),
            Access::Read,
            pool,
            chunk,
            unix_seconds(),
        )
    };
    match request {
        Inspect::Check {
            disk,
            pool,
            capability,
            deep,
            chunks,
            fragment,
        } => {
            if !(1..=CHECK_CHUNKS_MAX).contains(&chunks.len()) {
                return Err(Error::malformed(format!(
                    "cannot check {} chunks at once: expected 1 to {CHECK_CHUNKS_MAX}",
                    chunks.len()
                )));
            }
            // A capability covers one range of ids.
            let ids = || chunks.iter().map(|committed| committed.chunk);
            for chunk in ids().min().into_iter().chain(ids().max()) {
                admit(&capability, pool, chunk)?;
            }
            let pool = stored_pool(pool, fragment)?;
            let work = move |disk: &Disk| check(disk, pool, &chunks, deep);
            let verdicts = node.turns.take(&node.disks.find(disk)?, work).await?;
            Ok(Inspected::Checked(verdicts))
        }
        Inspect::Repair {
            disk,
            pool,
            capability,
            chunk,
            fragment,
        } => {
            admit(&capability, pool, chunk)?;
            let pool = stored_pool(pool, fragment)?;
            repair(node, &node.disks.find(disk)?, ChunkName { pool, chunk }).await?;
            Ok(Inspected::Repaired)
        }
        Inspect::Wake if matches!(caller, Caller::Metaserver(_)) => {
            node.scrub.wake();
            Ok(Inspected::Awake)
        }
        Inspect::Wake => Err(Error::new(
            Code::WrongRole,
            "only a metaserver may announce scrub orders",
        )),
        Inspect::Fragments { disk, pool, chunk } if matches!(caller, Caller::Dataserver(..)) => {
            let held = held_on(node, &node.disks.find(disk)?, pool, chunk).await?;
            Ok(Inspected::Fragments(held))
        }
        Inspect::Fragments { .. } => Err(Error::new(
            Code::WrongRole,
            "only a dataserver may list the fragments of another dataserver",
        )),
    }
}

/// The pool number under which a disk stores the replicas, or one of the fragments, of a pool's chunks.
fn stored_pool(pool: PoolId, fragment: Option<FragmentIndex>) -> Result<PoolId> {
    match fragment {
        None => Ok(pool),
        Some(index) if is_storable(pool, index.0) => Ok(fragment_pool(pool, index.0)),
        Some(index) => Err(Error::malformed(format!(
            "invalid fragment index {index} for pool {pool}"
        ))),
    }
}

fn check(disk: &Disk, pool: PoolId, chunks: &[CommittedChunk], deep: bool) -> Result<Vec<Verdict>> {
    let mut verdicts = Vec::new();
    let begun = Instant::now();
    let mut reader = deep.then(DeviceReader::unpaced);
    for committed in chunks {
        verdicts.push(disk.check(pool, *committed, reader.as_mut())?);
        if begun.elapsed() >= CHECK_FOR {
            break;
        }
    }
    Ok(verdicts)
}

/// Leaves the decision to the disk's repair loop, which takes the length and CRC from the leader.
async fn repair(node: &Node, disk: &Disk, name: ChunkName) -> Result<()> {
    let id = disk.identity().disk;
    let verify = move |disk: &Disk| {
        disk.scrub_chunk(name, &mut DeviceReader::unpaced(), &mut Findings::default())
    };
    node.turns.take(disk, verify).await?;
    node.backlog.retry(id, name);
    let begun = Instant::now();
    while begun.elapsed() < REPAIR_WAIT {
        tokio::time::sleep(REPAIR_POLL).await;
        match node.backlog.state(id, name) {
            None | Some(RepairState::Unreferenced) => return Ok(()),
            Some(RepairState::Pending) => {}
            Some(RepairState::Lost) => {
                let text = match name.fragment_index() {
                    Some(_) => format!("too few intact fragments are left to rebuild {name}"),
                    None => format!("no disk has a good replica of {name}"),
                };
                return Err(Error::new(Code::ChunkMissing, text));
            }
        }
    }
    let text = format!("disk {id} has not repaired {name} yet, and keeps trying");
    Err(Error::new(Code::Busy, text))
}
