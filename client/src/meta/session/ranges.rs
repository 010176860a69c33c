//! The chunk IDs that the session may write. They are taken without a round trip, and refilled before they run out.
//!
//! A few IDs whose placement group has a full or failing member are skipped and kept for later.

use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::limits::{CAPABILITY_LIFE, OPEN_CHUNKS_MAX};
use quarry_common::token::Capability;
use quarry_common::wire::meta::RangeGrant;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// Number of IDs examined to find a suitable one.
const CANDIDATES_MAX: usize = 32;

/// Maximum number of skipped IDs kept. Each holds back the watermark below which uncommitted chunks are garbage
/// collected.
const SKIPPED_MAX: usize = 64;

/// A range is retired this long before its capability expires.
const EXPIRES_EARLY_SECONDS: u64 = 3_600;

/// Estimates the leader's clock from its latest grant. Capabilities expire by the servers' clocks, and this machine's
/// may differ from them by any amount.
#[derive(Debug, Default)]
pub struct LeaderTime {
    /// When the latest grant was issued, in seconds since 1970, and when it arrived.
    granted: Option<(u64, Instant)>,
}

impl LeaderTime {
    /// Records a grant that arrived at `now`.
    pub fn handle_granted(&mut self, grant: &RangeGrant, now: Instant) {
        let expires_at = grant.capability.expires_at;
        self.granted = Some((expires_at.saturating_sub(CAPABILITY_LIFE.as_secs()), now));
    }

    /// The leader's time at `now`, in seconds since 1970. Zero before the first grant.
    pub fn seconds(&self, now: Instant) -> u64 {
        self.granted.map_or(0, |(issued_at, arrived_at)| {
            issued_at.saturating_add(now.duration_since(arrived_at).as_secs())
        })
    }
}

/// All ranges of the session, by pool.
#[derive(Debug, Default)]
pub struct Ranges {
    pools: BTreeMap<PoolId, PoolRanges>,
}

#[derive(Debug, Default)]
struct PoolRanges {
    live: VecDeque<Live>,
    skipped: VecDeque<(ChunkId, Capability)>,
    open: BTreeSet<ChunkId>,
    /// The ends of exhausted ranges that have not been reported yet.
    used_up: Vec<ChunkId>,
    /// The highest watermark reported so far. Open chunks below it must be listed in every renewal.
    reported_max: ChunkId,
    refilling: bool,
}

#[derive(Debug)]
struct Live {
    next: ChunkId,
    left: u32,
    count: u32,
    capability: Capability,
}

/// A chunk ID that was taken and is not committed yet. Dropping it declares that no further commit will use it.
#[derive(Debug)]
pub struct OpenChunk {
    /// The pool.
    pub pool: PoolId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The capability to write the chunk.
    pub capability: Capability,
    ranges: Arc<Mutex<Ranges>>,
}

impl OpenChunk {
    /// Returns whether the chunk's session was lost, so that it cannot be committed.
    pub fn is_lost(&self) -> bool {
        let ranges = self.ranges.lock().expect("no holder of this lock panics");
        let pool = ranges.pools.get(&self.pool);
        !pool.is_some_and(|pool| pool.open.contains(&self.chunk))
    }
}

impl Drop for OpenChunk {
    fn drop(&mut self) {
        let mut ranges = self.ranges.lock().expect("no holder of this lock panics");
        if let Some(pool) = ranges.pools.get_mut(&self.pool) {
            pool.open.remove(&self.chunk);
        }
    }
}

/// The state of the ranges as reported in a session renewal.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Watermarks {
    /// Chunks below these watermarks are committed or never will be, except for those in `open`.
    pub marks: Vec<(PoolId, ChunkId)>,
    /// Taken and not yet committed.
    pub open: Vec<(PoolId, ChunkId)>,
}

impl Ranges {
    /// Adds a range that the metaserver has granted.
    pub fn handle_granted(&mut self, grant: RangeGrant) {
        let pool = self.pools.entry(grant.range.pool).or_default();
        pool.refilling = false;
        pool.live.push_back(Live {
            next: grant.range.first,
            left: grant.range.count,
            count: grant.range.count,
            capability: grant.capability,
        });
    }

    /// Discards all IDs after the session ended.
    pub fn handle_lost(&mut self) {
        self.pools.clear();
    }

    /// Discards a pool's IDs because their capability is no longer accepted.
    pub fn discard(&mut self, pool: PoolId) {
        if let Some(pool) = self.pools.get_mut(&pool) {
            pool.skipped.clear();
            let used_up = pool.live.drain(..).map(|live| end(&live));
            pool.used_up.extend(used_up);
        }
    }

    /// The ends of all ranges that have not been reported as exhausted.
    pub fn ends(&self) -> Vec<(PoolId, ChunkId)> {
        let ends = self.pools.iter().flat_map(|(id, pool)| {
            let ends = pool
                .used_up
                .iter()
                .copied()
                .chain(pool.live.iter().map(end));
            ends.map(|end| (*id, end))
        });
        ends.collect()
    }

    /// Adds the [`Ranges::ends`] of a process that has passed its session on, to be reported as exhausted.
    pub fn handle_inherited(&mut self, ends: Vec<(PoolId, ChunkId)>) {
        for (pool, end) in ends {
            self.pools.entry(pool).or_default().used_up.push(end);
        }
    }

    /// Returns whether the caller should request a new grant now.
    pub fn begin_refill(&mut self, pool: PoolId) -> bool {
        let pool = self.pools.entry(pool).or_default();
        let left: u64 = pool.live.iter().map(|live| u64::from(live.left)).sum();
        let enough = pool
            .live
            .back()
            .is_some_and(|last| left > u64::from(last.count) / 4);
        !enough && !std::mem::replace(&mut pool.refilling, true)
    }

    /// Records that a grant request failed.
    pub fn handle_refill_failed(&mut self, pool: PoolId) {
        self.pools.entry(pool).or_default().refilling = false;
    }

    /// Returns the watermarks and open chunks for a renewal. Exhausted ranges are reported until `handle_reported`.
    ///
    /// A renewal lists at most [`OPEN_CHUNKS_MAX`] chunks. If more are open, the watermark stays below the first one
    /// that does not fit, since chunks above it need no listing. IDs are taken in ascending order, so open chunks below
    /// an earlier watermark come first and always fit.
    pub fn marks(&mut self) -> Watermarks {
        let mut report = Watermarks::default();
        let below = self.pools.values().map(|pool| {
            let named = pool.open_ids();
            named.range(..pool.reported_max).count()
        });
        let mut space = OPEN_CHUNKS_MAX.saturating_sub(below.sum());
        for (id, pool) in &mut self.pools {
            let open = pool.open_ids();
            let named: Vec<ChunkId> = {
                let new = open.range(pool.reported_max..).take(space);
                open.range(..pool.reported_max)
                    .chain(new)
                    .copied()
                    .collect()
            };
            space -= open.range(pool.reported_max..).count().min(space);
            let unnamed = open.iter().nth(named.len()).copied();
            let until = unnamed.unwrap_or(ChunkId(u64::MAX));
            let used_up = pool.used_up.iter().copied();
            let marks = used_up.chain(pool.live.iter().map(|live| live.next));
            for mark in marks.map(|mark| mark.min(until)) {
                pool.reported_max = pool.reported_max.max(mark);
                report.marks.push((*id, mark));
            }
            report.open.extend(named.iter().map(|chunk| (*id, *chunk)));
        }
        report.marks.sort();
        report.marks.dedup();
        report
    }

    /// A renewal with these marks was answered.
    pub fn handle_reported(&mut self, marks: &Watermarks) {
        for (id, pool) in &mut self.pools {
            pool.used_up
                .retain(|end| !marks.marks.contains(&(*id, *end)));
        }
    }

    fn take(
        &mut self,
        id: PoolId,
        now_seconds: u64,
        score: impl Fn(ChunkId) -> u32,
    ) -> Option<(ChunkId, Capability)> {
        let pool = self.pools.get_mut(&id)?;
        let fresh = |capability: &Capability| {
            capability.expires_at > now_seconds.saturating_add(EXPIRES_EARLY_SECONDS)
        };
        while let Some(live) = pool.live.front() {
            if live.left > 0 && fresh(&live.capability) {
                break;
            }
            pool.used_up.push(end(live));
            pool.live.pop_front();
        }
        pool.skipped.retain(|(_, capability)| fresh(capability));
        let suits = pool
            .skipped
            .iter()
            .position(|(chunk, _)| score(*chunk) == 0);
        let taken = suits.and_then(|at| pool.skipped.remove(at));
        let taken = taken.or_else(|| pool.take_best(score))?;
        pool.open.insert(taken.0);
        Some(taken)
    }
}

fn end(live: &Live) -> ChunkId {
    ChunkId(live.next.0 + u64::from(live.left))
}

impl PoolRanges {
    /// Returns the IDs that were taken or skipped and may still be committed.
    fn open_ids(&self) -> BTreeSet<ChunkId> {
        let skipped = self.skipped.iter().map(|(chunk, _)| *chunk);
        self.open.iter().copied().chain(skipped).collect()
    }

    /// Takes the best of the next IDs, and keeps the skipped ones for later.
    fn take_best(&mut self, score: impl Fn(ChunkId) -> u32) -> Option<(ChunkId, Capability)> {
        let live = self.live.front_mut()?;
        let mut best: Option<(u32, u64)> = None;
        for ahead in 0..u64::from(live.left).min(CANDIDATES_MAX as u64) {
            let score = score(ChunkId(live.next.0 + ahead));
            if best.is_none_or(|(least, _)| score < least) {
                best = Some((score, ahead));
            }
            if score == 0 {
                break;
            }
        }
        let (_, ahead) = best?;
        for _ in 0..ahead {
            self.skipped.push_back((live.next, live.capability.clone()));
            live.next.0 += 1;
            live.left -= 1;
        }
        while self.skipped.len() > SKIPPED_MAX {
            self.skipped.pop_front();
        }
        let taken = (live.next, live.capability.clone());
        live.next.0 += 1;
        live.left -= 1;
        Some(taken)
    }
}

/// Takes the ID with the lowest `score` among the next few of a pool, stopping at a score of 0. Returns `None` if the
/// pool has no IDs left.
pub fn take(
    ranges: &Arc<Mutex<Ranges>>,
    pool: PoolId,
    now_seconds: u64,
    score: impl Fn(ChunkId) -> u32,
) -> Option<OpenChunk> {
    let (chunk, capability) =
        ranges
            .lock()
            .expect("no holder of this lock panics")
            .take(pool, now_seconds, score)?;
    Some(OpenChunk {
        pool,
        chunk,
        capability,
        ranges: ranges.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::KeyNumber;
    use quarry_common::token::Access;
    use quarry_common::wire::meta::Range;

    const POOL: PoolId = PoolId(1);

    fn grant(first: u64, count: u32) -> RangeGrant {
        RangeGrant {
            range: Range {
                pool: POOL,
                first: ChunkId(first),
                count,
            },
            capability: Capability {
                key: KeyNumber(1),
                access: Access::Write,
                pool: POOL,
                first: ChunkId(first),
                last: ChunkId(first + u64::from(count) - 1),
                expires_at: 100_000,
                mac: [0; 16],
            },
        }
    }

    fn ranges(grants: &[(u64, u32)]) -> Arc<Mutex<Ranges>> {
        let mut ranges = Ranges::default();
        for (first, count) in grants {
            ranges.handle_granted(grant(*first, *count));
        }
        Arc::new(Mutex::new(ranges))
    }

    fn next(ranges: &Arc<Mutex<Ranges>>, score: impl Fn(ChunkId) -> u32) -> Option<OpenChunk> {
        take(ranges, POOL, 0, score)
    }

    #[test]
    fn an_id_that_does_not_suit_is_passed_over_and_used_later() {
        let ranges = ranges(&[(10, 100)]);
        let odd = next(&ranges, |chunk| u32::from(chunk.0 % 2 == 0)).unwrap();
        assert_eq!(odd.chunk, ChunkId(11));
        assert_eq!(next(&ranges, |_| 0).unwrap().chunk, ChunkId(10));
        assert_eq!(next(&ranges, |_| 0).unwrap().chunk, ChunkId(12));
    }

    #[test]
    fn the_least_bad_id_is_taken_when_none_is_good() {
        let ranges = ranges(&[(1, 100)]);
        let best = next(&ranges, |chunk| if chunk.0 == 7 { 1 } else { 5 });
        assert_eq!(best.unwrap().chunk, ChunkId(7));
    }

    #[test]
    fn marks_bound_the_chunks_that_may_still_be_committed() {
        let ranges = ranges(&[(1, 2), (50, 10)]);
        let first = next(&ranges, |_| 0).unwrap();
        drop(next(&ranges, |_| 0).unwrap());
        let third = next(&ranges, |_| 0).unwrap();
        let marks = ranges.lock().unwrap().marks();
        assert_eq!(marks.marks, [(POOL, ChunkId(3)), (POOL, ChunkId(51))]);
        assert_eq!(marks.open, [(POOL, ChunkId(1)), (POOL, ChunkId(50))]);
        ranges.lock().unwrap().handle_reported(&marks);
        drop((first, third));
        let marks = ranges.lock().unwrap().marks();
        assert_eq!(marks.marks, [(POOL, ChunkId(51))]);
        assert_eq!(marks.open, []);
    }

    /// The metaserver's state after the reports: each range's mark, and the open chunks below the marks.
    #[derive(Default)]
    struct Reported {
        ranges: Vec<(u64, u64, u64)>,
        open: BTreeSet<u64>,
    }

    impl Reported {
        fn may_commit(&self, chunk: u64) -> bool {
            let of = |(first, end, _): &&(u64, u64, u64)| (*first..*end).contains(&chunk);
            let range = self.ranges.iter().find(of);
            range.is_some_and(|(.., mark)| chunk >= *mark || self.open.contains(&chunk))
        }

        fn handle(&mut self, report: &Watermarks) {
            assert!(report.open.len() <= OPEN_CHUNKS_MAX, "it would be refused");
            let named = report.open.iter().map(|(_, chunk)| chunk.0);
            let open = named.filter(|chunk| self.may_commit(*chunk)).collect();
            self.open = open;
            for (_, mark) in &report.marks {
                let of = |range: &&mut (u64, u64, u64)| (range.0..=range.1).contains(&mark.0);
                if let Some(range) = self.ranges.iter_mut().rev().find(of) {
                    range.2 = range.2.max(mark.0);
                }
            }
        }
    }

    #[test]
    fn however_many_chunks_are_open_no_renewal_names_too_many_and_all_can_be_committed() {
        let ranges = ranges(&[]);
        let mut server = Reported::default();
        let mut taken = Vec::new();
        let mut seed = 1_u64;
        for round in 0..200_u64 {
            if ranges.lock().unwrap().begin_refill(POOL) {
                let first = 1 + round * 1_000;
                ranges.lock().unwrap().handle_granted(grant(first, 300));
                server.ranges.push((first, first + 300, first));
            }
            for _ in 0..50 {
                let odd = round % 3 == 0;
                taken.extend(next(&ranges, |chunk| u32::from(odd && chunk.0 % 5 == 0)));
            }
            // Some chunks are committed or abandoned, out of order.
            while taken.len() > 4_000 || (round % 40 > 20 && taken.len() > 100) {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                taken.swap_remove((seed >> 33) as usize % taken.len());
            }
            let report = ranges.lock().unwrap().marks();
            server.handle(&report);
            // A reply may be lost.
            if round % 7 > 0 {
                ranges.lock().unwrap().handle_reported(&report);
            }
            let lost = taken.iter().find(|open| !server.may_commit(open.chunk.0));
            assert!(lost.is_none(), "round {round}: {lost:?}");
        }
        // The marks catch up once the chunks are closed.
        taken.clear();
        let report = ranges.lock().unwrap().marks();
        server.handle(&report);
        ranges.lock().unwrap().handle_reported(&report);
        let marked = server.ranges.iter().filter(|(_, end, mark)| mark == end);
        assert!(marked.count() + 3 > server.ranges.len());
    }

    #[test]
    fn a_refill_is_asked_for_once_and_ahead_of_need() {
        let ranges = ranges(&[(1, 8)]);
        let mut taken = Vec::new();
        while !ranges.lock().unwrap().begin_refill(POOL) {
            taken.push(next(&ranges, |_| 0).unwrap());
        }
        assert_eq!(taken.len(), 6, "with a quarter left");
        assert!(!ranges.lock().unwrap().begin_refill(POOL), "one at a time");
        ranges.lock().unwrap().handle_refill_failed(POOL);
        assert!(ranges.lock().unwrap().begin_refill(POOL));
    }

    #[test]
    fn ids_whose_capability_expires_soon_are_not_written() {
        let ranges = ranges(&[(1, 8)]);
        assert!(take(&ranges, POOL, 99_000, |_| 0).is_none());
    }

    /// A model of the metaserver's grants and marks: ranges by their first id, with count and mark.
    #[derive(Default)]
    struct Metaserver {
        ranges: BTreeMap<u64, (u64, u64)>,
        open: BTreeSet<u64>,
        next: u64,
    }

    impl Metaserver {
        fn grant(&mut self, count: u32, expires_at: u64) -> RangeGrant {
            let first = self.next;
            self.next += u64::from(count) + 1;
            self.ranges.insert(first, (u64::from(count), 0));
            let mut grant = grant(first, count);
            grant.capability.expires_at = expires_at;
            grant
        }

        fn range_of(&self, id: u64) -> Option<(u64, (u64, u64))> {
            let (first, range) = self.ranges.range(..=id).next_back()?;
            (id - first <= range.0).then_some((*first, *range))
        }

        fn may_commit(&self, id: u64) -> bool {
            self.range_of(id).is_some_and(|(first, (count, marked))| {
                id - first < count && (id - first >= marked || self.open.contains(&id))
            })
        }

        fn renew(&mut self, marks: &Watermarks) {
            let named = marks.open.iter().map(|(_, chunk)| chunk.0);
            let open: BTreeSet<u64> = named.filter(|id| self.may_commit(*id)).collect();
            for (_, mark) in &marks.marks {
                if let Some((first, (count, marked))) = self.range_of(mark.0) {
                    self.ranges
                        .insert(first, (count, marked.max(mark.0 - first)));
                }
            }
            self.ranges.retain(|first, (count, marked)| {
                marked < count || open.range(*first..*first + *count).next().is_some()
            });
            self.open = open;
        }
    }

    #[test]
    fn a_range_lasts_for_its_lifetime_whatever_the_local_clock_says() {
        let (ranges, mut time) = (
            Arc::new(Mutex::new(Ranges::default())),
            LeaderTime::default(),
        );
        // By this machine's clock, the capability expired decades ago.
        let (grant, granted_at) = (grant(1, 10), Instant::now());
        time.handle_granted(&grant, granted_at);
        ranges.lock().unwrap().handle_granted(grant);
        for (hours, is_usable) in [(0, true), (22, true), (23, false)] {
            let now = time.seconds(granted_at + std::time::Duration::from_secs(hours * 3600));
            assert_eq!(take(&ranges, POOL, now, |_| 0).is_some(), is_usable);
        }
    }

    /// If the client held back its abandoned and removed chunks, they could not be garbage collected before it exits.
    #[test]
    fn a_client_that_lives_for_months_holds_back_only_its_open_chunks() {
        const DAY: u64 = 24 * 3600;
        let mut metaserver = Metaserver {
            next: 1,
            ..Metaserver::default()
        };
        let ranges = Arc::new(Mutex::new(Ranges::default()));
        let mut open: VecDeque<OpenChunk> = VecDeque::new();
        let mut written = BTreeSet::new();
        let mut random = 0x1234_5678_9abc_def1_u64;
        let mut roll = |below: u64| {
            random ^= random << 13;
            random ^= random >> 7;
            random ^= random << 17;
            random % below
        };
        // One renewal per hour, some without a reply, and some idle days.
        for hour in 0..24 * 100_u64 {
            let now = hour * 3600;
            let idle = (hour / 24) % 7 == 6;
            for _ in 0..if idle { 0 } else { roll(150) } {
                // Some disks are full for weeks.
                let bad = hour / 500;
                let score = |chunk: ChunkId| u32::from((chunk.0 ^ chunk.0 >> 3) % 7 == bad);
                // As in a session, taking an id detects the ranges that expired overnight.
                let taken = loop {
                    let taken = take(&ranges, POOL, now, score);
                    if ranges.lock().unwrap().begin_refill(POOL) {
                        let grant = metaserver.grant(512, now + DAY);
                        ranges.lock().unwrap().handle_granted(grant);
                    }
                    if let Some(taken) = taken {
                        break taken;
                    }
                };
                assert!(metaserver.may_commit(taken.chunk.0), "{taken:?}");
                written.insert(taken.chunk.0);
                open.push_back(taken);
                // Chunks are committed or abandoned in any order, and few are open at a time.
                while open.len() as u64 > roll(40) {
                    let at = roll(open.len() as u64) as usize;
                    open.swap_remove_back(at);
                }
            }
            let marks = ranges.lock().unwrap().marks();
            metaserver.renew(&marks);
            if roll(4) > 0 {
                ranges.lock().unwrap().handle_reported(&marks);
            }
            let still_open: BTreeSet<u64> = open.iter().map(|open| open.chunk.0).collect();
            let known = metaserver.ranges.iter();
            let held: BTreeSet<u64> = known
                .flat_map(|(first, (count, _))| *first..*first + *count)
                .filter(|id| written.contains(id) && metaserver.may_commit(*id))
                .collect();
            assert_eq!(held, still_open, "hour {hour}");
            assert!(metaserver.ranges.len() <= 2 + SKIPPED_MAX + open.len());
        }
        assert!(
            written.len() > 50_000,
            "{} chunks test little",
            written.len()
        );
    }
}
