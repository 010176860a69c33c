//! Paces *moves*: backfill that restores no redundancy, as for balancing or a drain.
//!
//! While this dataserver or the source of a copy serves clients, moves run in short bursts, and each burst is followed
//! by a rest that is proportional to the time it took. They therefore take the same share of fast and slow hardware.
//! Without clients they run at full speed.

use super::fetch::{self, ExpectedChunk, Outcome, Priority};
use crate::disk::Disk;
use crate::node::Node;
use quarry_common::ids::{DiskId, Epoch, PgId};
use quarry_common::map::backfill::{all_before, covers, may_backfill};
use quarry_common::map::{ClusterMap, DiskState, Member, MemberState, Row};
use quarry_common::sync::lock;
use quarry_common::wire::meta::balance::MovePace;
use quarry_common::wire::meta::workers::ClusterActivity;
use quarry_common::worker::{Pace, Progress, Unit, Worker};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A burst starts copies for this long, or until it has this many bytes. Small chunks share their syncs.
const BURST_FOR: Duration = Duration::from_millis(200);
const BURST_LEN: u64 = 16 << 20;

/// The longest rest. A burst only implies a longer one if it has waited for a timeout.
const REST_MAX: Duration = Duration::from_secs(120);

/// How often a waiting copy checks whether it may start.
const POLL_EVERY: Duration = Duration::from_millis(100);

/// How long the leader's view of the other servers is trusted. Without one, all backfill counts as repair.
const ACTIVITY_VALID_FOR: Duration = Duration::from_secs(15);

/// Alternates bursts of copies with rests.
#[derive(Debug, Default)]
struct DutyCycle {
    burst: Option<Burst>,
    /// The latest finished burst, which decides the length of the rest.
    previous: Option<Burst>,
}

#[derive(Debug)]
struct Burst {
    began_at: Instant,
    len: u64,
    running: usize,
    /// When the latest copy ended.
    ended_at: Instant,
}

impl Burst {
    fn is_open(&self, now: Instant) -> bool {
        now < self.began_at + BURST_FOR && self.len < BURST_LEN
    }

    /// When the rest after this burst ends.
    fn rested_at(&self, pace: MovePace) -> Instant {
        let percent = u32::from(u8::from(pace));
        let rest = (self.ended_at - self.began_at) * (100 - percent) / percent;
        self.ended_at + rest.min(REST_MAX)
    }
}

impl DutyCycle {
    /// Starts a copy of `len` bytes if it may run now.
    fn try_start(&mut self, len: u32, pace: MovePace, now: Instant) -> bool {
        let is_over = |burst: &mut Burst| burst.running == 0 && !burst.is_open(now);
        if let Some(burst) = self.burst.take_if(is_over) {
            self.previous = Some(burst);
        }
        let is_resting = |burst: &Burst| now < burst.rested_at(pace);
        if self.burst.is_none() && self.previous.as_ref().is_some_and(is_resting) {
            return false;
        }
        let burst = self.burst.get_or_insert(Burst {
            began_at: now,
            len: 0,
            running: 0,
            ended_at: now,
        });
        let is_open = burst.is_open(now);
        if is_open {
            burst.len += u64::from(len);
            burst.running += 1;
        }
        is_open
    }

    fn finish(&mut self, now: Instant) {
        if let Some(burst) = &mut self.burst {
            burst.running -= 1;
            burst.ended_at = now;
        }
    }
}

/// Paces the moves to all disks of a dataserver, which share its processors and network.
#[derive(Debug, Default)]
pub struct MoveThrottle(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    cycle: DutyCycle,
    activity: Option<(Instant, ClusterActivity)>,
    /// The results of [`only_moves`] for the current activity, each with the epoch of its map.
    only_moves: BTreeMap<DiskId, (Epoch, bool)>,
    /// The pace of each disk's latest copy.
    paces: BTreeMap<DiskId, Pace>,
}

/// A copy that belongs to a burst.
struct InBurst<'a>(&'a MoveThrottle);

impl Drop for InBurst<'_> {
    fn drop(&mut self) {
        self.0.state().cycle.finish(Instant::now());
    }
}

impl MoveThrottle {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// The disks that were down in the leader's latest view.
    pub(super) fn down(&self) -> Vec<DiskId> {
        let state = self.state();
        let activity = state.activity.as_ref();
        activity.map_or_else(Vec::new, |(_, activity)| activity.down.clone())
    }

    /// Takes the leader's view of the other servers.
    pub fn set_activity(&self, activity: ClusterActivity) {
        let mut state = self.state();
        if (state.activity.as_ref()).is_none_or(|(_, old)| old.down != activity.down) {
            state.only_moves.clear();
        }
        state.activity = Some((Instant::now(), activity));
    }
}

impl State {
    /// Whether a copy to `disk` is a move that would disturb clients.
    fn must_yield(
        &mut self,
        map: &ClusterMap,
        disk: DiskId,
        source: Option<DiskId>,
        has_clients: bool,
    ) -> bool {
        let is_valid = |(at, _): &&(Instant, ClusterActivity)| at.elapsed() < ACTIVITY_VALID_FOR;
        let Some((_, activity)) = self.activity.as_ref().filter(is_valid) else {
            return false;
        };
        let source = source.and_then(|source| map.topology.disks.get(&source));
        if !has_clients && !source.is_some_and(|source| activity.busy.contains(&source.server)) {
            return false;
        }
        match self.only_moves.get(&disk) {
            Some((epoch, known)) if *epoch == map.epoch => *known,
            _ => {
                let found = only_moves(map, disk, &activity.down);
                self.only_moves.insert(disk, (map.epoch, found));
                found
            }
        }
    }
}

/// Whether all groups that `disk` backfills are fully redundant without it. The answer is for the whole disk, because
/// resting moves would occupy the copy slots that a repair needs.
fn only_moves(map: &ClusterMap, disk: DiskId, down: &[DiskId]) -> bool {
    let is_up = |other: DiskId| {
        let known = map.topology.disks.get(&other);
        known.is_some_and(|known| known.state != DiskState::Out) && !down.contains(&other)
    };
    map.rows.iter().all(|(pool, rows)| {
        rows.iter().zip(0..).all(|(row, pg)| {
            let pg = PgId(pg);
            is_redundant_without(row, disk, is_up) || !may_backfill(map, *pool, pg, disk)
        })
    })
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
    let source = sources.iter().copied().find(|source| *source != id);
    let turn = wait_for_turn(node, id, source, wanted.len).await;
    let len = wanted.len;
    let reserve = move |disk: &Disk| disk.reserve_for_background(len);
    match node.turns.take(disk, reserve).await {
        Ok(_reservation) => fetch::fetch(node, disk, wanted, sources, turn.priority()).await,
        Err(error) => Outcome::Later(error),
    }
}

/// The permission for one copy, which lasts until it is dropped.
pub(super) struct Turn<'a>(Option<InBurst<'a>>);

impl Turn<'_> {
    /// A copy within a burst needs no further throttling.
    pub(super) fn priority(&self) -> Priority {
        match self.0 {
            Some(_) => Priority::Now,
            None => Priority::Paced,
        }
    }
}

/// Waits until backfill may copy `len` bytes from `source` to the disk `id`.
pub(super) async fn wait_for_turn(
    node: &Node,
    id: DiskId,
    source: Option<DiskId>,
    len: u32,
) -> Turn<'_> {
    loop {
        {
            let (map, has_clients) = (node.membership.map(), node.pace.has_clients());
            let mut state = node.moves.state();
            if !state.must_yield(&map, id, source, has_clients) {
                state.paces.insert(id, node.pace.current());
                return Turn(None);
            }
            let pace = state.activity.as_ref().map(|(_, activity)| activity.pace);
            let pace = pace.unwrap_or_default();
            state.paces.insert(id, Pace::PercentOfTime(pace.into()));
            if state.cycle.try_start(len, pace, Instant::now()) {
                return Turn(Some(InBurst(&node.moves)));
            }
        }
        tokio::time::sleep(POLL_EVERY).await;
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
        let pace = node.moves.state().paces.get(&self.disk).copied();
        let pace = pace.filter(|_| left > 0).unwrap_or(Pace::OnDemand);
        self.worker.set_pace(pace);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::map::{EpochRange, Holder};

    /// The per mille of an hour in which copies run, if 16 always wait and each takes `takes`.
    fn per_mille_of_time(len: u32, takes: Duration, pace: MovePace) -> u32 {
        const STEP: Duration = Duration::from_millis(10);
        const STEPS: u32 = 360_000;
        let (mut cycle, start) = (DutyCycle::default(), Instant::now());
        let (mut ends, mut busy): (Vec<Instant>, u32) = (Vec::new(), 0);
        for step in 0..STEPS {
            let now = start + STEP * step;
            while ends.first().is_some_and(|end| *end <= now) {
                cycle.finish(ends.remove(0));
            }
            while ends.len() < 16 && cycle.try_start(len, pace, now) {
                ends.push(now + takes);
            }
            busy += u32::from(!ends.is_empty());
        }
        busy * 1_000 / STEPS
    }

    #[test]
    fn moves_take_the_same_share_of_slow_and_fast_hardware() {
        for (len, millis) in [(4_096, 10), (4_096, 500), (64 << 20, 30), (64 << 20, 4_000)] {
            for percent in [5, 50, 100] {
                let pace = MovePace::try_from(percent).unwrap();
                let share = per_mille_of_time(len, Duration::from_millis(millis), pace);
                assert!(
                    share.abs_diff(10 * u32::from(percent)) <= 2 + u32::from(percent) / 4,
                    "{len} B in {millis} ms at {percent}%: {share}"
                );
            }
        }
    }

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
