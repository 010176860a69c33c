//! Conversions in both directions, racing with appends, merges, clones, snapshots, deletes and collection. Every file
//! and every snapshot must keep its bytes.

use super::Simulation;
use crate::contents::conversion::locate;
use crate::contents::conversion::testing::{COLD, COLD_GROUPS};
use crate::contents::merge::Merged;
use crate::machine::command::Action;
use crate::testing::consistency::faults;
use crate::testing::data::POOL;
use crate::testing::root;
use quarry_common::Code;
use quarry_common::ids::{ChunkId, FileOffset, InodeId, PgId, PoolId, SessionId, Version};
use quarry_common::wire::meta::{CloneRange, ExtentSource, Op, OpReply, SnapshotChange, View};
use rand::RngExt;
use rand::seq::IteratorRandom;
use std::collections::BTreeMap;

const ROOT: InodeId = InodeId::ROOT;

/// Contents, in which each byte is named by the chunk and the offset at which a client wrote it.
type Contents = Vec<(ChunkId, u32)>;

/// The expected contents of files and chunks, and the leader's work in progress.
#[derive(Default)]
pub(super) struct Model {
    files: BTreeMap<InodeId, Contents>,
    snapshots: BTreeMap<Version, BTreeMap<InodeId, Contents>>,
    /// The chunks that clients have committed.
    sources: Vec<ChunkId>,
    /// The chunks that the leader had built.
    built: BTreeMap<ChunkId, (PoolId, Contents)>,
    /// Commands whose chunks are on the disks, each with its session.
    jobs: Vec<(SessionId, Action)>,
    /// How often each outcome occurred.
    outcomes: BTreeMap<&'static str, u32>,
}

impl Model {
    pub(super) fn handle_committed(&mut self, file: InodeId, chunk: ChunkId, len: u32) {
        let contents = (0..len).map(|offset| (chunk, offset));
        self.files.insert(file, contents.collect());
        self.sources.push(chunk);
    }

    pub(super) fn handle_removed(&mut self, file: InodeId) {
        self.files.remove(&file);
    }

    pub(super) fn pool_of(&self, chunk: ChunkId) -> PoolId {
        self.built.get(&chunk).map_or(POOL, |(pool, _)| *pool)
    }

    fn read(&self, chunk: ChunkId, offset: u32, len: u32) -> Contents {
        let byte = |at: u32| match self.built.get(&chunk) {
            Some((_, contents)) => contents[at as usize],
            None => (chunk, at),
        };
        (offset..offset + len).map(byte).collect()
    }
}

impl Simulation {
    /// Reads a file as a client would. Each of its chunks must be on a disk and never have been marked for deletion.
    fn read_file(&self, view: View, file: InodeId) -> Contents {
        let mut contents = Contents::new();
        for extent in self.world.extents_of(view, file).extents {
            let ExtentSource::Chunk {
                pool,
                chunk,
                offset,
                ..
            } = extent.source
            else {
                panic!("{extent:?}");
            };
            assert_eq!(pool, self.model.pool_of(chunk));
            assert!(!self.dead.contains(&chunk), "{file} is in deleted {chunk}");
            assert!(self.disks.values().any(|disk| disk.contains(&chunk)));
            contents.extend(self.model.read(chunk, offset.0, extent.len as u32));
        }
        contents
    }

    fn check_contents(&self) {
        let snapshots = self.model.snapshots.iter();
        let snapshots = snapshots.map(|(&at, files)| (View::Snapshot { dir: ROOT, at }, files));
        for (view, files) in snapshots.chain([(View::Live, &self.model.files)]) {
            for (file, contents) in files {
                assert_eq!(&self.read_file(view, *file), contents, "{file} in {view:?}");
            }
        }
    }

    /// Runs an operation in the session of some client.
    fn as_client(&mut self, op: Op) -> OpReply {
        self.with_client(|_, _| {});
        self.world.op(&root(), op).unwrap()
    }

    /// A client appends to a chunk that it has open. It commits the longer chunk later.
    fn grow(&mut self) {
        self.with_client(|this, at| {
            let open = this.clients[at].receipts.values_mut();
            if let Some(receipt) = open.choose(&mut this.random) {
                *receipt = this.world.receipt(receipt.chunk, receipt.len + 1);
            }
        });
    }

    /// The dataservers store a chunk for the leader.
    fn build(&mut self, pool: PoolId, contents: Contents) -> (SessionId, ChunkId) {
        let (session, chunk) = self.world.worker_session(pool);
        for disk in self.world.map().locate(pool, chunk).unwrap().1.chain() {
            self.disks.get_mut(&disk).unwrap().insert(chunk);
        }
        self.model.built.insert(chunk, (pool, contents));
        (session, chunk)
    }

    /// A worker converts a referenced chunk to the other form, whether or not it is open or being converted.
    fn begin_conversion(&mut self) {
        let located = self.model.sources.iter().filter_map(|&source| {
            let found = locate(&*self.world.kv, (POOL, source)).unwrap()?;
            (found.references > 0).then_some((source, found))
        });
        let Some((source, found)) = located.choose(&mut self.random) else {
            return;
        };
        let pool = if found.is_coded { POOL } else { COLD };
        let contents = self.model.read(found.stored.1, 0, found.len);
        let (session, target) = self.build(pool, contents);
        let convert = Action::Convert {
            session,
            conversion: self.world.conversion(source, (pool, target)),
        };
        self.model.jobs.push((session, convert));
    }

    fn begin_merge(&mut self) {
        let Some(&inode) = self.model.files.keys().choose(&mut self.random) else {
            return;
        };
        let contents = self.read_file(View::Live, inode);
        let len = contents.len() as u32;
        let (session, chunk) = self.build(POOL, contents);
        let merged = Merged {
            inode,
            until: self.world.record(inode).data_version,
            runs: vec![(FileOffset(0), len)],
            receipt: self.world.receipt(chunk, len),
        };
        self.model.sources.push(chunk);
        let merge = Action::Merge { session, merged };
        self.model.jobs.push((session, merge));
    }

    /// A command arrives. Its session may have ended before, and it may arrive again.
    fn finish_job(&mut self) {
        let Some(at) = (0..self.model.jobs.len()).choose(&mut self.random) else {
            return;
        };
        let (session, action) = self.model.jobs.swap_remove(at);
        match self.random.random_range(0..10) {
            0 => self.world.end_session(session),
            1 => self.model.jobs.push((session, action.clone())),
            _ => {}
        }
        let applied = match &action {
            Action::Convert { conversion, .. } if conversion.from.0 == COLD => "converted back",
            Action::Convert { .. } => "converted",
            _ => "merged",
        };
        let outcome = match self.world.act(action).map_err(|error| error.code) {
            Ok(_) => applied,
            Err(Code::Busy) => "open",
            Err(Code::Changed | Code::Stale) => "changed",
            Err(Code::OldReceipt) => "moved",
            Err(Code::SessionLost) => "abandoned",
            Err(code) => panic!("unexpected refusal: {code:?}"),
        };
        *self.model.outcomes.entry(outcome).or_default() += 1;
        if self.model.jobs.iter().all(|(other, _)| *other != session) {
            self.world.end_session(session);
        }
    }

    /// Clones a file of the live tree or of a snapshot.
    fn clone_file(&mut self) {
        let snapshot = self.model.snapshots.iter().choose(&mut self.random);
        let (view, files) = match snapshot.filter(|_| self.random.random_bool(0.5)) {
            Some((&at, files)) => (View::Snapshot { dir: ROOT, at }, files),
            None => (View::Live, &self.model.files),
        };
        let Some((&from, contents)) = files.iter().choose(&mut self.random) else {
            return;
        };
        let contents = contents.clone();
        self.names += 1;
        let name = format!("f{}", self.names);
        self.with_client(|_, _| {});
        let to = self.world.put(ROOT, &name, b"").inode;
        self.as_client(Op::Clone(CloneRange {
            view,
            from,
            from_offset: FileOffset(0),
            len: contents.len() as u64,
            to,
            to_offset: FileOffset(0),
        }));
        self.files.push((name, to));
        self.model.files.insert(to, contents);
    }

    fn take_snapshot(&mut self) {
        self.names += 1;
        let name = format!("s{}", self.names).into_bytes();
        let OpReply::Snapshot(taken) = self.as_client(Op::TakeSnapshot { dir: ROOT, name }) else {
            panic!("expected a snapshot");
        };
        let files = self.model.files.clone();
        self.model.snapshots.insert(taken.at, files);
    }

    fn delete_snapshot(&mut self) {
        if let Some(&at) = self.model.snapshots.keys().choose(&mut self.random) {
            self.model.snapshots.remove(&at);
            let dir = ROOT;
            let change = SnapshotChange::Delete;
            self.as_client(Op::ChangeSnapshot { dir, at, change });
        }
    }

    /// A whole round of collection, so that forwarding records also meet races after their replicas have gone.
    fn collect(&mut self) {
        self.purge();
        self.collection_round();
    }

    fn step_with_conversions(&mut self) {
        let step = self.random.random_range(0..40);
        match step {
            0..=4 => self.begin_conversion(),
            5..=10 => self.finish_job(),
            11 => self.begin_merge(),
            12 => self.clone_file(),
            13 if self.model.snapshots.len() < 2 => self.take_snapshot(),
            13 => self.delete_snapshot(),
            14 => self.grow(),
            15 => self.renew(),
            16 => self.collect(),
            17 => {
                let pg = PgId(self.random.random_range(0..COLD_GROUPS));
                self.move_group_of(COLD, pg);
            }
            _ => return self.step(),
        }
        self.check(&format!("conversion step {step}"));
    }

    /// Removes every file and snapshot.
    fn remove_all(&mut self) {
        while !self.files.is_empty() {
            self.remove();
        }
        while !self.model.snapshots.is_empty() {
            self.delete_snapshot();
        }
    }
}

#[test]
fn conversions_keep_every_byte_and_in_the_end_leave_nothing_behind() {
    let mut outcomes: BTreeMap<&str, u32> = BTreeMap::new();
    for seed in 0..16 {
        let mut simulation = Simulation::new(seed);
        simulation.world.add_erasure_pool();
        for _ in 0..100 {
            for _ in 0..5 {
                simulation.step_with_conversions();
            }
            simulation.check_contents();
        }
        while !simulation.model.jobs.is_empty() {
            simulation.finish_job();
        }
        simulation.settle();
        simulation.check_contents();
        assert_eq!(faults(&*simulation.world.kv), Vec::<String>::new());
        simulation.remove_all();
        simulation.settle();
        let left = simulation.disks.values().flatten().count();
        assert_eq!(left, 0, "seed {seed}: {:?}", simulation.disks);
        for (outcome, count) in simulation.model.outcomes {
            *outcomes.entry(outcome).or_default() += count;
        }
    }
    let expected = [
        "converted",
        "converted back",
        "merged",
        "open",
        "changed",
        "moved",
        "abandoned",
    ];
    for outcome in expected {
        let is_common = outcomes.get(outcome).is_some_and(|count| *count >= 5);
        assert!(is_common, "too few are {outcome}: {outcomes:?}");
    }
}
