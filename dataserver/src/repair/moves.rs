//! Paces *moves*: backfill that restores no redundancy, as for balancing or a drain.
//!
//! A move starts once the budgets of the receiving disk and of one source have admitted it.

use super::core::Group;
use super::fetch::{self, ExpectedChunk, Outcome, Priority};
use super::filling::row_of;
use crate::disk::Disk;
use crate::node::Node;
use quarry_common::Result;
use quarry_common::ids::{DiskId, Epoch};
use quarry_common::map::backfill::{all_before, covers};
use quarry_common::map::{ClusterMap, Member, MemberState, Row};
use quarry_common::sync::lock;
use quarry_common::wire::Revision;
use quarry_common::wire::data::{BudgetClaim, DataReply, DataRequest};
use quarry_common::wire::meta::workers::ClusterActivity;
use quarry_common::worker::{Pace, Progress, Unit, Worker};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The longest delay before a waiting copy asks again.
const RETRY_MAX: Duration = Duration::from_secs(1);

/// How long the leader's view of the other servers is trusted. Without one, all backfill counts as repair.
const ACTIVITY_VALID_FOR: Duration = Duration::from_secs(15);

/// Classifies backfill as moves or repair, and holds the pace of moves. The disks' budgets enforce that pace.
#[derive(Debug, Default)]
pub struct MoveThrottle(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    activity: ClusterActivity,
    received_at: Option<Instant>,
    /// The results of [`only_moves`] for the current activity, each with the epoch of its map.
    only_moves: BTreeMap<DiskId, (Epoch, bool)>,
}

impl MoveThrottle {
    /// The disks that were down in the leader's latest view.
    pub(crate) fn down(&self) -> Vec<DiskId> {
        lock(&self.0).activity.down.clone()
    }

    /// Takes the leader's view of the other servers.
    pub fn set_activity(&self, activity: ClusterActivity) {
        let mut state = lock(&self.0);
        if state.activity.down != activity.down {
            state.only_moves.clear();
        }
        (state.activity, state.received_at) = (activity, Some(Instant::now()));
    }
}

/// The pace in percent, if the copies to `disk` are moves.
fn pace_of_moves(node: &Node, disk: DiskId) -> Option<u8> {
    let map = node.membership.map();
    let mut state = lock(&node.moves.0);
    state
        .received_at
        .filter(|at| at.elapsed() < ACTIVITY_VALID_FOR)?;
    let are_moves = match state.only_moves.get(&disk) {
        Some((epoch, known)) if *epoch == map.epoch => *known,
        _ => {
            let found = only_moves(
                &map,
                &node.filling.of(&map, disk),
                disk,
                &state.activity.down,
            );
            state.only_moves.insert(disk, (map.epoch, found));
            found
        }
    };
    are_moves.then_some(state.activity.pace.into())
}

/// Whether all groups that `disk` backfills are fully redundant without it. The answer is for the whole disk, because
/// resting moves would occupy the copy slots that a repair needs.
fn only_moves(map: &ClusterMap, groups: &[Group], disk: DiskId, down: &[DiskId]) -> bool {
    let is_up = |other: DiskId| !fetch::is_out(map, other) && !down.contains(&other);
    let mut rows = groups.iter().filter_map(|group| row_of(map, *group));
    rows.all(|row| is_redundant_without(row, disk, is_up))
}

/// Whether as many other disks as the group has positions are up and have everything that `disk` still lacks.
fn is_redundant_without(row: &Row, disk: DiskId, is_up: impl Fn(DiskId) -> bool) -> bool {
    let is_filling = |member: &&Member| member.disk == disk && member.state == MemberState::Filling;
    let Some(own) = row.members.iter().flatten().find(is_filling) else {
        return true;
    };
    let has_all = |other: &DiskId| {
        *other != disk && is_up(*other) && all_before(&covers(row, *other), own.since)
    };
    row.sources().into_iter().filter(has_all).count() >= row.members.len()
}

/// Copies a chunk for backfill, at the pace of a move or of a repair.
pub(super) async fn copy(
    node: &Node,
    disk: &Disk,
    wanted: ExpectedChunk,
    sources: &[DiskId],
) -> Outcome {
    let id = disk.identity().disk;
    let len = wanted.len;
    let full = full_sources(node, id, wanted, sources);
    let (priority, admitted) = wait_for_turn(node, id, &full, len).await;
    let mut sources = sources.to_vec();
    sources.sort_by_key(|source| Some(*source) != admitted);
    let reserve = move |disk: &Disk| disk.reserve_for_background(len);
    match node.turns.take(disk, reserve).await {
        Ok(_reservation) => fetch::fetch(node, disk, wanted, &sources, priority).await,
        Err(error) => Outcome::Later(error),
    }
}

/// The disks among `sources` that are up and have everything that `disk` lacks of the chunk's group.
fn full_sources(
    node: &Node,
    disk: DiskId,
    wanted: ExpectedChunk,
    sources: &[DiskId],
) -> Vec<DiskId> {
    let map = node.membership.map();
    let down = node.moves.down();
    let Ok((_, row)) = map.locate(wanted.pool, wanted.chunk) else {
        return Vec::new();
    };
    let own = row.members.iter().flatten().find(|own| own.disk == disk);
    let is_full = |source: &DiskId| {
        !down.contains(source)
            && !fetch::is_out(&map, *source)
            && own.is_some_and(|own| all_before(&covers(row, *source), own.since))
    };
    sources.iter().copied().filter(is_full).collect()
}

/// Waits until backfill may copy `len` bytes to `disk`. For a move, also returns the source that has admitted it.
pub(super) async fn wait_for_turn(
    node: &Node,
    disk: DiskId,
    sources: &[DiskId],
    len: u32,
) -> (Priority, Option<DiskId>) {
    while let Some(pace) = pace_of_moves(node, disk) {
        let claim = BudgetClaim {
            disk,
            len,
            pace,
            may_wait: false,
        };
        match Box::pin(admit(node, claim, sources)).await {
            Ok(source) => return (Priority::Now, source),
            Err(delay) => tokio::time::sleep(delay).await,
        }
    }
    (Priority::Paced, None)
}

/// Asks the receiving disk, and then one source after another. If none answers, the copy starts and reports the cause.
async fn admit(
    node: &Node,
    own: BudgetClaim,
    sources: &[DiskId],
) -> Result<Option<DiskId>, Duration> {
    node.budgets.admit(own)?;
    let mut shortest = None;
    for &disk in sources {
        // It has just admitted the copy, and would refuse a second one.
        if disk == own.disk {
            continue;
        }
        match ask_source(node, BudgetClaim { disk, ..own }).await {
            Ok(None) => return Ok(Some(disk)),
            Ok(Some(delay)) => shortest = Some(delay.min(shortest.unwrap_or(RETRY_MAX))),
            Err(error) => tracing::debug!("cannot ask disk {disk} to admit a move: {error}"),
        }
    }
    let Some(delay) = shortest else {
        return Ok(None);
    };
    node.budgets.cancel(own);
    Err(delay)
}

/// Returns `None` if the source admits the move, and otherwise when to ask again.
async fn ask_source(node: &Node, claim: BudgetClaim) -> Result<Option<Duration>> {
    if node.disks.find(claim.disk).is_ok() {
        return Ok(node.budgets.admit(claim).err());
    }
    let map = node.membership.map();
    let (disk, server) = map.disk(claim.disk)?;
    let peer = node.dataserver(disk.server, &server.address).await?;
    if peer.connection.revision() < Revision::V4 {
        return Ok(None);
    }
    match node
        .call(disk.server, &server.address, &DataRequest::Budget(claim))
        .await?
    {
        DataReply::Budget(delay) => Ok(delay),
        _ => Err(quarry_common::Error::malformed("unexpected reply type")),
    }
}

/// Shows the backfill of one disk as a worker.
pub(super) struct BackfillWorker {
    pub(super) worker: Worker,
    disk: DiskId,
    left: u64,
    done: u64,
}

impl BackfillWorker {
    pub(super) fn register(node: &Node, name: &'static str, disk: DiskId) -> BackfillWorker {
        BackfillWorker {
            worker: (node.workers).register_for_disk(name, disk, Pace::OnDemand),
            disk,
            left: 0,
            done: 0,
        }
    }

    /// Updates the pace and the progress, given the number of groups that are still to be backfilled.
    pub(super) fn update(&mut self, node: &Node, groups: usize) {
        let left = groups as u64;
        if left == 0 && self.left > 0 {
            self.worker.record(Ok(()));
        }
        self.done = match left {
            0 => 0,
            _ => self.done + self.left.saturating_sub(left),
        };
        self.left = left;
        self.worker.set_progress((left > 0).then_some(Progress {
            done: self.done,
            total: Some(self.done + left),
            unit: Unit::Groups,
        }));
        let pace = match left {
            0 => Pace::OnDemand,
            _ => pace_of_moves(node, self.disk)
                .map_or_else(|| node.pace.current(), Pace::PercentOfTime),
        };
        self.worker.set_pace(pace);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::map::{EpochRange, Holder};

    #[test]
    fn a_copy_is_a_move_only_while_all_replicas_are_up() {
        let member = |disk, state, since| {
            Some(Member {
                disk: DiskId(disk),
                state,
                since: Epoch(since),
            })
        };
        let row = |first| Row {
            members: vec![
                member(1, MemberState::Complete, 1),
                member(2, MemberState::Complete, 1),
                member(4, MemberState::Filling, 9),
            ],
            holders: vec![Holder {
                disk: DiskId(3),
                covers: vec![EpochRange {
                    first: Epoch(first),
                    last: Epoch(8),
                }],
            }],
            ..Row::default()
        };
        assert!(is_redundant_without(&row(0), DiskId(4), |_| true));
        for down in 1..=3 {
            let is_up = |disk| disk != DiskId(down);
            assert!(!is_redundant_without(&row(0), DiskId(4), is_up));
        }
        let substitute = row(5);
        assert!(!is_redundant_without(&substitute, DiskId(4), |_| true));
    }
}
