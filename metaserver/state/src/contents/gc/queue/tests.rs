//! Tests that the queue finds the same chunks as a scan of the state, and reads only what changed.

use super::*;
use crate::contents::gc;
use crate::machine::command::Action;
use crate::testing::World;
use crate::testing::data::POOL;
use bytes::Bytes;
use quarry_metaserver_store::Visit;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::atomic::{AtomicUsize, Ordering};

const DISKS: [DiskId; 4] = [DiskId(1), DiskId(2), DiskId(3), DiskId(4)];
const ALL_DUE: Version = Version(u64::MAX);

/// A state that counts the records that are read.
struct Counted<'a>(&'a dyn KvRead, &'a AtomicUsize);

impl KvRead for Counted<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.get(family, key)
    }

    fn scan(&self, family: Family, from: &[u8], to: Option<&[u8]>, visit: Visit<'_>) -> Result<()> {
        self.0.scan(family, from, to, &mut |key, value| {
            self.1.fetch_add(1, Ordering::Relaxed);
            visit(key, value)
        })
    }

    fn last_before(
        &self,
        family: Family,
        low: &[u8],
        high: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.last_before(family, low, high)
    }
}

/// A leader of four disks, with the records read through the queue and by scans.
struct Leader {
    world: World,
    queue: DeleteQueue,
    reads: AtomicUsize,
    scanned: AtomicUsize,
}

impl Leader {
    /// Returns a leader, and `count` chunks that may be marked.
    fn new(count: u32) -> (Leader, Vec<ChunkId>) {
        let mut world = World::in_memory();
        world.add_disks(4);
        let first = world.grant(count).first;
        world.end_session(world.session);
        let leader = Leader {
            queue: DeleteQueue::load(&*world.kv, &world.map()).unwrap(),
            world,
            reads: AtomicUsize::new(0),
            scanned: AtomicUsize::new(0),
        };
        let chunks = (0..u64::from(count)).map(|at| ChunkId(first.0 + at));
        (leader, chunks.collect())
    }

    fn mark(&mut self, chunks: &[ChunkId]) {
        for page in chunks.chunks(GC_CHUNKS_MAX) {
            self.world.doom(page);
            self.note(page);
        }
    }

    fn note(&mut self, chunks: &[ChunkId]) {
        let chunks: Vec<_> = chunks.iter().map(|chunk| (POOL, *chunk)).collect();
        let state = Counted(&*self.world.kv, &self.reads);
        self.queue.handle_marked(&state, &chunks).unwrap();
    }

    /// All pages of the disk's due chunks if it is announced, checked against the scan.
    fn due(&mut self, disk: DiskId, until: Version) -> Vec<ChunkId> {
        let map = self.world.map();
        let state = Counted(&*self.world.kv, &self.reads);
        let due = if self.queue.due_disks(&map, until).contains(&disk) {
            all_pages(|from| self.queue.due(&state, &map, disk, until, from))
        } else {
            Vec::new()
        };
        let state = Counted(&*self.world.kv, &self.scanned);
        assert_eq!(
            due,
            all_pages(|from| gc::due(&state, &map, disk, until, from))
        );
        due
    }

    /// Every disk deletes its due chunks.
    fn round(&mut self, until: Version) {
        for disk in DISKS {
            for page in self.due(disk, until).chunks(GC_CHUNKS_MAX) {
                self.world.gone(Some(disk), page);
            }
        }
    }

    /// A version after all commands so far.
    fn now(&self) -> Version {
        Version(self.world.time_us + 1)
    }

    /// Gives a group new members: all disks but one.
    fn move_group(&mut self, pg: PgId, without: DiskId) {
        let members = DISKS.into_iter().filter(|disk| *disk != without);
        let place = Action::Place {
            epoch: self.world.map().epoch,
            pool: POOL,
            rows: vec![(pg, members.map(Some).collect())],
        };
        self.world.act(place).unwrap();
    }

    /// Forgets the chunks that no longer wait for any member, as the leader does after a map change.
    fn sweep(&mut self, since: Epoch) {
        let (state, map) = (Counted(&*self.world.kv, &self.reads), self.world.map());
        let page = gc::forgettable_since(&state, &map, since, None).unwrap();
        assert_eq!(page, gc::forgettable(&*self.world.kv, &map, None).unwrap());
        let (disk, chunks) = (None, page.chunks.clone());
        self.world.act(Action::Gone { disk, chunks }).unwrap();
        self.queue.handle_swept(&page.chunks);
    }
}

fn all_pages(mut page: impl FnMut(Option<(PoolId, ChunkId)>) -> Result<ChunkPage>) -> Vec<ChunkId> {
    let (mut all, mut from) = (Vec::new(), None);
    loop {
        let page = page(from).unwrap();
        assert!(page.chunks.len() <= GC_CHUNKS_MAX);
        all.extend(page.chunks.iter().map(|(_, chunk)| *chunk));
        from = page.next;
        if from.is_none() {
            all.sort();
            return all;
        }
    }
}

#[test]
fn steady_deletes_cost_a_constant_number_of_reads_each() {
    // The default grace period is 60 rounds.
    let (mut leader, chunks) = Leader::new(2_000);
    let mut times = Vec::new();
    for round in 0..162usize {
        leader.mark(chunks.chunks(20).nth(round).unwrap_or_default());
        times.push(leader.now());
        leader.round(round.checked_sub(60).map_or(Version(0), |old| times[old]));
    }
    assert_eq!((leader.queue.len(), leader.queue.groups.len()), (0, 0));
    let (reads, scanned) = (leader.reads.into_inner(), leader.scanned.into_inner());
    println!("2,000 deletes: {reads} records read, {scanned} by scans");
    // Once when marked, once for each of three members, and once to see that it is gone.
    assert_eq!(reads, 5 * chunks.len());
    assert!(scanned > 180 * chunks.len());
}

#[test]
fn nothing_is_read_while_chunks_wait_for_their_grace_period_or_for_another_disk() {
    let (mut leader, chunks) = Leader::new(500);
    let before = leader.now();
    leader.mark(&chunks);
    leader.reads = AtomicUsize::new(0);
    leader.round(before);
    assert_eq!(*leader.reads.get_mut(), 0);
    let due = leader.due(DISKS[0], ALL_DUE);
    leader.world.gone(Some(DISKS[0]), &due);
    for _ in 0..10 {
        assert_eq!(leader.due(DISKS[0], ALL_DUE), []);
    }
    assert_eq!(*leader.reads.get_mut(), 2 * due.len());
}

#[test]
fn pages_advance_past_chunks_that_a_disk_cannot_delete() {
    let (mut leader, chunks) = Leader::new(65_536);
    let pg_count = leader.world.map().pool(POOL).unwrap().pg_count;
    let mut groups = vec![Vec::new(); pg_count as usize];
    for chunk in chunks {
        groups[pg_of(chunk, pg_count).0 as usize].push(chunk);
    }
    let chunks = groups.into_iter().max_by_key(Vec::len).unwrap();
    assert!(chunks.len() > GC_CHUNKS_MAX);
    leader.mark(&chunks);
    let member = leader.world.members_of(chunks[0])[0];
    for _ in 0..2 {
        assert_eq!(leader.due(member, ALL_DUE), chunks);
    }
}

#[test]
fn a_chunk_that_is_noted_late_is_not_skipped() {
    let (mut leader, chunks) = Leader::new(200);
    let (early, late) = chunks.split_at(100);
    leader.world.doom(early);
    leader.mark(late);
    leader.world.gone(Some(DISKS[0]), late);
    let (kv, map) = (&*leader.world.kv, leader.world.map());
    leader.queue.due(kv, &map, DISKS[0], ALL_DUE, None).unwrap();
    leader.note(early);
    assert!(!leader.due(DISKS[0], ALL_DUE).is_empty());
}

#[test]
fn a_map_change_sweeps_only_the_groups_that_changed() {
    let (mut leader, chunks) = Leader::new(1_000);
    leader.mark(&chunks);
    let map = leader.world.map();
    let (pg, row) = map.locate(POOL, chunks[0]).unwrap();
    leader.move_group(pg, row.chain().next().unwrap());
    leader.reads = AtomicUsize::new(0);
    leader.sweep(map.epoch);
    let in_group = |chunk: &&ChunkId| map.locate(POOL, **chunk).unwrap().0 == pg;
    assert_eq!(
        *leader.reads.get_mut(),
        chunks.iter().filter(in_group).count()
    );
}

#[test]
fn the_queue_agrees_with_the_scan_in_random_histories() {
    for seed in 0..10 {
        let mut random = StdRng::seed_from_u64(seed);
        let (mut leader, chunks) = Leader::new(60);
        let pg_count = leader.world.map().pool(POOL).unwrap().pg_count;
        let mut times = vec![leader.now()];
        for _ in 0..300 {
            let disk = DISKS[random.random_range(0..DISKS.len())];
            match random.random_range(0..20) {
                // Also chunks that are pending already, or were forgotten.
                0..4 => leader.mark(&chunks[random.random_range(0..55)..][..5]),
                4 => {
                    let since = leader.world.map().epoch;
                    leader.move_group(PgId(random.random_range(0..pg_count)), disk);
                    leader.sweep(since);
                }
                5 => {
                    leader.queue =
                        DeleteQueue::load(&*leader.world.kv, &leader.world.map()).unwrap()
                }
                _ => {
                    let mut due = leader.due(
                        disk,
                        times[times.len().saturating_sub(random.random_range(1..10))],
                    );
                    due.retain(|_| random.random_range(0..5) > 0);
                    leader.world.gone(Some(disk), &due);
                }
            }
            times.push(leader.now());
        }
        leader.round(ALL_DUE);
        leader.round(ALL_DUE);
        assert_eq!(leader.queue.len(), 0, "seed {seed}");
    }
}

#[test]
fn a_split_outdates_the_index_and_loses_no_pending_delete() {
    let (mut leader, chunks) = Leader::new(3_000);
    leader.mark(&chunks);
    let (before, disk) = (leader.world.map(), DISKS[0]);
    let all = leader.due(disk, ALL_DUE);
    let first = leader
        .queue
        .due(&*leader.world.kv, &before, disk, ALL_DUE, None);
    let cursor = first.unwrap().next;
    assert!(cursor.is_some());
    leader.world.split();
    let (kv, after) = (&*leader.world.kv, leader.world.map());
    assert!(!leader.queue.matches(&after));
    leader.queue = DeleteQueue::load(kv, &after).unwrap();
    // A cursor from before the split may skip groups, but only until the disk's next round.
    let rest = leader.queue.due(kv, &after, disk, ALL_DUE, cursor).unwrap();
    assert!(rest.chunks.iter().all(|(_, chunk)| all.contains(chunk)));
    assert_eq!(leader.due(disk, ALL_DUE), all);
    leader.round(ALL_DUE);
    leader.round(ALL_DUE);
    assert_eq!(leader.queue.len(), 0);
}

/// The split may have made the cursor of a running sweep skip groups.
#[test]
fn the_sweep_after_a_split_reads_every_group() {
    let (mut leader, chunks) = Leader::new(500);
    leader.mark(&chunks);
    let since = leader.world.map().epoch;
    leader.world.split();
    leader.reads = AtomicUsize::new(0);
    leader.sweep(since);
    assert_eq!(*leader.reads.get_mut(), chunks.len());
}

#[test]
fn only_disks_with_due_chunks_are_announced() {
    let (mut leader, chunks) = Leader::new(1);
    let (before, map) = (leader.now(), leader.world.map());
    leader.mark(&chunks);
    assert!(leader.queue.due_disks(&map, before).is_empty());
    let members = BTreeSet::from_iter(leader.world.members_of(chunks[0]));
    assert_eq!(leader.queue.due_disks(&map, ALL_DUE), members);
    leader.round(ALL_DUE);
    leader.round(ALL_DUE);
    assert!(leader.queue.due_disks(&map, ALL_DUE).is_empty());
    assert!(leader.queue.roles.values().all(BTreeSet::is_empty));
}
