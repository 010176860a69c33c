//! Tests of when a chunk may be marked, deleted and forgotten, including traces from the data plane model.

use super::*;
use crate::contents::chunks::miscounts;
use crate::machine::command::Action;
use crate::testing::data::{POOL, commit};
use crate::testing::{World, on_both, root};
use quarry_common::Code;
use quarry_common::ids::{InodeId, PgId, SessionId, Version};
use quarry_common::token::Receipt;

impl World {
    pub fn doom(&mut self, chunks: &[ChunkId]) -> u32 {
        let chunks = chunks.iter().map(|chunk| (POOL, *chunk)).collect();
        match self.act(Action::Doom(chunks)).unwrap() {
            Reply::Doomed(count) => count,
            other => panic!("{other:?}"),
        }
    }

    pub fn gone(&mut self, disk: Option<DiskId>, chunks: &[ChunkId]) -> u32 {
        let chunks = chunks.iter().map(|chunk| (POOL, *chunk)).collect();
        match self.act(Action::Gone { disk, chunks }).unwrap() {
            Reply::Forgotten(count) => count,
            other => panic!("{other:?}"),
        }
    }

    pub fn chunk_status(&self, chunk: ChunkId) -> ChunkStatus {
        let open = OpenRanges::of(&*self.kv);
        chunk_status(&self.map().topology, &open, POOL, chunk).unwrap()
    }

    pub fn members_of(&self, chunk: ChunkId) -> Vec<DiskId> {
        let map = self.map();
        map.locate(POOL, chunk).unwrap().1.chain().collect()
    }

    pub fn due(&self, disk: DiskId) -> Vec<ChunkId> {
        let page = due(&*self.kv, &self.map(), disk, Version(u64::MAX), None).unwrap();
        assert_eq!(page.next, None);
        page.chunks.iter().map(|(_, chunk)| *chunk).collect()
    }

    pub fn end_session(&mut self, session: SessionId) {
        let action = Action::EndSession {
            session,
            lost: true,
        };
        self.act(action).unwrap();
    }

    pub fn mark(&mut self, below: ChunkId, open: &[ChunkId]) {
        let action = Action::Mark {
            session: self.session,
            marks: vec![(POOL, below)],
            open_chunks: open.iter().map(|chunk| (POOL, *chunk)).collect(),
        };
        self.act(action).unwrap();
    }

    /// Creates a file from the first bytes of a chunk.
    pub fn file_of(&mut self, name: &str, receipt: Receipt) -> quarry_common::Result<InodeId> {
        let inode = self.put(InodeId::ROOT, name, b"").inode;
        self.op(&root(), commit(inode, 0, u64::from(receipt.len), receipt))?;
        Ok(inode)
    }

    fn remove_file(&mut self, name: &str, inode: InodeId) {
        self.unlink(&root(), InodeId::ROOT, name).unwrap();
        assert_eq!(self.purge(vec![inode], 1000).0, [inode]);
    }

    fn place_group(&mut self, chunk: ChunkId, members: Vec<Option<DiskId>>) {
        let map = self.map();
        let pg = pg_of(chunk, map.topology.pools[&POOL].pg_count);
        self.act(Action::Place {
            epoch: map.epoch,
            pool: POOL,
            rows: vec![(PgId(pg.0), members)],
        })
        .unwrap();
    }
}

/// Three disks, and three uncommitted chunks of a live session.
fn uncommitted_chunks(world: &mut World) -> Vec<ChunkId> {
    world.add_disks(4);
    let first = world.grant(10).first;
    (0..3).map(|at| ChunkId(first.0 + at)).collect()
}

/// Steps 7 to 12: x0 is marked, deleted and forgotten after its session has expired. The paused client then presents
/// its receipt in a new session.
#[test]
fn trace_r_anysess_a_forgotten_chunk_is_not_published_by_another_session() {
    on_both(|world| {
        let chunk = uncommitted_chunks(world)[0];
        let receipt = world.receipt(chunk, 5);
        let paused = world.session;
        world.end_session(paused);
        world.session = world.open_session();
        assert_eq!(world.doom(&[chunk]), 1);
        let members = world.members_of(chunk);
        let forgotten: Vec<u32> = members
            .iter()
            .map(|disk| world.gone(Some(*disk), &[chunk]))
            .collect();
        assert_eq!(forgotten, [0, 0, 1], "after the last member's report");
        let refused = world.file_of("f", receipt).unwrap_err();
        assert_eq!(refused.code, Code::BadReceipt);
    });
}

/// A paused client presents its receipt in a new session before the chunk is forgotten. Both the session check and the
/// pending delete refuse it.
#[test]
fn trace_r_anysess_nodoom_a_doomed_chunk_is_not_published() {
    on_both(|world| {
        let chunk = uncommitted_chunks(world)[0];
        let receipt = world.receipt(chunk, 5);
        let paused = world.session;
        world.end_session(paused);
        assert_eq!(world.doom(&[chunk]), 1);
        world.session = world.open_session();
        let refused = world.file_of("f", receipt.clone()).unwrap_err();
        assert_eq!(refused.code, Code::BadReceipt);
        world.session = paused;
        let inode = world.lookup(InodeId::ROOT, "f").unwrap().inode;
        let refused = world.op(&root(), commit(inode, 0, 5, receipt)).unwrap_err();
        assert_ne!(refused.code, Code::OldReceipt, "{refused}");
    });
}

/// The collector reads a candidate, the chunk is published, and then the command is applied.
#[test]
fn trace_r_doomread_reasons_count_when_the_command_is_applied() {
    on_both(|world| {
        let chunks = uncommitted_chunks(world);
        // Read as a candidate: no reference, and below the mark.
        let inode = world.file_of("f", world.receipt(chunks[0], 5)).unwrap();
        world.remove_file("f", inode);
        assert_eq!(
            unreferenced(&*world.kv, None).unwrap().chunks,
            [(POOL, chunks[0])]
        );
        // The session still owns the chunk, and commits it again before the command arrives.
        let inode = world.file_of("g", world.receipt(chunks[0], 5)).unwrap();
        assert_eq!(world.doom(&[chunks[0]]), 0);
        assert_eq!(world.chunk_status(chunks[0]), ChunkStatus::Referenced);
        let session = world.session;
        world.end_session(session);
        assert_eq!(world.doom(&[chunks[0]]), 0, "it is referenced");
        world.session = world.open_session();
        world.remove_file("g", inode);
        assert_eq!(world.doom(&[chunks[0]]), 1);
        assert_eq!(miscounts(&*world.kv), Vec::<String>::new());
    });
}

/// A long-lived session protects only the chunks that it may still commit.
#[test]
fn trace_r_longsess_chunks_below_the_mark_of_a_live_session_are_doomed() {
    on_both(|world| {
        let chunks = uncommitted_chunks(world);
        assert_eq!(world.doom(&chunks), 0, "all may still be committed");
        world.mark(ChunkId(chunks[2].0), &[chunks[1]]);
        let standings: Vec<ChunkStatus> = chunks
            .iter()
            .map(|chunk| world.chunk_status(*chunk))
            .collect();
        assert_eq!(
            standings,
            [ChunkStatus::Nobodys, ChunkStatus::Open, ChunkStatus::Open]
        );
        assert_eq!(world.doom(&chunks), 1);
        assert_eq!(world.chunk_status(chunks[0]), ChunkStatus::Doomed);
        // A chunk that was dropped from the open list cannot be added again.
        world.mark(ChunkId(chunks[2].0), &[]);
        world.mark(ChunkId(chunks[2].0), &[chunks[1]]);
        assert_eq!(world.doom(&chunks), 1);
        // A mark at the end of the range releases the whole range.
        world.mark(ChunkId(chunks[0].0 + 10), &[]);
        assert_eq!(world.doom(&chunks), 1);
        for chunk in chunks {
            let receipt = world.receipt(chunk, 5);
            let refused = world.file_of(&chunk.to_string(), receipt).unwrap_err();
            assert_eq!(refused.code, Code::BadReceipt);
        }
    });
}

#[test]
fn a_forgotten_chunk_on_a_returning_disk_is_marked_again() {
    on_both(|world| {
        let chunk = uncommitted_chunks(world)[0];
        let session = world.session;
        world.end_session(session);
        for _ in 0..2 {
            assert_eq!(world.chunk_status(chunk), ChunkStatus::Nobodys);
            assert_eq!(world.doom(&[chunk, chunk]), 1);
            for disk in world.members_of(chunk) {
                assert_eq!(world.due(disk), [chunk]);
                world.gone(Some(disk), &[chunk]);
            }
            assert!(
                world
                    .dump()
                    .iter()
                    .all(|(family, ..)| *family != Family::Doomed)
            );
        }
    });
}

#[test]
fn a_deletion_waits_for_exactly_the_present_members() {
    on_both(|world| {
        let chunk = uncommitted_chunks(world)[0];
        let inode = world.file_of("f", world.receipt(chunk, 5)).unwrap();
        let members = world.members_of(chunk);
        let other = (1..=4)
            .map(DiskId)
            .find(|disk| !members.contains(disk))
            .unwrap();
        world.remove_file("f", inode);
        let session = world.session;
        world.end_session(session);
        assert_eq!(world.doom(&[chunk]), 1);
        assert_eq!(world.due(other), []);
        assert_eq!(world.gone(Some(members[0]), &[chunk]), 0);
        assert_eq!(world.due(members[0]), [], "it has confirmed");
        // A substitute joins. Both it and the former member, now a holder, must delete the chunk.
        let now = [Some(members[0]), Some(members[1]), Some(other)];
        world.place_group(chunk, now.to_vec());
        assert_eq!(world.due(other), [chunk]);
        assert_eq!(world.due(members[2]), [chunk]);
        assert_eq!(world.gone(Some(other), &[chunk]), 0, "one is missing");
        let waiting = forgettable(&*world.kv, &world.map(), None).unwrap();
        assert_eq!(waiting, ChunkPage::default());
        // The member that has not confirmed leaves permanently.
        world.place_group(chunk, vec![Some(members[0]), None, Some(other)]);
        let waiting = forgettable(&*world.kv, &world.map(), None).unwrap();
        assert_eq!(waiting.chunks, [(POOL, chunk)]);
        assert_eq!(world.gone(None, &[chunk]), 1);
        assert_eq!(miscounts(&*world.kv), Vec::<String>::new());
        let left = world.dump();
        assert!(
            !left
                .iter()
                .any(|(family, ..)| matches!(family, Family::Doomed | Family::Chunks)),
            "its record is forgotten with it"
        );
        // A group without members confirms nothing.
        assert_eq!(world.doom(&[chunk]), 1);
        world.place_group(chunk, vec![None, None, None]);
        assert_eq!(world.gone(Some(other), &[chunk]), 0);
    });
}

#[test]
fn an_unallocated_id_is_never_marked() {
    on_both(|world| {
        let first = world.grant_all(10);
        let session = world.session;
        world.end_session(session);
        // The state allocates one more id than it grants, and none beyond.
        let beyond = ChunkId(first.0 + 11);
        assert_eq!(world.chunk_status(beyond), ChunkStatus::NotGivenOut);
        assert_eq!(world.doom(&[beyond, ChunkId(u64::MAX)]), 0);
        assert_eq!(world.doom(&[ChunkId(first.0 + 9)]), 1);
        let unknown = Action::Doom(vec![(PoolId(9), first)]);
        assert_eq!(world.act(unknown).unwrap(), Reply::Doomed(0));
    });
}

impl World {
    fn grant_all(&mut self, count: u32) -> ChunkId {
        self.add_disks(3);
        self.grant(count).first
    }
}

#[test]
fn pages_have_everything_once_whatever_the_group() {
    let world = &mut World::in_memory();
    let first = world.grant_all(3_000);
    let session = world.session;
    world.end_session(session);
    let all: Vec<ChunkId> = (0..3_000).map(|at| ChunkId(first.0 + at)).collect();
    for part in all.chunks(GC_CHUNKS_MAX) {
        assert_eq!(world.doom(part), part.len() as u32);
    }
    let (map, disk) = (world.map(), DiskId(1));
    let mut pages = Vec::new();
    let mut from = None;
    loop {
        let page = due(&*world.kv, &map, disk, Version(u64::MAX), from).unwrap();
        pages.push(page.chunks);
        from = page.next;
        if from.is_none() {
            break;
        }
    }
    assert!(pages.iter().all(|page| page.len() <= GC_CHUNKS_MAX));
    let mut found: Vec<ChunkId> = pages.concat().iter().map(|(_, chunk)| *chunk).collect();
    found.sort();
    assert_eq!(found, all);
    let early = due(&*world.kv, &map, disk, Version(world.time_us - 1_000), None).unwrap();
    assert_eq!(early, ChunkPage::default(), "none is that old");
    let page = super::unreferenced(&*world.kv, None).unwrap();
    assert_eq!(page, ChunkPage::default());
}

#[test]
fn a_removed_chunk_counts_as_unreferenced_or_as_pending_but_never_as_both() {
    on_both(|world| {
        let chunks = uncommitted_chunks(world);
        let counts = |world: &World| {
            let doomed = keys::system(SystemKey::DoomedChunks);
            let doomed: Option<NumberRecord> = load(&*world.kv, Family::System, &doomed).unwrap();
            let totals = crate::read::usage::totals(&*world.kv).unwrap();
            (totals.unreferenced_chunks, doomed.unwrap_or_default().0)
        };
        let inode = world.file_of("f", world.receipt(chunks[0], 5)).unwrap();
        assert_eq!(counts(world), (0, 0));
        world.remove_file("f", inode);
        assert_eq!(counts(world), (1, 0));
        let session = world.session;
        world.end_session(session);
        assert_eq!(world.doom(&[chunks[0]]), 1);
        assert_eq!(counts(world), (0, 1));
    });
}
