//! Turns the differences between two trees into a sequence of steps, each of which is possible after those before it.
//!
//! An entry *arrives* if it was created or renamed, and *departs* if it was deleted or renamed. Arrivals go straight to
//! their final paths, parents first. Whatever is still in the way departs first, or moves to a temporary name.

use crate::snapshots::{Change, Difference};
use quarry_common::wire::meta::FileKind;
use std::collections::{BTreeMap, HashMap, HashSet};

type Path = Vec<u8>;

/// The paths of the ancestors from the top down, and the path itself.
pub(super) fn prefixes(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    let ends = (0..path.len()).filter(|end| path[*end] == b'/');
    ends.chain([path.len()]).map(|end| &path[..end])
}

pub(super) fn is_within(path: &[u8], dir: &[u8]) -> bool {
    path.strip_prefix(dir)
        .is_some_and(|rest| matches!(rest.first(), None | Some(b'/')))
}

#[derive(Default)]
struct Sequence {
    /// The arrivals that are still to come, by new path.
    arrivals: BTreeMap<Path, Difference>,
    /// The departures that are still to come, by old path. A renamed entry has its new path in `path`.
    departures: BTreeMap<Path, Difference>,
    /// The old path of each entry that has arrived, by new path. `None` if it was created.
    origins: HashMap<Path, Option<Path>>,
    /// The present path of each entry that has moved, by old path.
    moved: HashMap<Path, Path>,
    steps: Vec<Difference>,
}

/// Orders the result of a comparison by inode. A file that another one has replaced counts as modified.
pub(super) fn sequence(found: Vec<Difference>) -> Vec<Difference> {
    let mut sequence = Sequence::default();
    let mut modified = Vec::new();
    for one in found {
        if let Some(from) = &one.from {
            sequence.departures.insert(from.clone(), one.clone());
        }
        match one.change {
            Change::Modified => modified.push(one),
            Change::Deleted => drop(sequence.departures.insert(one.path.clone(), one)),
            _ => drop(sequence.arrivals.insert(one.path.clone(), one)),
        }
    }
    while let Some(first) = sequence.arrivals.keys().next().cloned() {
        // As in a rotation of logs, each entry of a chain of renames makes way for the one before it.
        let mut chain = vec![first.clone()];
        let mut seen = HashSet::from([first]);
        while let Some(next) = chain.last().and_then(|path| sequence.ready_occupant(path))
            && seen.insert(next.clone())
        {
            chain.push(next);
        }
        for path in chain.into_iter().rev() {
            sequence.arrive(path);
        }
    }
    let deleted = Vec::from_iter(sequence.departures.keys().cloned());
    sequence.delete(deleted);
    sequence.steps.extend(modified);
    sequence.steps
}

impl Sequence {
    /// Where the entry with this old path is now.
    fn present(&self, old: &[u8]) -> Path {
        let moved = prefixes(old)
            .rev()
            .find_map(|dir| Some((self.moved.get(dir)?, dir.len())));
        moved.map_or(old.to_vec(), |(to, len)| [to, &old[len..]].concat())
    }

    /// The old path of the entry that is in the way of an arrival whose ancestors have arrived.
    fn occupant(&self, path: &[u8]) -> Option<Path> {
        let old = match prefixes(path)
            .rev()
            .find_map(|dir| Some((self.origins.get(dir)?, dir.len())))
        {
            Some((from, len)) => [from.as_ref()?, &path[len..]].concat(),
            None => path.to_vec(),
        };
        (self.departures.contains_key(&old) && !self.moved.contains_key(&old)).then_some(old)
    }

    /// The new path of the occupant, if it was renamed and its new ancestors have arrived.
    fn ready_occupant(&self, path: &[u8]) -> Option<Path> {
        let occupant = &self.departures[&self.occupant(path)?];
        let waits = prefixes(&occupant.path)
            .rev()
            .skip(1)
            .any(|dir| self.arrivals.contains_key(dir));
        (occupant.change == Change::Renamed && !waits).then(|| occupant.path.clone())
    }

    fn arrive(&mut self, path: Path) {
        let Some(mut step) = self.arrivals.remove(&path) else {
            return;
        };
        if let Some(old) = self.occupant(&path) {
            let kind = step.new.as_ref().map(|new| new.kind);
            let replaced = &self.departures[&old];
            if (replaced.change, step.change) == (Change::Deleted, Change::Created)
                && kind != Some(FileKind::Directory)
                && replaced.old.as_ref().map(|old| old.kind) == kind
            {
                (step.change, step.old) = (Change::Modified, replaced.old.clone());
                self.departures.remove(&old);
            } else {
                self.clear(old);
            }
        }
        let from = step.from.take();
        if let Some(from) = &from {
            step.from = Some(self.present(from));
            self.departures.remove(from);
            self.moved.insert(from.clone(), path.clone());
        }
        self.origins.insert(path, from);
        self.steps.push(step);
    }

    /// Deletes an occupant, or moves it to a temporary name if it or something in it is still needed.
    fn clear(&mut self, old: Path) {
        let present = self.present(&old);
        let below = self
            .departures
            .range([&old[..], b"/"].concat()..[&old[..], b"0"].concat());
        let mut inside = Vec::from_iter([(&old, &self.departures[&old])].into_iter().chain(below));
        inside.retain(|(path, _)| is_within(&self.present(path), &present));
        if inside.iter().all(|(_, one)| one.change == Change::Deleted) {
            let paths = inside.into_iter().map(|(path, _)| path.clone()).collect();
            return self.delete(paths);
        }
        let attr = self.departures[&old].old.clone();
        let inode = attr.as_ref().map_or(0, |attr| attr.inode.0);
        let aside = format!(".quarry-moving-{inode:x}-{}", self.steps.len()).into_bytes();
        self.steps.push(Difference {
            path: aside.clone(),
            change: Change::Renamed,
            from: Some(present),
            old: attr.clone(),
            new: attr,
        });
        self.moved.insert(old, aside);
    }

    /// Deletes entries by their old paths, which must be sorted. Children go first.
    fn delete(&mut self, old: Vec<Path>) {
        for old in old.into_iter().rev() {
            let path = self.present(&old);
            let step = self.departures.remove(&old);
            self.steps
                .extend(step.map(|step| Difference { path, ..step }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::byte_path::join;
    use quarry_common::ids::InodeId;
    use quarry_common::wire::meta::Attr;
    use rand::rngs::StdRng;
    use rand::seq::SliceRandom;
    use rand::{RngExt, SeedableRng};

    /// The inode at each path. Even ones are directories.
    type Tree = BTreeMap<Path, u64>;

    fn parent(path: &[u8]) -> &[u8] {
        prefixes(path).rev().nth(1).unwrap_or_default()
    }

    fn random_tree(random: &mut StdRng) -> Tree {
        let (mut tree, mut dirs) = (Tree::new(), vec![Path::new()]);
        let mut inodes = Vec::from_iter(1..12);
        inodes.shuffle(random);
        for inode in inodes {
            let name = ["a", "a.", "b"][random.random_range(0..3)].as_bytes();
            let path = join(&dirs[random.random_range(0..dirs.len())], name);
            if *tree.entry(path.clone()).or_insert(inode) == inode && inode % 2 == 0 {
                dirs.push(path);
            }
        }
        tree
    }

    fn differences(old: &Tree, new: &Tree) -> Vec<Difference> {
        let find =
            |tree: &Tree, inode| Some(tree.iter().find(|(_, other)| **other == inode)?.0.clone());
        let place = |tree: &Tree, path: &[u8]| {
            (
                tree.get(parent(path)).copied(),
                quarry_common::byte_path::last_name(path).to_vec(),
            )
        };
        let of_inode = |inode: u64| {
            let kind = [FileKind::Directory, FileKind::File][inode as usize % 2];
            let attr = Attr {
                inode: InodeId(inode),
                kind,
                ..Attr::default()
            };
            let (change, from, path) = match (find(old, inode), find(new, inode)) {
                (Some(from), Some(to)) if place(old, &from) != place(new, &to) => {
                    (Change::Renamed, Some(from), to)
                }
                (Some(path), None) => (Change::Deleted, None, path),
                (None, Some(path)) => (Change::Created, None, path),
                _ => return None,
            };
            Some(Difference {
                path,
                change,
                from,
                old: Some(attr.clone()),
                new: Some(attr),
            })
        };
        (1..12).filter_map(of_inode).collect()
    }

    /// Applies a step as strictly as a file system would.
    fn apply(tree: &mut Tree, step: &Difference) {
        let (path, inode) = (&step.path, step.new.as_ref().unwrap().inode.0);
        let below = |tree: &Tree, top| {
            Vec::from_iter(tree.keys().filter(|one| is_within(one, top)).cloned())
        };
        assert!(parent(path).is_empty() || tree[parent(path)].is_multiple_of(2));
        match step.change {
            Change::Created => assert_eq!(tree.insert(path.clone(), inode), None),
            Change::Modified => assert!(tree.insert(path.clone(), inode).is_some()),
            Change::Deleted => {
                assert_eq!(below(tree, path).len(), 1);
                assert_eq!(tree.remove(path), Some(inode));
            }
            Change::Renamed => {
                let from = step.from.as_ref().unwrap();
                assert!(tree[from] == inode && !tree.contains_key(path) && !is_within(path, from));
                for old in below(tree, from) {
                    let inode = tree.remove(&old).unwrap();
                    tree.insert([path, &old[from.len()..]].concat(), inode);
                }
            }
        }
    }

    #[test]
    fn the_steps_turn_any_tree_into_any_other() {
        for seed in 0..20_000 {
            let random = &mut StdRng::seed_from_u64(seed);
            let (mut tree, new) = (random_tree(random), random_tree(random));
            for step in sequence(differences(&tree, &new)) {
                apply(&mut tree, &step);
            }
            assert_eq!(tree, new, "seed {seed}");
        }
    }

    #[test]
    fn a_rotation_of_logs_needs_no_temporary_name() {
        let tree = |entries: &[(&str, u64)]| {
            Tree::from_iter(
                entries
                    .iter()
                    .map(|(path, inode)| (Path::from(*path), *inode)),
            )
        };
        let old = tree(&[("log", 1), ("log.1", 3)]);
        let new = tree(&[("log", 5), ("log.1", 1), ("log.2", 3)]);
        let paths = sequence(differences(&old, &new))
            .into_iter()
            .map(|step| step.path);
        assert_eq!(
            Vec::from_iter(paths),
            ["log.2", "log.1", "log"].map(Path::from)
        );
    }
}
