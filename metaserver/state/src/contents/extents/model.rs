//! Checks random operations on file contents against a model that tracks the source of each byte.

use crate::contents::chunks::miscounts;
use crate::contents::merge::Merged;
use crate::engine::txn::load;
use crate::format::keys::{self, SystemKey};
use crate::format::records::NumberRecord;
use crate::format::span::{self, WINDOW_LEN};
use crate::machine::command::Action;
use crate::testing::consistency::faults;
use crate::testing::data::{Byte, POOL};
use crate::testing::{World, root};
use quarry_common::Code;
use quarry_common::ids::{ChunkId, ChunkOffset, FileOffset, InodeId, Version};
use quarry_common::token::Receipt;
use quarry_common::wire::meta::{
    CloneRange, Contents, ExtentSource, NewExtent, Op, OpReply, Publish, Read, ReadReply, SetAttr,
    SnapshotChange, Source, View,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

/// The offsets around which the test writes: the start of the file and a window boundary.
const BASES: [u64; 2] = [0, WINDOW_LEN - 40];

/// The undelete period, in seconds.
const KEPT_FOR: u32 = 60;

#[derive(Clone, Default)]
struct File {
    size: u64,
    bytes: BTreeMap<u64, Byte>,
}

impl File {
    fn clear(&mut self, from: u64, len: u64) {
        let keys: Vec<u64> = self
            .bytes
            .range(from..from + len)
            .map(|(at, _)| *at)
            .collect();
        for at in keys {
            self.bytes.remove(&at);
        }
    }

    fn write(&mut self, base: u64, extents: &[NewExtent], receipts: &[Receipt]) {
        for extent in extents {
            let start = base + extent.offset.0;
            self.clear(start, extent.len);
            for at in 0..extent.len {
                let byte = match &extent.source {
                    Source::Hole | Source::Punch => continue,
                    Source::Inline(bytes) => Byte::Inline(bytes[at as usize]),
                    Source::Chunk {
                        receipt,
                        chunk_offset,
                    } => Byte::Chunk(
                        receipts[*receipt as usize].chunk,
                        ChunkOffset(chunk_offset + at as u32),
                    ),
                };
                self.bytes.insert(start + at, byte);
            }
            if extent.source != Source::Punch {
                self.size = self.size.max(start + extent.len);
            }
        }
    }

    fn truncate(&mut self, size: u64) {
        self.bytes.split_off(&size);
        self.size = size;
    }
}

struct Player {
    world: World,
    random: StdRng,
    files: BTreeMap<InodeId, File>,
    names: BTreeMap<u8, InodeId>,
    gone: Vec<InodeId>,
    /// The files that can be undeleted, each with its name and the version of its removal.
    kept: Vec<(u8, Version, InodeId, File)>,
    next: ChunkId,
    /// The merges in progress.
    merging: Vec<Merged>,
    /// The named files in each snapshot of the root.
    snapshots: BTreeMap<Version, BTreeMap<InodeId, File>>,
    origins: BTreeMap<(ChunkId, u32), Byte>,
}

impl Player {
    fn new(world: World, seed: u64) -> Player {
        let files = BTreeMap::new();
        let names = BTreeMap::new();
        let mut player = Player {
            world,
            random: StdRng::seed_from_u64(seed),
            files,
            names,
            gone: Vec::new(),
            kept: Vec::new(),
            next: ChunkId(0),
            merging: Vec::new(),
            snapshots: BTreeMap::new(),
            origins: BTreeMap::new(),
        };
        player.world.add_disks(4);
        player.next = player.world.grant(60_000).first;
        player
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.random.random_range(0..limit)
    }

    /// Some extents that do not overlap and, unless `anywhere`, cross no window.
    fn extents(&mut self, anywhere: bool) -> (Vec<NewExtent>, Vec<Receipt>) {
        let mut at = if anywhere { 0 } else { BASES[self.below(2) as usize] };
        let mut extents = Vec::new();
        let mut receipts = Vec::new();
        for _ in 0..self.below(5) {
            at += self.below(20);
            let mut len = 1 + self.below(30);
            let border = (at / WINDOW_LEN + 1) * WINDOW_LEN;
            len = len.min(border - at);
            let source = match self.below(5) {
                0 => Source::Hole,
                4 => Source::Punch,
                1 => Source::Inline((0..len).map(|at| at as u8).collect()),
                _ => {
                    let chunk_offset = self.below(9) as u32;
                    receipts.push(self.world.receipt(self.next, len as u32 + chunk_offset + 1));
                    self.next.0 += 1;
                    Source::Chunk {
                        receipt: receipts.len() as u32 - 1,
                        chunk_offset,
                    }
                }
            };
            extents.push(NewExtent {
                offset: FileOffset(at),
                len,
                source,
            });
            at += len;
        }
        (extents, receipts)
    }

    fn any(&mut self) -> Option<InodeId> {
        let at = self.below(self.files.len().max(1) as u64) as usize;
        self.files.keys().nth(at).copied()
    }

    fn forget_name(&mut self, name: u8) {
        self.gone.extend(self.names.remove(&name));
    }

    fn step(&mut self) {
        let name = self.below(4) as u8;
        match (self.below(21), self.any()) {
            (0 | 1, _) | (_, None) => self.publish(name),
            (2..=4, Some(inode)) => {
                let (extents, receipts) = self.extents(false);
                let file = self.files.get_mut(&inode).unwrap();
                file.write(0, &extents, &receipts);
                let op = Op::CommitExtents {
                    inode,
                    extents,
                    receipts,
                    size: None,
                    mtime: None,
                };
                self.world.op(&root(), op).unwrap();
            }
            (5, Some(inode)) => {
                let (extents, receipts) = self.extents(true);
                let len = extents
                    .last()
                    .map_or(3, |last| last.offset.0 + last.len + 2);
                let file = self.files.get_mut(&inode).unwrap();
                let end = file.size;
                file.write(end, &extents, &receipts);
                file.size = end + len;
                match self
                    .world
                    .op(
                        &root(),
                        Op::Append {
                            inode,
                            extents,
                            receipts,
                            len,
                        },
                    )
                    .unwrap()
                {
                    OpReply::Appended { offset, .. } => assert_eq!(offset.0, end),
                    other => panic!("{other:?}"),
                }
            }
            (6 | 7, Some(from)) => self.clone_range(from),
            (8 | 9, Some(inode)) => {
                let size = BASES[self.below(2) as usize] + self.below(90);
                self.files.get_mut(&inode).unwrap().truncate(size);
                let set = SetAttr {
                    size: Some(size),
                    ..SetAttr::default()
                };
                self.world.op(&root(), Op::SetAttr { inode, set }).unwrap();
            }
            (10, _) if self.names.contains_key(&name) => {
                self.forget_name(name);
                let unlink = Op::Unlink {
                    parent: InodeId::ROOT,
                    name: vec![b'a' + name],
                };
                self.world.op(&root(), unlink).unwrap();
            }
            (12 | 13, Some(inode)) => self.begin_merging(inode),
            (14, _) => self.end_merging(),
            (15, _) => self.take_snapshot(),
            (16, _) => {
                let at = self.below(self.snapshots.len().max(1) as u64) as usize;
                if let Some(at) = self.snapshots.keys().nth(at).copied() {
                    self.delete_snapshot(at);
                }
            }
            (17, _) if self.names.contains_key(&name) => self.remove_for_a_while(name),
            (18, _) => self.undelete(),
            (19, _) => self.expire(),
            (20, _) => self.world.restart(),
            _ => self.purge(),
        }
    }

    fn remove_for_a_while(&mut self, name: u8) {
        let dir = InodeId::ROOT;
        let set = |seconds| Op::SetUndelete {
            dir,
            seconds: Some(seconds),
        };
        let unlink = Op::Unlink {
            parent: dir,
            name: vec![b'a' + name],
        };
        for op in [set(KEPT_FOR), unlink, set(0)] {
            self.world.op(&root(), op).unwrap();
        }
        let removed = self.world.read(&root(), Read::Removed { dir, after: None });
        let Ok(ReadReply::Removed(removed)) = removed else {
            panic!("nothing was removed")
        };
        let inode = self.names.remove(&name).unwrap();
        let removed = removed.iter().find(|one| one.attr.inode == inode).unwrap();
        let file = self.files.remove(&inode).unwrap();
        self.kept.push((name, removed.at, inode, file));
    }

    /// Undeletes a file, unless its name is taken.
    fn undelete(&mut self) {
        if self.kept.is_empty() {
            return;
        }
        let one = self.below(self.kept.len() as u64) as usize;
        let (name, at, inode, file) = self.kept.swap_remove(one);
        let back = Op::Undelete {
            dir: InodeId::ROOT,
            name: vec![b'a' + name],
            at,
            to: InodeId::ROOT,
            to_name: vec![b'a' + name],
        };
        let result = self.world.op(&root(), back);
        assert_eq!(
            result.is_err(),
            self.names.contains_key(&name),
            "{result:?}"
        );
        match result {
            Ok(_) => {
                self.names.insert(name, inode);
                self.files.insert(inode, file);
            }
            Err(_) => self.kept.push((name, at, inode, file)),
        }
    }

    /// Lets the undelete period of all removed files expire.
    fn expire(&mut self) {
        self.world.time_us += u64::from(KEPT_FOR) * 1_000_000 + 1;
        let kept = self.kept.drain(..);
        self.gone.extend(kept.map(|(_, _, inode, _)| inode));
    }

    fn take_snapshot(&mut self) {
        let dir = InodeId::ROOT;
        let name = self.world.time_us.to_string().into_bytes();
        let taken = self.world.op(&root(), Op::TakeSnapshot { dir, name });
        let OpReply::Snapshot(taken) = taken.unwrap() else {
            panic!("no snapshot")
        };
        let named = self.names.values();
        let files = named.map(|inode| (*inode, self.files[inode].clone()));
        self.snapshots.insert(taken.at, files.collect());
    }

    fn delete_snapshot(&mut self, at: Version) {
        let dir = InodeId::ROOT;
        let change = SnapshotChange::Delete;
        let delete = Op::ChangeSnapshot { dir, at, change };
        self.world.op(&root(), delete).unwrap();
        self.snapshots.remove(&at);
    }

    fn publish(&mut self, name: u8) {
        let (extents, receipts) = self.extents(false);
        let mut file = File::default();
        file.write(0, &extents, &receipts);
        let size = file.size;
        let op = Op::Publish(Publish {
            parent: InodeId::ROOT,
            name: vec![b'a' + name],
            mode: 0o644.into(),
            mtime: None,
            replace: true,
            xattrs: Vec::new(),
            contents: Contents::Extents {
                size,
                extents,
                receipts,
            },
        });
        let inode = self.world.attr_of(&root(), op).unwrap().inode;
        self.forget_name(name);
        self.names.insert(name, inode);
        self.files.insert(inode, file);
    }

    /// Clones from another file, from the same one, or from a snapshot.
    fn clone_range(&mut self, mut from: InodeId) {
        let Some(to) = self.any() else { return };
        let mut view = View::Live;
        let mut source = self.files[&from].clone();
        let one = self.below(2 * self.snapshots.len() as u64 + 1) as usize;
        if let Some((at, files)) = self.snapshots.iter().nth(one)
            && let Some((inode, file)) = files.first_key_value()
        {
            let dir = InodeId::ROOT;
            let at = *at;
            view = View::Snapshot { dir, at };
            (from, source) = (*inode, file.clone());
        }
        let from_offset = BASES[self.below(2) as usize] + self.below(50);
        let to_offset = BASES[self.below(2) as usize] + self.below(50);
        let len = (1 + self.below(90)).min(source.size.saturating_sub(from_offset));
        let range = CloneRange {
            view,
            from,
            from_offset: FileOffset(from_offset),
            len,
            to,
            to_offset: FileOffset(to_offset),
        };
        let overlaps = view == View::Live
            && from == to
            && from_offset < to_offset + len
            && to_offset < from_offset + len;
        let result = self.world.op(&root(), Op::Clone(range));
        assert_eq!(result.is_err(), overlaps && len > 0, "{result:?}");
        if result.is_err() || len == 0 {
            return;
        }
        let target = self.files.get_mut(&to).unwrap();
        target.clear(to_offset, len);
        for (at, byte) in source.bytes.range(from_offset..from_offset + len) {
            target.bytes.insert(at - from_offset + to_offset, *byte);
        }
        target.size = target.size.max(to_offset + len);
    }

    /// The location to which a byte was first written.
    fn origin(&self, byte: Byte) -> Byte {
        match byte {
            Byte::Chunk(chunk, at) => self.origins.get(&(chunk, at.0)).copied().unwrap_or(byte),
            Byte::Inline(_) => byte,
        }
    }

    /// Builds a merged chunk from most of a file's current contents.
    fn begin_merging(&mut self, inode: InodeId) {
        let mut runs: Vec<(FileOffset, u32)> = Vec::new();
        let mut len: u32 = 0;
        for extent in self.world.extents(inode).extents {
            if self.below(5) == 0 {
                continue;
            }
            for at in 0..extent.len as u32 {
                let byte = match &extent.source {
                    ExtentSource::Inline(bytes) => Byte::Inline(bytes[at as usize]),
                    ExtentSource::Chunk { chunk, offset, .. } => {
                        Byte::Chunk(*chunk, ChunkOffset(offset.0 + at))
                    }
                };
                let origin = self.origin(byte);
                self.origins.insert((self.next, len + at), origin);
            }
            len += extent.len as u32;
            let begins_window = extent.offset.0.is_multiple_of(WINDOW_LEN);
            match runs.last_mut() {
                Some((from, run))
                    if !begins_window && from.0 + u64::from(*run) == extent.offset.0 =>
                {
                    *run += extent.len as u32;
                }
                _ => runs.push((extent.offset, extent.len as u32)),
            }
        }
        if len > 0 {
            let key = keys::system(SystemKey::LastVersion);
            let last = load::<NumberRecord>(
                &*self.world.kv,
                quarry_metaserver_store::Family::System,
                &key,
            );
            self.merging.push(Merged {
                inode,
                until: Version(last.unwrap().unwrap().0),
                runs,
                receipt: self.world.receipt(self.next, len),
            });
            self.next.0 += 1;
        }
    }

    /// Applies a merge to those of its bytes that have not been replaced since.
    fn end_merging(&mut self) {
        if self.merging.is_empty() {
            return;
        }
        let at = self.below(self.merging.len() as u64) as usize;
        let merged = self.merging.swap_remove(at);
        let inode = merged.inode;
        let session = self.world.session;
        let before = self.world.stat(inode);
        match self.world.act(Action::Merge { session, merged }) {
            Ok(_) => {}
            Err(error) => assert!(matches!(error.code, Code::Changed | Code::Stale), "{error}"),
        }
        assert_eq!(self.world.stat(inode), before);
    }

    fn purge(&mut self) {
        let gone = std::mem::take(&mut self.gone);
        let records_max = 1 + self.below(8) as u32;
        let (purged, _) = self.world.purge(gone.clone(), records_max);
        for inode in gone {
            if purged.contains(&inode) {
                self.files.remove(&inode);
            } else {
                // The file is partly purged, so its contents are no longer read.
                self.files.remove(&inode);
                self.gone.push(inode);
            }
        }
    }

    fn compare(&self) {
        self.compare_with(View::Live, &self.files);
        for (at, files) in &self.snapshots {
            let dir = InodeId::ROOT;
            let at = *at;
            self.compare_with(View::Snapshot { dir, at }, files);
        }
    }

    fn compare_with(&self, view: View, files: &BTreeMap<InodeId, File>) {
        for (inode, file) in files {
            let page = self.world.extents_of(view, *inode);
            let mut shown = BTreeMap::new();
            for extent in page.extents {
                assert!(
                    !span::Span {
                        start: extent.offset.0,
                        end: extent.offset.0 + extent.len
                    }
                    .crosses_window()
                );
                for at in 0..extent.len {
                    let byte = match &extent.source {
                        ExtentSource::Inline(bytes) => Byte::Inline(bytes[at as usize]),
                        ExtentSource::Chunk {
                            pool,
                            chunk,
                            offset,
                            chunk_len,
                            ..
                        } => {
                            assert_eq!(*pool, POOL);
                            assert!(offset.0 + (at as u32) < *chunk_len);
                            Byte::Chunk(*chunk, ChunkOffset(offset.0 + at as u32))
                        }
                    };
                    let byte = self.origin(byte);
                    assert!(
                        shown.insert(extent.offset.0 + at, byte).is_none(),
                        "two extents at one place"
                    );
                }
            }
            assert_eq!(page.size, file.size, "{inode} {view:?}");
            assert_eq!(shown, file.bytes, "{inode} {view:?}");
        }
    }
}

fn play(world: World, seed: u64, steps: usize) {
    let mut player = Player::new(world, seed);
    for step in 0..steps {
        player.step();
        player.compare();
        let mut wrong = miscounts(&*player.world.kv);
        wrong.extend(faults(&*player.world.kv));
        assert_eq!(wrong, Vec::<String>::new(), "seed {seed}, step {step}");
    }
    // Deleting everything must leave no record behind.
    for name in 0..4 {
        if player.names.contains_key(&name) {
            player.forget_name(name);
            player
                .world
                .op(
                    &root(),
                    Op::Unlink {
                        parent: InodeId::ROOT,
                        name: vec![b'a' + name],
                    },
                )
                .unwrap();
        }
    }
    while let Some(at) = player.snapshots.keys().next().copied() {
        player.delete_snapshot(at);
    }
    player.expire();
    player.world.purge(Vec::new(), 10_000);
    let gone = player.gone.clone();
    let (purged, left) = player.world.purge(gone.clone(), 10_000);
    assert_eq!((purged, left), (gone, false));
    use quarry_metaserver_store::Family::{Covers, Dead, Extents, History};
    let left = player.world.dump().into_iter();
    let left = left.filter(|(family, ..)| matches!(family, Extents | History | Covers | Dead));
    assert_eq!(left.count(), 0);
    assert_eq!(miscounts(&*player.world.kv), Vec::<String>::new());
}

#[test]
fn readers_see_exactly_the_bytes_that_were_committed_and_counts_are_exact() {
    for seed in 0..40 {
        play(World::in_memory(), seed, 120);
    }
    play(World::on_disk(), 1_000, 200);
}

#[test]
fn a_file_that_is_written_again_after_a_truncation_keeps_the_new_bytes_while_the_old_ones_go() {
    let mut player = Player::new(World::in_memory(), 1);
    let inode = player
        .world
        .create(&root(), InodeId::ROOT, "f", 0o644)
        .unwrap()
        .inode;
    let byte = |at: u64| NewExtent {
        offset: FileOffset(at * 10),
        len: 1,
        source: Source::Inline(vec![at as u8]),
    };
    let write = |extents| Op::CommitExtents {
        inode,
        extents,
        receipts: Vec::new(),
        size: None,
        mtime: None,
    };
    let cut = |size| Op::SetAttr {
        inode,
        set: SetAttr {
            size: Some(size),
            ..SetAttr::default()
        },
    };
    player
        .world
        .op(&root(), write((0..10).map(byte).collect()))
        .unwrap();
    // In one list, so that versions have to tell the old bytes from the new ones.
    let ops = vec![cut(5), write(vec![byte(9)]), cut(95), write(vec![byte(20)])];
    player
        .world
        .op(
            &root(),
            Op::List {
                expectations: Vec::new(),
                ops,
            },
        )
        .unwrap();
    let shown = |world: &World| {
        world
            .extents(inode)
            .extents
            .iter()
            .map(|extent| extent.offset.0)
            .collect::<Vec<_>>()
    };
    assert_eq!(shown(&player.world), [0, 90, 200]);
    assert!(
        player.world.record(inode).extents > 3,
        "old ones wait to be removed"
    );
    let modified_at = player.world.record(inode).modified_at;
    while player.world.purge(Vec::new(), 3).1 {
        assert_eq!(shown(&player.world), [0, 90, 200]);
    }
    assert_eq!(shown(&player.world), [0, 90, 200]);
    let record = player.world.record(inode);
    assert_eq!(
        (record.extents, record.stored, record.modified_at),
        (3, 3, modified_at)
    );
    assert_eq!(faults(&*player.world.kv), Vec::<String>::new());
    // Ending the session changes nothing about files with names.
    let session = player.world.session;
    player
        .world
        .act(Action::EndSession {
            session,
            lost: false,
        })
        .unwrap();
    assert_eq!(shown(&player.world), [0, 90, 200]);
}
