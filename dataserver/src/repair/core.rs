//! Plans the backfill of the replicated placement groups that a disk has joined, without IO.
//!
//! A backfilling member is complete when it has every chunk that its sources list, and the epochs
//! that those listings cover, together with its own, include all epochs before it joined. Every
//! listing carries the group's epoch, and a change of members restarts the group's backfill. The
//! member then asks the metaservers which chunks are referenced: a source may have lost some, and a
//! listed chunk that no disk can supply may be garbage. A disk that returns to its group lists
//! all sources instead, and asks only if that leaves a doubt.
//!
//! [`super::worker`] reports maps, pages and copies through the `handle_*` functions, and executes
//! the actions that [`Core::next`] returns.

mod backfill;

use self::backfill::{Backfill, Choice, MissingChunk, Step, complete, sources};
use super::fetch::{ExpectedChunk, Outcome};
use super::filling::{groups_of, row_of};
use quarry_common::ids::{ChunkId, DiskId, Epoch, PgId, PoolId, ShardId};
use quarry_common::map::backfill::covers;
use quarry_common::map::{ClusterMap, MemberState};
use quarry_common::wire::data::{ListChunks, ListedChunk, ReplicaInfo};
use quarry_common::wire::meta::{CommittedChunk, Complete};
use quarry_common::{Code, Error};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A placement group of a pool.
pub type Group = (PoolId, PgId);

/// Limit on concurrent listings.
const LISTS_MAX: usize = 4;

/// Limit on placement groups whose referenced chunks are requested from the metaservers at once.
const ASKS_MAX: usize = 4;

/// Placement groups per listing. Groups that two disks share are listed together, but few enough
/// that the first finishes soon.
const GROUPS_PER_LIST: usize = 64;

/// Limit on concurrent copies.
pub const COPIES_MAX: usize = 16;

/// Above this many queued copies, no further page is requested. A page may bring twice as many.
const WAITING_MAX: usize = 8_192;

/// Above this many queued copies, no further referenced chunks are requested. Some copies may wait
/// for a long time, and must not hold up finished groups.
const WAITING_IN_ALL_MAX: usize = 8 * WAITING_MAX;

/// How long a source is skipped after it fails to reply.
const QUIET_FOR: Duration = Duration::from_secs(2);

/// The retry delay for a failed copy.
const AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The delay before resending a report that had no effect.
const REPORT_EVERY: Duration = Duration::from_secs(3);

/// While other groups are unfinished, completions are collected for this long.
const BATCH_FOR: Duration = Duration::from_millis(500);

/// An action for the IO layer. Each ends with a call to the function that it names.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Ask a source for a page, then [`Core::handle_page`] or [`Core::handle_list_failure`].
    List(u64, ListChunks),
    /// Copy a chunk from one of the sources, then [`Core::handle_copy`].
    Copy {
        /// The group.
        group: Group,
        /// The epoch of its row.
        epoch: Epoch,
        /// The chunk.
        wanted: ExpectedChunk,
        /// The sources, in order of preference.
        sources: Vec<DiskId>,
    },
    /// Ask the metaservers for the group's referenced chunks, then [`Core::handle_committed`] or
    /// [`Core::handle_ask_failure`].
    Ask {
        /// The group.
        group: Group,
        /// The epoch of its row.
        epoch: Epoch,
        /// Where the page begins.
        from: Option<ChunkId>,
    },
    /// Report to the metaservers that these backfills are complete.
    Report(Vec<Complete>),
}

/// A listing in progress.
#[derive(Debug)]
struct Listing {
    wanted: ListChunks,
    on_its_way: bool,
}

/// Whether a cursor of the metaservers' listing stands for the start of a further shard instead of a chunk.
fn starts_shard(cursor: ChunkId) -> bool {
    cursor.sequence() == 0 && cursor.shard() != ShardId::FIRST
}

/// The backfill planner of one disk.
#[derive(Debug)]
pub struct Core {
    disk: DiskId,
    fills: BTreeMap<Group, Backfill>,
    lists: BTreeMap<u64, Listing>,
    lists_ever: u64,
    copies: usize,
    quiet_until: BTreeMap<DiskId, Duration>,
    lost: BTreeSet<(PoolId, ChunkId)>,
    /// When the next batch of completions is due.
    report_at: Duration,
}

impl Core {
    /// Creates an idle planner for `disk`.
    pub fn new(disk: DiskId) -> Core {
        Core {
            disk,
            fills: BTreeMap::new(),
            lists: BTreeMap::new(),
            lists_ever: 0,
            copies: 0,
            quiet_until: BTreeMap::new(),
            lost: BTreeSet::new(),
            report_at: Duration::ZERO,
        }
    }

    /// The number of groups that are being backfilled.
    pub fn backfilling(&self) -> usize {
        self.fills.len()
    }

    /// Returns the referenced chunks that no source could supply since the last call.
    pub fn take_lost(&mut self) -> BTreeSet<(PoolId, ChunkId)> {
        std::mem::take(&mut self.lost)
    }

    /// Updates the groups to backfill, and their sources, from a new map.
    pub fn handle_map(&mut self, map: &ClusterMap) {
        self.handle_groups(map, &groups_of(map, self.disk));
    }

    /// Like [`Core::handle_map`], for a caller that knows the groups which the disk should backfill.
    #[doc(hidden)]
    pub fn handle_groups(&mut self, map: &ClusterMap, groups: &[Group]) {
        let mut before = std::mem::take(&mut self.fills);
        for &group in groups {
            let pool = map.topology.pools.get(&group.0);
            let replicated = pool.filter(|pool| pool.redundancy.scheme().is_none());
            let (Some(pool), Some(row)) = (replicated, row_of(map, group)) else {
                continue;
            };
            let own = row
                .members
                .iter()
                .flatten()
                .find(|own| own.disk == self.disk);
            let Some(own) = own.filter(|own| own.state == MemberState::Filling) else {
                continue;
            };
            let known = before.remove(&group);
            let pg_count = pool.pg_count;
            // A listing counts only under the same members, and only if it covered the whole group.
            let known =
                known.filter(|known| known.epoch == row.epoch && known.pg_count <= pg_count);
            let new = || Backfill::new((group.1, pg_count), row.epoch, own.since);
            let mut fill = known.unwrap_or_else(new);
            if fill.pg_count < pg_count {
                fill.narrow(pg_count);
            }
            fill.live = complete(row);
            fill.own = covers(row, self.disk);
            fill.sources = sources(map, row, self.disk, group.1);
            self.fills.insert(group, fill);
        }
    }

    /// Returns the actions to start now.
    pub fn next(&mut self, now: Duration) -> Vec<Action> {
        let mut actions = Vec::new();
        self.quiet_until.retain(|_, until| *until > now);
        // Groups with the fewest complete members go first.
        let mut order: Vec<(usize, Group)> = self
            .fills
            .iter()
            .map(|(group, fill)| (fill.live, *group))
            .collect();
        order.sort_unstable();
        self.copy(&order, now, &mut actions);
        self.turn_pages(&mut actions);
        let mut reports = Vec::new();
        let mut batches: BTreeMap<(usize, DiskId, PoolId), Vec<(PgId, Epoch)>> = BTreeMap::new();
        let waiting = self.waiting();
        let fills = self.fills.values();
        let asked = fills.filter(|fill| fill.step.is_asked());
        let mut asks = asked.count();
        for (live, group) in order {
            let Some(fill) = self.fills.get_mut(&group) else {
                continue;
            };
            match fill.step {
                Step::Reported { again_at } if again_at <= now => fill.step = Step::Idle,
                Step::Asking {
                    from,
                    on_its_way: false,
                } if asks < ASKS_MAX && fill.lacking.is_empty() && fill.ask_at <= now => {
                    asks += 1;
                    // After a split the leader refuses a cursor that lies in the sibling group.
                    let from = from.filter(|chunk| fill.contains(*chunk) || starts_shard(*chunk));
                    let epoch = fill.epoch;
                    let on_its_way = true;
                    fill.step = Step::Asking { from, on_its_way };
                    actions.push(Action::Ask { group, epoch, from });
                }
                _ => {}
            }
            if fill.step != Step::Idle || !fill.lacking.is_empty() {
                continue;
            }
            match fill.choose(&self.quiet_until) {
                Choice::Report => {
                    reports.push(Complete {
                        disk: self.disk,
                        pool: group.0,
                        pg: group.1,
                        epoch: fill.epoch,
                    });
                }
                Choice::Ask if asks < ASKS_MAX && waiting < WAITING_IN_ALL_MAX => {
                    asks += 1;
                    fill.step = Step::Asking {
                        from: None,
                        on_its_way: true,
                    };
                    let epoch = fill.epoch;
                    let from = None;
                    actions.push(Action::Ask { group, epoch, from });
                }
                Choice::List(source) => {
                    let batch = batches.entry((live, source, group.0)).or_default();
                    batch.push((group.1, fill.epoch));
                }
                Choice::Ask | Choice::Wait => {}
            }
        }
        for ((_, source, pool), mut groups) in batches {
            // One listing per source at a time, so that an unresponsive source cannot take every slot.
            let is_busy = self.lists.values().any(|list| list.wanted.disk == source);
            if is_busy || self.lists.len() >= LISTS_MAX || waiting >= WAITING_MAX {
                continue;
            }
            groups.truncate(GROUPS_PER_LIST);
            self.begin_list(source, pool, groups, &mut actions);
        }
        actions.extend(self.report(reports, now));
        actions
    }

    /// Reports the finished groups if a batch is due, or if there is no other group to wait for.
    fn report(&mut self, reports: Vec<Complete>, now: Duration) -> Option<Action> {
        let is_unreported = |fill: &&Backfill| !matches!(fill.step, Step::Reported { .. });
        let are_last = || self.fills.values().filter(is_unreported).count() == reports.len();
        if reports.is_empty() || (now < self.report_at && !are_last()) {
            return None;
        }
        self.report_at = now + BATCH_FOR;
        for report in &reports {
            if let Some(fill) = self.fills.get_mut(&(report.pool, report.pg)) {
                let again_at = now + REPORT_EVERY;
                fill.step = Step::Reported { again_at };
            }
        }
        Some(Action::Report(reports))
    }

    fn begin_list(
        &mut self,
        source: DiskId,
        pool: PoolId,
        groups: Vec<(PgId, Epoch)>,
        actions: &mut Vec<Action>,
    ) {
        self.lists_ever += 1;
        let id = self.lists_ever;
        for (pg, _) in &groups {
            if let Some(fill) = self.fills.get_mut(&(pool, *pg)) {
                fill.step = Step::Listing(id);
                let asked = fill.sources.iter().find(|asked| asked.disk == source);
                fill.being_listed = asked.map_or(Vec::new(), |asked| asked.covers.clone());
            }
        }
        let wanted = ListChunks {
            disk: source,
            pool,
            groups,
            from: None,
        };
        actions.push(Action::List(id, wanted.clone()));
        let on_its_way = true;
        self.lists.insert(id, Listing { wanted, on_its_way });
    }

    /// The backfill of a group, if the group still has that epoch.
    fn fill(&mut self, group: Group, epoch: Epoch) -> Option<&mut Backfill> {
        let fill = self.fills.get_mut(&group)?;
        (fill.epoch == epoch).then_some(fill)
    }

    /// Chunks that wait to be copied.
    fn waiting(&self) -> usize {
        self.fills.values().map(|fill| fill.lacking.len()).sum()
    }

    fn copy(&mut self, order: &[(usize, Group)], now: Duration, actions: &mut Vec<Action>) {
        for (_, group) in order {
            let Some(fill) = self.fills.get_mut(group) else {
                continue;
            };
            let complete = fill
                .sources
                .iter()
                .take_while(|source| source.has_all())
                .count();
            let due = fill
                .lacking
                .iter_mut()
                .filter(|(_, lacking)| !lacking.on_its_way && lacking.again_at <= now);
            for (chunk, lacking) in due {
                if self.copies >= COPIES_MAX {
                    return;
                }
                self.copies += 1;
                lacking.on_its_way = true;
                let mut sources: Vec<DiskId> =
                    fill.sources.iter().map(|source| source.disk).collect();
                // Spread the copies over the complete sources.
                if complete > 0 {
                    sources[..complete].rotate_left(chunk.0 as usize % complete);
                }
                actions.push(Action::Copy {
                    group: *group,
                    epoch: fill.epoch,
                    wanted: ExpectedChunk {
                        pool: group.0,
                        chunk: *chunk,
                        len: lacking.len,
                        crc: lacking.crc,
                    },
                    sources,
                });
            }
        }
    }

    /// Requests the next page of each listing, unless too many copies are queued.
    fn turn_pages(&mut self, actions: &mut Vec<Action>) {
        if self.waiting() >= WAITING_MAX {
            return;
        }
        for (id, listing) in &mut self.lists {
            if !listing.on_its_way {
                listing.on_its_way = true;
                actions.push(Action::List(*id, listing.wanted.clone()));
            }
        }
    }

    /// Handles a page of a listing, in which each chunk comes with its local replica, if any. `next` is the start of
    /// the next page.
    pub fn handle_page(
        &mut self,
        id: u64,
        chunks: &[(PgId, ListedChunk, Option<ReplicaInfo>)],
        next: Option<(PgId, ChunkId)>,
    ) {
        let Some(mut listing) = self.lists.remove(&id) else {
            return;
        };
        let (pool, source) = (listing.wanted.pool, listing.wanted.disk);
        for (pg, listed, own) in chunks {
            if let Some(fill) = self.fills.get_mut(&(pool, *pg))
                && fill.step == Step::Listing(id)
            {
                fill.take_listed(listed, *own);
            }
        }
        for (pg, _) in &listing.wanted.groups {
            let is_done = next.is_none_or(|(next, _)| *pg < next);
            if let Some(fill) = self.fills.get_mut(&(pool, *pg))
                && fill.step == Step::Listing(id)
                && is_done
            {
                fill.listed
                    .insert(source, std::mem::take(&mut fill.being_listed));
                fill.step = Step::Idle;
            }
        }
        let goes_on = |(pg, _): &(PgId, Epoch)| {
            let fill = self.fills.get(&(pool, *pg));
            fill.is_some_and(|fill| fill.step == Step::Listing(id))
        };
        if let Some(next) = next.filter(|_| listing.wanted.groups.iter().any(goes_on)) {
            listing.wanted.groups.retain(|(pg, _)| *pg >= next.0);
            listing.wanted.from = Some(next);
            listing.on_its_way = false;
            self.lists.insert(id, listing);
        }
    }

    /// Handles a failed listing. Its groups are listed again from the start, and the source is skipped for a while:
    /// only briefly if the local map was stale.
    pub fn handle_list_failure(&mut self, id: u64, error: &Error, now: Duration) {
        let Some(listing) = self.lists.remove(&id) else {
            return;
        };
        let until = match error.code {
            Code::OldMap => AGAIN_AFTER / 4,
            _ => QUIET_FOR,
        };
        self.quiet_until.insert(listing.wanted.disk, now + until);
        for fill in self.fills.values_mut() {
            if fill.step == Step::Listing(id) {
                fill.step = Step::Idle;
            }
        }
    }

    /// Handles the outcome of a copy.
    pub fn handle_copy(
        &mut self,
        group: Group,
        epoch: Epoch,
        wanted: ExpectedChunk,
        outcome: &Outcome,
        now: Duration,
    ) {
        let chunk = wanted.chunk;
        self.copies = self.copies.saturating_sub(1);
        let Some(fill) = self.fill(group, epoch) else {
            return;
        };
        let lacking = fill.lacking.get_mut(&chunk);
        // Ignore the outcome if a longer replica has been listed since the copy began.
        let is_it =
            |lacking: &&mut MissingChunk| (lacking.len, lacking.crc) == (wanted.len, wanted.crc);
        let Some(lacking) = lacking.filter(is_it) else {
            return;
        };
        lacking.on_its_way = false;
        match outcome {
            Outcome::Stored => drop(fill.lacking.remove(&chunk)),
            Outcome::Nobody if lacking.committed => {
                fill.lacking.remove(&chunk);
                self.lost.insert((group.0, chunk));
            }
            // Safe to skip: if the chunk is referenced, the final check against the metaservers' list finds it.
            Outcome::Nobody => {
                fill.lacking.remove(&chunk);
                fill.is_in_doubt = true;
            }
            Outcome::Later(_) => lacking.again_at = now + AGAIN_AFTER,
        }
    }

    /// Handles a page of the metaservers' referenced chunks, each with whether the local disk has it.
    pub fn handle_committed(
        &mut self,
        group: Group,
        epoch: Epoch,
        chunks: &[(CommittedChunk, bool)],
        next: Option<ChunkId>,
    ) {
        let fill = self.fill(group, epoch);
        let Some(fill) = fill.filter(|fill| matches!(fill.step, Step::Asking { .. })) else {
            return;
        };
        for (committed, _) in chunks.iter().filter(|(_, has)| !has) {
            let CommittedChunk { chunk, len, crc } = *committed;
            if fill.contains(chunk) {
                let missing = MissingChunk::new(len, crc, true);
                fill.lacking.insert(chunk, missing);
            }
        }
        if next.is_some() {
            fill.step = Step::Asking {
                from: next,
                on_its_way: false,
            };
            return;
        }
        fill.asked = true;
        fill.step = Step::Idle;
    }

    /// Schedules a retry after a request for the referenced chunks has failed.
    pub fn handle_ask_failure(&mut self, group: Group, epoch: Epoch, now: Duration) {
        if let Some(fill) = self.fill(group, epoch)
            && let Step::Asking { from, .. } = fill.step
        {
            fill.ask_at = now + AGAIN_AFTER;
            fill.step = Step::Asking {
                from,
                on_its_way: false,
            };
        }
    }
}

#[cfg(test)]
mod tests;
