//! Has disks replace their bad replicas, and then reads all replicas of those chunks again.

use super::disks::{Location, PoolAccess};
use super::examine::{Checker, task_failed};
use super::judge::Finding;
use super::report::{FileState, ProblemKind};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ChunkId, DiskId, PoolId};
use quarry_common::map::MemberState;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::task::JoinSet;

/// The limit on concurrent repairs of a batch.
const REPAIRS_AT_ONCE: usize = 16;

/// Reading the replicas again can reveal further bad ones, which get a pass of their own.
const PASSES: usize = 2;

/// One replica to repair: the positions of its finding and of its entry there, its location and its chunk.
type Repair = (usize, usize, Location, ChunkId);

impl Checker {
    /// Repairs the replicas in `findings`, and records the outcome there.
    pub async fn repair_all(
        self: &Arc<Self>,
        pool: PoolId,
        findings: &mut [Finding],
    ) -> Result<()> {
        for _ in 0..PASSES {
            let repairs = pending(findings);
            let ids: BTreeSet<ChunkId> = repairs.iter().map(|repair| repair.3).collect();
            if ids.is_empty() {
                break;
            }
            let (access, _) = self.lookup(pool, Vec::new()).await?;
            self.request(&access, repairs, findings).await?;
            let (access, chunks) = self.lookup(pool, ids.iter().copied().collect()).await?;
            let after = self.examine(access, &chunks, true).await?;
            let after = after.into_iter().map(|after| (after.chunk.chunk, after));
            let mut after: BTreeMap<ChunkId, Finding> = after.collect();
            for finding in findings.iter_mut() {
                let id = finding.chunk.chunk;
                if ids.contains(&id) {
                    finding.update(after.remove(&id));
                }
            }
        }
        Ok(())
    }

    /// Tells the disks about the chunks that have no intact replica, as a failed read does. They quarantine their replicas,
    /// so that the status counts the loss.
    pub async fn report_losses(
        self: &Arc<Self>,
        access: &PoolAccess,
        findings: &[Finding],
    ) -> Result<()> {
        let is_lost = |finding: &&Finding| matches!(finding.effect(), Some((FileState::Lost, _)));
        let mut lost: Vec<Finding> = findings.iter().filter(is_lost).cloned().collect();
        self.request(access, pending(&lost), &mut lost).await
    }

    async fn request(
        self: &Arc<Self>,
        access: &PoolAccess,
        repairs: Vec<Repair>,
        findings: &mut [Finding],
    ) -> Result<()> {
        let mut waiting = repairs.into_iter();
        let mut running = JoinSet::new();
        loop {
            while running.len() < REPAIRS_AT_ONCE
                && let Some((finding, replica, location, chunk)) = waiting.next()
            {
                let bad = &mut findings[finding].bad[replica];
                // A corrupt replica needs the request all the same, which quarantines it.
                if bad.kind != ProblemKind::Corrupt && is_backfilling(access, location.0, chunk)? {
                    let text = "the disk is still backfilling this placement group: check again when 'quarry status' shows that it is done";
                    bad.repair_error = Some(Error::new(Code::NotYet, text));
                    continue;
                }
                let checker = Arc::clone(self);
                let access = access.clone();
                running.spawn(async move {
                    let result = checker.disks.repair(&access, location, chunk).await;
                    (finding, replica, result)
                });
            }
            let Some(done) = running.join_next().await else {
                return Ok(());
            };
            let (finding, replica, result) = done.map_err(task_failed)?;
            findings[finding].bad[replica].repair_error = result.err();
        }
    }
}

fn is_backfilling(access: &PoolAccess, disk: DiskId, chunk: ChunkId) -> Result<bool> {
    let (_, row) = access.map.locate(access.pool, chunk)?;
    let mut members = row.members.iter().flatten();
    Ok(members.any(|member| member.disk == disk && member.state == MemberState::Filling))
}

/// The replicas that are neither repaired nor have failed to be. A misplaced one is a source, and its own disk deletes
/// it once the members have the chunk.
fn pending(findings: &[Finding]) -> Vec<Repair> {
    let mut repairs = Vec::new();
    for (at, finding) in findings.iter().enumerate() {
        // The request would only wait for the disks that did not answer.
        if !finding.has_enough_sources() && !finding.unasked.is_empty() {
            continue;
        }
        for (index, replica) in finding.bad.iter().enumerate() {
            let is_open = !replica.repaired && replica.repair_error.is_none();
            if let Some(disk) = replica.disk
                && is_open
                && replica.kind != ProblemKind::Misplaced
            {
                repairs.push((at, index, (disk, replica.fragment), replica.chunk));
            }
        }
    }
    repairs
}
