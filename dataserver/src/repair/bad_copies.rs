//! Repairs bad and missing copies on a disk that is a complete member.
//!
//! Repair is triggered by a scrub, a read that finds damage, a reader's report, a file that is
//! missing at startup, or a quarantine marker. A copy is verified before it is quarantined, and is kept until
//! its replacement has been read back.

use super::backlog::RepairState;
use super::core::Group;
use super::fetch::{self, ExpectedChunk, Outcome, Priority, is_held};
use super::fragments;
use super::worker::referenced;
use crate::disk::{ChunkName, Disk};
use crate::metaservers::Metaservers;
use crate::node::Node;
use crate::read::replica_info;
use quarry_common::ids::{ChunkId, DiskId, ServerId};
use quarry_common::map::{ClusterMap, MemberState, Row};
use quarry_common::task;
use quarry_common::wire::data::{ReplicaInfo, ReplicaState};
use quarry_common::worker::{Pace, Progress, Unit};
use quarry_common::{Code, Error, Result};
use rand::seq::SliceRandom;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// How often bad copies are checked without a trigger.
const CHECK_EVERY: Duration = Duration::from_secs(10);

/// The shortest pause between two rounds without a trigger.
const CHECK_EVERY_MIN: Duration = Duration::from_millis(250);

/// How many missing chunks are checked with the metaservers in one batch.
const MISSING_AT_ONCE: usize = 256;

/// The timeouts for disks outside the placement group: for each one, and for all of them.
const FORMER_ANSWERS_WITHIN: Duration = Duration::from_millis(500);
const FORMER_ASKED_FOR: Duration = Duration::from_secs(5);

/// How to find the length and CRC of the replacement for a bad or missing replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    /// Use those of this replica on another disk, unless more bytes are committed.
    Copy(ReplicaInfo),
    /// Ask the metaservers. If the chunk is not referenced yet, use those of this replica on another disk.
    AskOr(ReplicaInfo),
    /// Ask the metaservers. If the chunk is not referenced, fetch nothing.
    Ask,
}

/// Decides from the local replica and those on the disks that responded. A missing replica always needs the
/// metaservers, because garbage collection may have deleted it here before deleting it on the other disks.
fn decide(own: Option<ReplicaInfo>, others: &[ReplicaInfo]) -> Decision {
    let Some(own) = own else {
        return Decision::Ask;
    };
    let good = others
        .iter()
        .filter(|info| info.state != ReplicaState::SetAside);
    let longest = good.max_by_key(|info| info.len);
    match longest {
        // The local replica's length is unknown, so even the longest reported replica may be too short.
        Some(info) if info.len > 0 && own.len == 0 => Decision::AskOr(*info),
        // This replacement keeps any flushes that are yet to be committed.
        Some(info) if info.len > 0 && own.len <= info.len => Decision::Copy(*info),
        Some(_) | None => Decision::Ask,
    }
}

/// Verifies suspects and replaces bad copies until it is dropped. Cancel-safe.
pub async fn run(node: Arc<Node>, disk: Disk, metaservers: Metaservers) {
    let id = disk.identity().disk;
    let worker = node.workers.register_for_disk("repair", id, Pace::OnDemand);
    let (mut suspected, mut added) = (node.suspects.subscribe(), node.backlog.subscribe());
    loop {
        // In batches, so that chunks which a reader has asked for come before the rest.
        let missing = disk.take_missing(MISSING_AT_ONCE);
        let has_more = missing.len() == MISSING_AT_ONCE;
        for name in suspects(&node, &disk)
            .await
            .into_iter()
            .chain(disk.bad_copies())
            .chain(missing)
        {
            node.backlog.add(id, name);
        }
        added.mark_unchanged();
        let due = node.backlog.due(id, Instant::now());
        let total = Some(due.len() as u64);
        // A server that does not answer is not asked again for each chunk.
        let mut silent = HashSet::new();
        for (done, name) in (0..).zip(due) {
            let unit = Unit::Chunks;
            worker.set_progress(Some(Progress { done, total, unit }));
            let outcome = if name.fragment_index().is_some() {
                let repair =
                    fragments::replace::repair(&node, &disk, &metaservers, name, &mut silent);
                Box::pin(repair).await
            } else {
                repair_copy(&node, &disk, &metaservers, name, &mut silent).await
            };
            worker.record(Ok(()));
            note(&node, id, name, outcome);
        }
        worker.set_progress(None);
        let lost = node.backlog.lost(id).into_iter();
        node.tally
            .set_lost(id, lost.map(|name| (name.pool, name.chunk)));
        if has_more {
            continue;
        }
        let until_next = node.backlog.next_due(id).map_or(CHECK_EVERY, |at| {
            at.saturating_duration_since(Instant::now())
        });
        // The senders live as long as the node.
        tokio::select! {
            _ = suspected.changed() => {}
            _ = added.changed() => {}
            () = tokio::time::sleep(until_next.clamp(CHECK_EVERY_MIN, CHECK_EVERY)) => {}
        }
    }
}

/// Enters the outcome of an attempt into the backlog.
fn note(node: &Node, disk: DiskId, name: ChunkName, outcome: Result<RepairOutcome>) {
    let state = match outcome {
        Ok(RepairOutcome::Done) => return node.backlog.remove(disk, name),
        Ok(RepairOutcome::Nobodys) => Some(RepairState::Unreferenced),
        Ok(RepairOutcome::Lost) => {
            if node.backlog.state(disk, name) != Some(RepairState::Lost) {
                tracing::error!("{name} is referenced and lost: no disk can supply it");
            }
            Some(RepairState::Lost)
        }
        Err(error) => {
            tracing::debug!("cannot repair {name} on disk {disk} yet: {error}");
            None
        }
    };
    node.backlog.postpone(disk, name, state, Instant::now());
}

/// Verifies the replicas that failed a read. Returns those that are bad, missing or shorter than the read required.
async fn suspects(node: &Node, disk: &Disk) -> Vec<ChunkName> {
    let looking = disk.clone();
    let names = node.suspects.take(disk.identity().disk);
    let look = move || {
        let is_bad = |(name, end): &(ChunkName, u32)| match is_good(&looking, *name, *end) {
            Ok(good) => !good,
            Err(error) => {
                tracing::warn!("cannot verify {name}: {error}");
                false
            }
        };
        let bad = names.into_iter().filter(is_bad);
        bad.map(|(name, _)| name).collect()
    };
    task::spawn_blocking(look).await.unwrap_or_default()
}

/// Whether a copy is good, and has the bytes up to `end`.
fn is_good(disk: &Disk, name: ChunkName, end: u32) -> Result<bool> {
    if !disk.verify(name.pool, name.chunk)? {
        return Ok(false);
    }
    let found = disk.stat(name.pool, name.chunk)?;
    Ok(found.is_some_and(|found| found.len >= end))
}

/// The result of a repair attempt.
pub(crate) enum RepairOutcome {
    /// The replica is good, or is not needed on this disk.
    Done,
    /// The replica is bad and unreferenced, and is left to garbage collection.
    Nobodys,
    /// The chunk is referenced, and no disk can supply it.
    Lost,
}

/// Replaces one copy if it is bad or missing and should be here.
async fn repair_copy(
    node: &Node,
    disk: &Disk,
    metaservers: &Metaservers,
    name: ChunkName,
    silent: &mut HashSet<ServerId>,
) -> Result<RepairOutcome> {
    let ChunkName { pool, chunk } = name;
    let map = node.membership.map();
    let (pg, row) = map.locate(pool, chunk)?;
    let id = disk.identity().disk;
    match state_of(row, id) {
        Some(MemberState::Complete) => {}
        // Backfill finds the missing chunks. This repair is retried until the member is complete.
        Some(MemberState::Filling) => {
            return Err(Error::new(
                Code::Busy,
                "its placement group is being backfilled",
            ));
        }
        // The disk is not a member, so the replica is left to cleanup.
        None => return Ok(RepairOutcome::Done),
    }
    let look = move |disk: &Disk| disk.stat(pool, chunk);
    let own = node.turns.take(disk, look).await?.map(replica_info);
    let state = own.map(|own| own.state);
    // An unreferenced chunk may still be committed later. A failed read then triggers its repair again.
    let nobodys = || match state {
        Some(ReplicaState::SetAside) => RepairOutcome::Nobodys,
        Some(ReplicaState::Sealed | ReplicaState::Open) | None => RepairOutcome::Done,
    };
    let sources = row.sources();
    let group = (pool, pg);
    let of = |info: ReplicaInfo| ExpectedChunk {
        pool,
        chunk,
        len: info.len,
        crc: info.crc,
    };
    let wanted = match state {
        // The stored bytes are intact, but recovery at startup may have found fewer than were acknowledged.
        Some(ReplicaState::Sealed) => match committed(node, metaservers, group, chunk).await? {
            Some(wanted) => wanted,
            None => return Ok(nobodys()),
        },
        Some(ReplicaState::Open) => {
            return Err(Error::new(Code::Busy, "it is being written"));
        }
        Some(ReplicaState::SetAside) | None => {
            let (others, silent) = ask_others(node, &map, row, id, name).await;
            match decide(own.filter(|_| !disk.is_missing(pool, chunk)), &others) {
                // Recovery may have cut both replicas back to an earlier flush.
                Decision::Copy(info) => committed(node, metaservers, group, chunk)
                    .await?
                    .filter(|committed| committed.len > info.len)
                    .unwrap_or_else(|| of(info)),
                Decision::AskOr(info) => {
                    let committed = committed(node, metaservers, group, chunk).await?;
                    committed.unwrap_or_else(|| of(info))
                }
                Decision::Ask => match committed(node, metaservers, group, chunk).await? {
                    Some(wanted) => wanted,
                    None => return silent.map_or_else(|| Ok(nobodys()), Err),
                },
            }
        }
    };
    match fetch::fetch(node, disk, wanted, &sources, Priority::Paced).await {
        Outcome::Stored => Ok(RepairOutcome::Done),
        Outcome::Later(error) => Err(error),
        Outcome::Nobody if is_held(node, disk, wanted).await? => Ok(RepairOutcome::Done),
        // Ask again before declaring it lost: it may have become unreferenced and been deleted everywhere.
        Outcome::Nobody => match committed(node, metaservers, group, chunk).await? {
            // The longer replica that was chosen may be torn like this one.
            Some(shorter)
                if shorter.len < wanted.len
                    && fetch::fetch(node, disk, shorter, &sources, Priority::Paced).await
                        == Outcome::Stored =>
            {
                Ok(RepairOutcome::Done)
            }
            Some(wanted) if is_assembled(node, disk, own, wanted, &map, row).await? => {
                Ok(RepairOutcome::Done)
            }
            Some(wanted) if is_good_again(node, disk, wanted).await? => Ok(RepairOutcome::Done),
            Some(wanted) => {
                let former = former(node, &map, &sources, name, silent).await;
                match fetch::fetch(node, disk, wanted, &former, Priority::Paced).await {
                    Outcome::Stored => Ok(RepairOutcome::Done),
                    Outcome::Later(error) => Err(error),
                    Outcome::Nobody => Ok(RepairOutcome::Lost),
                }
            }
            None => Ok(nobodys()),
        },
    }
}

/// Whether the chunk could be put together from the intact blocks of damaged replicas.
async fn is_assembled(
    node: &Node,
    disk: &Disk,
    own: Option<ReplicaInfo>,
    wanted: ExpectedChunk,
    map: &ClusterMap,
    row: &Row,
) -> Result<bool> {
    // A longer replica may have flushes that are yet to be committed, which `is_good_again` keeps.
    if own.is_some_and(|own| own.len > wanted.len)
        || node.doomed.contains(wanted.pool, wanted.chunk)
    {
        return Ok(false);
    }
    // A disk that is out may not answer, and would be waited for with every block.
    let mut sources = row.sources();
    sources.retain(|source| !fetch::is_out(map, *source));
    Box::pin(fetch::assemble(node, disk, wanted, &sources)).await
}

/// Rechecks the local quarantined replica of a chunk that no other disk can supply, and returns whether its first
/// `wanted.len` bytes are intact. A power cut during a seal can leave the same damage on every replica.
///
/// # Errors
/// Those of the index.
pub async fn is_good_again(node: &Node, disk: &Disk, wanted: ExpectedChunk) -> Result<bool> {
    let ExpectedChunk {
        pool, chunk, len, ..
    } = wanted;
    let look = move |disk: &Disk| disk.reconsider(pool, chunk, len);
    Ok(node.turns.take(disk, look).await? && is_held(node, disk, wanted).await?)
}

/// The committed length and CRC of a chunk according to the metaservers; `None` if it is unreferenced.
///
/// # Errors
/// Those of the metaservers.
pub async fn committed(
    node: &Node,
    metaservers: &Metaservers,
    group: Group,
    chunk: ChunkId,
) -> Result<Option<ExpectedChunk>> {
    let (page, _) = referenced(node, metaservers.clone(), group, Some(chunk)).await?;
    let found = page.into_iter().find(|found| found.chunk == chunk);
    Ok(found.map(|found| ExpectedChunk {
        pool: group.0,
        chunk,
        len: found.len,
        crc: found.crc,
    }))
}

fn state_of(row: &Row, disk: DiskId) -> Option<MemberState> {
    let mut members = row.members.iter().flatten();
    let member = members.find(|member| member.disk == disk);
    member.map(|member| member.state)
}

/// Asks the row's other disks about a chunk. Returns their replicas, and the last error if a disk failed to respond.
async fn ask_others(
    node: &Node,
    map: &ClusterMap,
    row: &Row,
    own: DiskId,
    name: ChunkName,
) -> (Vec<ReplicaInfo>, Option<Error>) {
    let mut found = Vec::new();
    let mut silent = None;
    for disk in row.sources().into_iter().filter(|disk| *disk != own) {
        match fetch::stat(node, map, disk, (name.pool, name.chunk)).await {
            Ok(info) => found.extend(info),
            Err(error) => silent = Some(error),
        }
    }
    (found, silent)
}

/// Finds disks outside the placement group that have the chunk. A former member may, because it deletes a chunk only
/// when all members have it. The search has a time limit, so each attempt uses a new random order.
async fn former(
    node: &Node,
    map: &ClusterMap,
    sources: &[DiskId],
    name: ChunkName,
    silent: &mut HashSet<ServerId>,
) -> Vec<DiskId> {
    let all = map.topology.disks.keys().copied();
    let mut others: Vec<DiskId> = all.filter(|disk| !sources.contains(disk)).collect();
    others.shuffle(&mut rand::rng());
    let mut found = Vec::new();
    let begun = Instant::now();
    for disk in others {
        let Some(server) = map.topology.disks.get(&disk).map(|disk| disk.server) else {
            continue;
        };
        if silent.contains(&server) {
            continue;
        }
        let asking = fetch::stat(node, map, disk, (name.pool, name.chunk));
        match timeout(FORMER_ANSWERS_WITHIN, asking).await {
            Ok(Ok(has)) => found.extend(has.map(|_| disk)),
            // The server may only lack this disk or be unable to use it now, so its other disks are still asked.
            Ok(Err(error)) if error.code != Code::Disconnected => {}
            Ok(Err(_)) | Err(_) => drop(silent.insert(server)),
        }
        if begun.elapsed() > FORMER_ASKED_FOR {
            break;
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::checksum::Crc;

    #[test]
    fn the_longest_good_copy_replaces_a_bad_one_unless_that_was_longer() {
        let info = |len, state| ReplicaInfo {
            len,
            crc: Crc(len),
            state,
        };
        use ReplicaState::{Open, Sealed, SetAside};
        let bad = Some(info(10, SetAside));
        let copy = |len, state| Decision::Copy(info(len, state));
        let cases = [
            (bad, vec![info(10, Sealed)], copy(10, Sealed)),
            (
                bad,
                vec![info(10, Open), info(20, Sealed)],
                copy(20, Sealed),
            ),
            (bad, vec![info(9, Sealed)], Decision::Ask),
            (bad, vec![info(20, SetAside)], Decision::Ask),
            (bad, vec![], Decision::Ask),
            (bad, vec![info(0, Open)], Decision::Ask),
            (
                Some(info(0, SetAside)),
                vec![info(5, Sealed), info(9, Sealed)],
                Decision::AskOr(info(9, Sealed)),
            ),
            (Some(info(0, SetAside)), vec![], Decision::Ask),
            (None, vec![info(7, Sealed), info(3, Open)], Decision::Ask),
        ];
        for (own, others, expected) in cases {
            assert_eq!(decide(own, &others), expected, "{own:?} {others:?}");
        }
    }
}
