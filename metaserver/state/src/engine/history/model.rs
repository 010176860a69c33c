//! Checks random histories, with restarts, against full copies of the tree. Every snapshot must read as the tree did
//! when it was taken, every kept record must be visible in some snapshot, and nothing may remain at the end.

use crate::contents::chunks::miscounts;
use crate::contents::history_release;
use crate::format::history_records::{HistoryRecord, SnapshotRecord};
use crate::format::keys;
use crate::format::records::{DentryRecord, ExtentRecord, Record};
use crate::format::reply::{Answer, Reply};
use crate::machine::command::{Action, Command};
use crate::testing::consistency::faults;
use crate::testing::trees::{Tree, assert_differences_are_named, read, seeds, walk};
use crate::testing::{World, beginning, root};
use crate::tests::determinism::{Author, empty};
use bytes::Bytes;
use quarry_common::codec;
use quarry_common::ids::{InodeId, Version};
use quarry_common::wire::meta::{
    FileKind, Op, OpReply, Read, ReadReply, SnapshotChange, SnapshotUsage, Touched, View,
};
use quarry_metaserver_store::entry::Entry;
use quarry_metaserver_store::{Family, Memory};
use std::collections::{BTreeMap, BTreeSet};

/// A state and copies of the trees of which its snapshots were taken.
struct Compared {
    world: World,
    /// A world with the same history but one command per entry, which exposes the state between commands.
    single: World,
    copies: BTreeMap<(InodeId, Version), Tree>,
}

/// The creation entries in `dead`, and those that the names in the live tree and in snapshots refer to.
#[derive(Default)]
struct Made {
    filed: BTreeSet<Vec<u8>>,
    names: BTreeSet<Vec<u8>>,
}

impl Made {
    fn see(&mut self, family: Family, key: &[u8], value: &[u8]) {
        let (dentry, record) = match family {
            Family::Dead => {
                let (.., what) = keys::parse_dead(key).unwrap();
                if keys::parse_new_name(what).unwrap().is_some() {
                    self.filed.insert(key.to_vec());
                }
                return;
            }
            Family::Dentries => (key, value.to_vec()),
            Family::History => match keys::parse_history(key).unwrap() {
                (Family::Dentries, dentry, _) => {
                    let old = HistoryRecord::from_bytes(value).unwrap();
                    (dentry, old.value.unwrap())
                }
                _ => return,
            },
            _ => return,
        };
        let record = DentryRecord::from_bytes(&record).unwrap();
        let name = keys::new_name(record.index_prefix(), dentry, record.modified_at);
        self.names.insert(name);
    }
}

impl Compared {
    fn apply(&mut self, entry: &Bytes) {
        self.world.apply_entry(entry);
        let entry = Entry::decode(entry).unwrap();
        for bytes in entry.commands {
            let command: Command = codec::decode("a command", &bytes).unwrap();
            let copy = match command.action {
                Action::Mutate {
                    op: Op::TakeSnapshot { dir, .. },
                    ..
                } => self
                    .single
                    .stat(dir)
                    .is_ok_and(|attr| attr.kind == FileKind::Directory)
                    .then(|| walk(&self.single, View::Live, dir)),
                _ => None,
            };
            let entry = Entry {
                time_us: entry.time_us,
                commands: vec![bytes],
            };
            let answer = self.single.apply_entry(&entry.encode()).remove(0);
            let answer: Answer = codec::decode("an answer", &answer).unwrap();
            if let (Some(copy), Ok(Reply::Op(OpReply::Snapshot(taken)))) = (copy, answer) {
                // A repeated request takes only one snapshot.
                self.copies.entry((taken.dir, taken.at)).or_insert(copy);
            }
        }
        let existing = self.snapshots();
        self.copies
            .retain(|snapshot, _| existing.contains(snapshot));
        assert_eq!(self.copies.len(), existing.len());
    }

    fn snapshots(&self) -> BTreeSet<(InodeId, Version)> {
        let all = self.world.dump().into_iter();
        let all = all.filter(|(family, ..)| *family == Family::Snapshots);
        all.map(|(_, key, value)| {
            SnapshotRecord::from_bytes(&value).unwrap();
            keys::parse_snapshot(&key).unwrap()
        })
        .collect()
    }

    fn check(&self) {
        for ((dir, at), copy) in &self.copies {
            let dir = *dir;
            let at = *at;
            let shown = walk(&self.world, View::Snapshot { dir, at }, dir);
            for path in copy.keys().chain(shown.keys()) {
                let path_shown = String::from_utf8_lossy(path);
                assert_eq!(
                    shown.get(path),
                    copy.get(path),
                    "{path_shown} in {dir} at {at}"
                );
            }
        }
        self.check_kept();
        self.check_touched();
    }

    /// Checks that every kept record is visible in a snapshot, and that the byte counts are exact.
    fn check_kept(&self) {
        let held: BTreeMap<(InodeId, Version), BTreeSet<InodeId>> = self
            .copies
            .iter()
            .map(|(snapshot, copy)| {
                let inodes = copy.values().map(|seen| seen.attr.inode);
                (*snapshot, inodes.collect())
            })
            .collect();
        let mut alone: BTreeMap<(InodeId, Version), u64> = BTreeMap::new();
        let mut together: BTreeMap<InodeId, u64> = BTreeMap::new();
        let mut made = Made::default();
        for (family, key, value) in self.world.dump() {
            made.see(family, &key, &value);
            if family != Family::History {
                continue;
            }
            let (of, old_key, until) = keys::parse_history(&key).unwrap();
            let record = HistoryRecord::from_bytes(&value).unwrap();
            let owner = InodeId(u64::from_be_bytes(old_key[..8].try_into().unwrap()));
            let show = |((_, at), inodes): &(&(InodeId, Version), &BTreeSet<InodeId>)| {
                record.modified_at <= *at && *at < until && inodes.contains(&owner)
            };
            let showing: Vec<_> = held
                .iter()
                .filter(show)
                .map(|(snapshot, _)| *snapshot)
                .collect();
            let waits = history_release::waits(&*self.world.kv).unwrap();
            assert!(
                !showing.is_empty() || waits,
                "{of:?} {old_key:?} until {until} is in no snapshot: {record:?}"
            );
            if of != Family::Extents {
                continue;
            }
            let len = ExtentRecord::from_bytes(&record.value.unwrap())
                .unwrap()
                .len;
            if let [only] = showing[..] {
                *alone.entry(only).or_default() += len;
            }
            let dirs: BTreeSet<InodeId> = showing.iter().map(|(dir, _)| *dir).collect();
            if dirs.len() == 1 {
                *together.entry(*dirs.first().unwrap()).or_default() += len;
            }
        }
        if history_release::waits(&*self.world.kv).unwrap() {
            return;
        }
        let leaked: Vec<_> = made.filed.difference(&made.names).collect();
        assert!(leaked.is_empty(), "filed for no name: {leaked:?}");
        let dirs: BTreeSet<InodeId> = self.copies.keys().map(|(dir, _)| *dir).collect();
        for dir in dirs.into_iter().filter(|dir| self.world.stat(*dir).is_ok()) {
            let of_dir = self.copies.keys().filter(|(of, _)| *of == dir);
            let expected = SnapshotUsage {
                alone: of_dir
                    .map(|snapshot| (snapshot.1, alone.get(snapshot).copied().unwrap_or(0)))
                    .collect(),
                together: together.get(&dir).copied().unwrap_or(0),
            };
            match read(&self.world, Read::SnapshotUsage { dir }) {
                ReadReply::SnapshotUsage(usage) => assert_eq!(usage, expected, "{dir}"),
                other => panic!("{other:?}"),
            }
        }
    }

    /// Checks that a diff lists every change between two snapshots, or a snapshot and the live tree. Also checks paths.
    fn check_touched(&self) {
        for ((dir, older), before) in &self.copies {
            self.check_paths((*dir, *older), before);
            let newer = self
                .copies
                .range((*dir, *older)..=(*dir, Version(u64::MAX)))
                .map(|((_, newer), after)| (Some(*newer), after.clone()));
            let exists = self.world.stat(*dir).is_ok();
            let present = exists.then(|| (None, walk(&self.world, View::Live, *dir)));
            for (newer, after) in newer.chain(present) {
                let touched = self.touched(*dir, *older, newer);
                assert_differences_are_named(before, &after, &touched);
            }
        }
    }

    /// Checks that a reported path resolves to its inode, and that every inode with one name has a path.
    fn check_paths(&self, (dir, at): (InodeId, Version), copy: &Tree) {
        let view = View::Snapshot { dir, at };
        let inodes: Vec<InodeId> = copy.values().map(|seen| seen.attr.inode).collect();
        for some in inodes.chunks(256) {
            let inodes = some.to_vec();
            let base = dir;
            let paths = Read::Paths { view, base, inodes };
            let ReadReply::Paths(paths) = read(&self.world, paths) else {
                panic!("no paths")
            };
            for (inode, path) in some.iter().zip(paths) {
                let found = |path: &[u8]| {
                    let slash: &[u8] = if path.is_empty() { b"" } else { b"/" };
                    copy.get(&[slash, path].concat())
                };
                match path {
                    Ok(path) => assert_eq!(found(&path).unwrap().attr.inode, *inode),
                    Err(_) => {
                        let mut seen = copy.values().filter(|seen| seen.attr.inode == *inode);
                        assert!(seen.all(|seen| seen.attr.links > 1), "{inode} has no path");
                    }
                }
            }
        }
    }

    fn touched(&self, dir: InodeId, older: Version, newer: Option<Version>) -> BTreeSet<Touched> {
        let mut all = BTreeSet::new();
        let mut after = None;
        if self.world.stat(dir).is_err() {
            return all;
        }
        loop {
            let of = Read::Touched {
                dir,
                older,
                newer,
                after,
            };
            match read(&self.world, of) {
                ReadReply::Touched { touched, next } => {
                    all.extend(touched);
                    after = next;
                }
                other => panic!("{other:?}"),
            }
            if after.is_none() {
                return all;
            }
        }
    }
}

#[test]
fn snapshots_match_copies_of_the_tree_and_leak_no_history() {
    let seeds = seeds(40);
    let mut taken = 0;
    for seed in 0..seeds {
        let mut author = Author::with_snapshots(seed);
        let session = World::in_memory().session;
        let mut compared = Compared {
            world: empty(Memory::new()),
            single: empty(Memory::new()),
            copies: BTreeMap::new(),
        };
        compared.apply(&author.write(beginning()));
        for at in 0..60 {
            // Two histories in three change the encoding of `past`, at their start or midway.
            if at == seed % 3 * 30 {
                let levels = (2..=4).map(Action::RaiseFeatureLevel);
                compared.apply(&author.write(levels.collect()));
            }
            if at % 7 == 0 {
                compared.world.restart();
            }
            let entry = author.some(session);
            compared.apply(&entry);
            taken += compared.copies.len();
            let mut wrong = faults(&*compared.world.kv);
            wrong.extend(miscounts(&*compared.world.kv));
            assert_eq!(wrong, Vec::<String>::new(), "seed {seed}, entry {at}");
            let checked =
                std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| compared.check()));
            assert!(checked.is_ok(), "seed {seed}, entry {at}");
        }
        while let Some((dir, at)) = compared.copies.keys().next_back().copied() {
            let change = SnapshotChange::Delete;
            let delete = author.mutation(session, &root(), Op::ChangeSnapshot { dir, at, change });
            let purge = Action::Purge {
                orphans: Vec::new(),
                records_max: 3,
                room: 0,
            };
            compared.apply(&author.write(vec![delete, purge]));
            assert!(!compared.copies.contains_key(&(dir, at)), "seed {seed}");
            compared.check();
        }
        while history_release::waits(&*compared.world.kv).unwrap() {
            let purge = Action::Purge {
                orphans: Vec::new(),
                records_max: 7,
                room: 0,
            };
            compared.apply(&author.write(vec![purge]));
        }
        let left = compared.world.dump().into_iter().filter(|(family, ..)| {
            matches!(family, Family::History | Family::Covers | Family::Dead)
        });
        assert_eq!(left.collect::<Vec<_>>(), [], "seed {seed}");
        assert_eq!(miscounts(&*compared.world.kv), Vec::<String>::new());
    }
    assert!(
        taken as u64 > seeds * 60,
        "{taken} snapshots: the histories test little"
    );
}
