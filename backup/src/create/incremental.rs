//! Plans an incremental backup from the changes between two snapshots.
//!
//! A directory is dirty if something changed in it or below it. A clean directory has the same entries as in the
//! previous backup, even if it was renamed or moved, so it is not listed at all.
//!
//! [`Planner`] does no I/O: it returns queries, and the caller feeds it the results.

use crate::format::contents::Contents;
use crate::format::entry::{Entry, Node};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::Touched;
use std::collections::{HashMap, HashSet};

/// The directories that an incremental backup must list again.
#[derive(Debug, Default)]
pub struct Plan {
    dirty: HashSet<InodeId>,
    /// Entries of the previous backup whose name was removed or reused. They may have been moved.
    moved: HashMap<InodeId, Entry>,
    is_hint: bool,
}

impl Plan {
    /// Makes this a plan that lists every directory, and only serves to find moved entries.
    pub fn into_hint(self) -> Plan {
        Plan {
            is_hint: true,
            ..self
        }
    }

    /// Whether clean directories can be reused.
    pub fn is_exact(&self) -> bool {
        !self.is_hint
    }

    /// Whether a directory is to be listed again.
    pub fn is_dirty(&self, directory: InodeId) -> bool {
        self.dirty.contains(&directory)
    }

    /// The previous backup's entry for an inode that may have moved.
    pub fn moved(&self, inode: InodeId) -> Option<&Entry> {
        self.moved.get(&inode)
    }
}

/// A query that the planner needs answered.
#[derive(Debug, PartialEq)]
pub enum PlanQuery {
    /// The current parent directories of these inodes.
    Parents(Vec<InodeId>),
    /// The entries of these directories in the backup.
    Entries(Vec<(InodeId, Contents)>),
}

/// Computes a [`Plan`].
pub struct Planner {
    touched: HashSet<Touched>,
    top: InodeId,
    plan: Plan,
    /// Inodes whose parents are not known yet.
    orphans: Vec<InodeId>,
    /// Directories of the backup to be read, once all dirty ones are known.
    unread: Vec<(InodeId, Contents)>,
}

impl Planner {
    /// `root` is the root of the previous backup, and `touched` lists the possible changes since then.
    pub fn new(touched: HashSet<Touched>, root: &Entry) -> Planner {
        let unread = match &root.node {
            Node::Directory { contents, .. } => vec![(root.inode, contents.clone())],
            _ => Vec::new(),
        };
        let mut planner = Planner {
            top: root.inode,
            plan: Plan::default(),
            orphans: Vec::new(),
            unread,
            touched: HashSet::new(),
        };
        for one in &touched {
            let (Touched::Inode(inode) | Touched::Name(inode, _)) = one;
            planner.mark(*inode);
        }
        planner.touched = touched;
        planner
    }

    fn mark(&mut self, inode: InodeId) {
        if self.plan.dirty.insert(inode) && inode != self.top {
            self.orphans.push(inode);
        }
    }

    /// Returns the next query, or `None` when the plan is complete.
    pub fn wanted(&mut self) -> Option<PlanQuery> {
        if !self.orphans.is_empty() {
            return Some(PlanQuery::Parents(std::mem::take(&mut self.orphans)));
        }
        if self.unread.is_empty() {
            None
        } else {
            Some(PlanQuery::Entries(std::mem::take(&mut self.unread)))
        }
    }

    /// Supplies the parent of a queried inode. A deleted inode needs none: removing its name touched its directory.
    pub fn handle_parent(&mut self, parent: InodeId) {
        self.mark(parent);
    }

    /// Supplies the entries that a directory had in the previous backup.
    pub fn handle_entries(&mut self, folder: InodeId, entries: Vec<Entry>) {
        for entry in entries {
            // Other names of a file that changed are not found from the file.
            if entry.several_names && self.touched.contains(&Touched::Inode(entry.inode)) {
                self.mark(folder);
            }
            if let Node::Directory { contents, below } = &entry.node
                && (self.plan.is_dirty(entry.inode) || below.several_names)
            {
                self.unread.push((entry.inode, contents.clone()));
            }
            let name = Touched::Name(folder, entry.name.clone());
            if self.touched.contains(&name) {
                self.plan.moved.insert(entry.inode, entry);
            }
        }
    }

    /// Returns the plan.
    pub fn finish(self) -> Plan {
        self.plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::entry::Below;
    use quarry_common::ids::Version;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};
    use std::collections::{BTreeMap, BTreeSet};

    /// A model tree: the names in each directory, and a number that stands for the rest of each inode's state.
    #[derive(Clone, Default)]
    struct Tree {
        folders: BTreeMap<u64, BTreeMap<u8, u64>>,
        states: BTreeMap<u64, u32>,
    }

    impl Tree {
        fn parents(&self, inode: u64) -> Vec<u64> {
            let folders = self.folders.iter();
            let with = folders.filter(|(_, names)| names.values().any(|found| *found == inode));
            with.map(|(folder, _)| *folder).collect()
        }

        fn is_below(&self, mut inode: u64, top: u64) -> bool {
            loop {
                match self.parents(inode).first() {
                    _ if inode == top => return true,
                    Some(parent) => inode = *parent,
                    None => return false,
                }
            }
        }

        /// The entry as a backup stores it. A directory's contents are identified by its inode.
        fn entry(&self, name: u8, inode: u64) -> Entry {
            let node = match self.folders.get(&inode) {
                None => Node::Fifo,
                Some(names) => {
                    let mut below = Below::default();
                    for (name, inode) in names {
                        below.add(&self.entry(*name, *inode));
                    }
                    Node::Directory {
                        contents: Contents::Inline(inode.to_le_bytes().to_vec()),
                        below,
                    }
                }
            };
            let modified_at = Version(u64::from(self.states.get(&inode).copied().unwrap_or(0)));
            Entry {
                inode: InodeId(inode),
                several_names: self.parents(inode).len() > 1,
                ..Entry::plain([name], modified_at, node)
            }
        }

        fn entries(&self, folder: u64) -> Vec<Entry> {
            let names = self.folders[&folder].iter();
            names
                .map(|(name, inode)| self.entry(*name, *inode))
                .collect()
        }

        /// The tree below a directory, without the storage locations of directories.
        fn shown(&self, folder: u64) -> Vec<(u8, u64, u32, Vec<u8>)> {
            let mut shown = Vec::new();
            for (name, inode) in &self.folders[&folder] {
                let state = self.states.get(inode).copied().unwrap_or(0);
                let below = if self.folders.contains_key(inode) {
                    format!("{:?}", self.shown(*inode)).into_bytes()
                } else {
                    Vec::new()
                };
                shown.push((*name, *inode, state, below));
            }
            shown
        }

        /// Applies one random change.
        fn change(&mut self, random: &mut SmallRng, next: &mut u64) {
            let folders: Vec<u64> = self.folders.keys().copied().collect();
            let folder = folders[random.random_range(0..folders.len())];
            let other = folders[random.random_range(0..folders.len())];
            let name = random.random_range(0..6);
            let found = self.folders[&folder].get(&name).copied();
            let is_folder = found.is_some_and(|found| self.folders.contains_key(&found));
            match (random.random_range(0..6), found) {
                (0 | 1, None) => {
                    self.folders.get_mut(&folder).unwrap().insert(name, *next);
                    if random.random() {
                        self.folders.insert(*next, BTreeMap::new());
                    }
                    *next += 1;
                }
                (2, Some(found)) => *self.states.entry(found).or_default() += 1,
                (3, Some(found)) if !self.is_below(other, found) => {
                    let name_there = random.random_range(0..6);
                    if !self.folders[&other].contains_key(&name_there) {
                        self.folders.get_mut(&folder).unwrap().remove(&name);
                        self.folders
                            .get_mut(&other)
                            .unwrap()
                            .insert(name_there, found);
                    }
                }
                (4, Some(found)) if !is_folder => {
                    let name_there = random.random_range(0..6);
                    let names = self.folders.get_mut(&other).unwrap();
                    names.entry(name_there).or_insert(found);
                }
                (5, Some(_)) => {
                    self.folders.get_mut(&folder).unwrap().remove(&name);
                    // Drop inodes that no directory links any more.
                    while let Some(gone) = self
                        .folders
                        .keys()
                        .copied()
                        .find(|folder| *folder != 1 && self.parents(*folder).is_empty())
                    {
                        self.folders.remove(&gone);
                    }
                }
                _ => {}
            }
        }

        /// The changes that a snapshot diff would report.
        fn touched(&self, before: &Tree) -> HashSet<Touched> {
            let mut touched = HashSet::new();
            let all = before.folders.values().flat_map(|names| names.values());
            for inode in all.copied().chain([1]) {
                let links = |tree: &Tree| tree.parents(inode).len();
                if before.states.get(&inode) != self.states.get(&inode)
                    || before.folders.get(&inode) != self.folders.get(&inode)
                    || links(before) != links(self)
                {
                    touched.insert(Touched::Inode(InodeId(inode)));
                }
            }
            let names = |tree: &Tree| -> BTreeSet<(u64, u8, u64)> {
                let folders = tree.folders.iter();
                folders
                    .flat_map(|(folder, names)| {
                        names.iter().map(|(name, inode)| (*folder, *name, *inode))
                    })
                    .collect()
            };
            for (folder, name, _) in names(before).symmetric_difference(&names(self)) {
                touched.insert(Touched::Name(InodeId(*folder), vec![*name]));
            }
            touched
        }
    }

    /// Walks the new tree as a backup does, and takes unlisted directories from the old tree.
    fn walk(new: &Tree, old: &Tree, plan: &Plan, folder: u64, listed: &mut usize) {
        *listed += 1;
        let before = old.folders.get(&folder);
        for inode in new.folders[&folder].values() {
            if !new.folders.contains_key(inode) {
                continue;
            }
            let same_place = before.is_some_and(|names| names.values().any(|old| old == inode));
            let known = same_place || plan.moved(InodeId(*inode)).is_some();
            if known && !plan.is_dirty(InodeId(*inode)) {
                assert_eq!(new.shown(*inode), old.shown(*inode), "directory {inode}");
            } else {
                walk(new, old, plan, *inode, listed);
            }
        }
    }

    #[test]
    fn directories_that_the_plan_skips_are_unchanged() {
        let (mut listed, mut there) = (0, 0);
        for seed in 0..3_000 {
            let mut random = SmallRng::seed_from_u64(seed);
            let mut next = 2;
            let mut old = Tree::default();
            old.folders.insert(1, BTreeMap::new());
            for _ in 0..60 {
                old.change(&mut random, &mut next);
            }
            let mut new = old.clone();
            for _ in 0..random.random_range(0..6) {
                new.change(&mut random, &mut next);
            }
            let mut planner = Planner::new(new.touched(&old), &old.entry(0, 1));
            while let Some(wanted) = planner.wanted() {
                match wanted {
                    PlanQuery::Parents(inodes) => {
                        for inode in inodes {
                            // The cluster records one parent, and keeps it for as long as it is valid.
                            let (before, now) = (old.parents(inode.0), new.parents(inode.0));
                            let stays = before.iter().find(|parent| now.contains(parent));
                            if let Some(parent) = stays.or(now.first()) {
                                planner.handle_parent(InodeId(*parent));
                            }
                        }
                    }
                    PlanQuery::Entries(folders) => {
                        for (folder, _) in folders {
                            planner.handle_entries(folder, old.entries(folder.0));
                        }
                    }
                }
            }
            let plan = planner.finish();
            if plan.is_dirty(InodeId(1)) {
                walk(&new, &old, &plan, 1, &mut listed);
            } else {
                assert_eq!(new.shown(1), old.shown(1), "seed {seed}");
            }
            there += new.folders.len();
        }
        assert!(listed * 2 < there, "{listed} of {there} were listed");
    }
}
