//! What is known of the namespace, and would be told by the metaserver if others changed it. Pure: no clock, no network.
//!
//! What an answer shows is kept if nothing of it changed since it was asked for, as far as a watch has told. Attributes and names
//! are each in two generations: when the younger one is full, the older one goes.
//!
//! A directory is *whole* while as many names in it are known as its attributes say that there are: what is not among them is not
//! there. Whatever others change in it changes its attributes as well, of which the watch tells, also where a name was never asked
//! for. What this client has asked to be removed may be gone before it is answered: until then the directory is not whole.

use quarry_common::ids::{InodeId, Version};
use quarry_common::wire::meta::{Attr, Changes, DirEntry, FileKind, Shown, Watched};
use std::collections::HashMap;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::mem::take;
use std::time::Instant;

/// Attributes in a generation: 20 MB in all.
const ATTRS_MAX: usize = 1 << 16;

/// Names in a generation: 25 MB in all. The names that a mount lets the kernel believe are all among them, so that it can
/// take them back.
const NAMES_MAX: usize = 1 << 17;

/// Changes that are remembered for answers that are on their way.
const RECENT_MAX: usize = 1 << 13;

/// When something was asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheGeneration {
    stream: u64,
    changed: u64,
}

/// Names in a directory.
#[derive(Debug, Default)]
struct Dir {
    /// What each leads to.
    names: HashMap<Box<[u8]>, Option<InodeId>>,
    /// How many lead to something.
    present: u64,
}

impl Dir {
    /// Takes one that is not among them.
    fn insert(&mut self, name: &[u8], leads_to: Option<InodeId>) {
        self.present += u64::from(leads_to.is_some());
        self.names.insert(name.into(), leads_to);
    }

    /// Whether it was there.
    fn remove(&mut self, name: &[u8]) -> bool {
        let removed = self.names.remove(name);
        self.present -= u64::from(matches!(removed, Some(Some(_))));
        removed.is_some()
    }
}

/// Names by their directories.
pub type Names = Vec<(InodeId, Vec<Box<[u8]>>)>;

/// The contents of an inode as this client alone has changed them: from one version to the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnChange {
    /// The inode.
    pub inode: InodeId,
    /// The versions before and after, if both are known: nobody else has changed the contents in between.
    pub contents: Option<(Version, Version)>,
}

/// What is known.
#[derive(Debug, Default)]
pub struct MetadataCache {
    /// Watches so far; the last one lives while `until` is not over.
    stream: u64,
    until: Option<Instant>,
    /// This client has changed something, and nobody has said what of this it was: nothing counts until there is another watch.
    is_in_doubt: bool,
    /// Changes so far, and the number of the last change of each thing that changed lately.
    changed: u64,
    recent: HashMap<u64, u64>,
    /// What was asked for before this one may have changed unnoticed.
    forgotten: u64,
    hasher: RandomState,
    attrs: [HashMap<InodeId, Attr>; 2],
    names: [HashMap<InodeId, Dir>; 2],
    young_names: usize,
    /// Directories from which this client takes names, by requests that are not answered yet.
    removing: HashMap<InodeId, u32>,
}

impl MetadataCache {
    /// A watch lives, until then at least.
    pub fn handle_opened(&mut self, until: Instant) {
        self.stream += 1;
        self.until = Some(until);
        self.is_in_doubt = false;
    }

    /// What this client has changed is not known: nothing else is either, as long as there is no other watch.
    pub fn handle_in_doubt(&mut self) {
        self.is_in_doubt = true;
    }

    /// Names are about to be taken from directories.
    pub fn begin_removal(&mut self, dirs: &[InodeId]) {
        for dir in dirs {
            *self.removing.entry(*dir).or_default() += 1;
        }
    }

    /// That was answered, or nobody waits for it any more.
    pub fn end_removal(&mut self, dirs: &[InodeId]) {
        for dir in dirs {
            if let Some(requests) = self.removing.get_mut(dir) {
                *requests -= 1;
                if *requests == 0 {
                    self.removing.remove(dir);
                }
            }
        }
    }

    /// The watch lives longer.
    pub fn handle_alive(&mut self, until: Instant) {
        if self.until.is_some() {
            self.until = self.until.max(Some(until));
        }
    }

    /// Until when what is known counts, if there is a watch.
    pub fn until(&self) -> Option<Instant> {
        self.until
    }

    /// There is no watch any more: nothing is known. Returns the names that were.
    pub fn handle_lost(&mut self) -> Names {
        self.until = None;
        self.attrs = Default::default();
        self.recent.clear();
        self.forgotten = self.changed;
        self.young_names = 0;
        let [young, old] = take(&mut self.names);
        listed(young.into_iter().chain(old))
    }

    /// Now, if what is asked for from now on can be kept.
    pub fn generation(&self, now: Instant) -> Option<CacheGeneration> {
        self.until
            .filter(|until| now < *until && !self.is_in_doubt)?;
        Some(CacheGeneration {
            stream: self.stream,
            changed: self.changed,
        })
    }

    /// The number of the watch, if there is one.
    pub fn stream_id(&self, now: Instant) -> Option<u64> {
        self.generation(now).map(|generation| generation.stream)
    }

    /// Whether a point is of the watch that there is now.
    pub fn is_current_stream(&self, generation: CacheGeneration) -> bool {
        self.until.is_some() && generation.stream == self.stream
    }

    fn key(&self, inode: InodeId, name: Option<&[u8]>) -> u64 {
        self.hasher.hash_one((inode, name))
    }

    /// Whether something has not changed since a point.
    fn is_fresh(&self, since: CacheGeneration, key: u64) -> bool {
        since.stream == self.stream
            && since.changed >= self.forgotten
            && self
                .recent
                .get(&key)
                .is_none_or(|changed| *changed <= since.changed)
    }

    /// Whether an inode is as it was at a point; `None` if nobody would have told.
    pub fn is_unchanged(
        &self,
        since: CacheGeneration,
        inode: InodeId,
        now: Instant,
    ) -> Option<bool> {
        self.generation(now)
            .filter(|now| now.stream == since.stream)
            .map(|_| self.is_fresh(since, self.key(inode, None)))
    }

    /// The attributes of an inode.
    pub fn attr(&self, inode: InodeId, now: Instant) -> Option<&Attr> {
        self.generation(now)?;
        self.attrs.iter().find_map(|attrs| attrs.get(&inode))
    }

    /// What a name leads to: `Some(None)` if it is known that there is nothing.
    pub fn name(&self, parent: InodeId, name: &[u8], now: Instant) -> Option<Option<InodeId>> {
        self.generation(now)?;
        self.names
            .iter()
            .find_map(|dirs| dirs.get(&parent)?.names.get(name).copied())
    }

    /// The names in a directory of which anything is known.
    pub fn names_in(&self, dir: InodeId) -> impl Iterator<Item = &[u8]> {
        let known = self.names.iter().filter_map(move |dirs| dirs.get(&dir));
        known.flat_map(|dir| dir.names.keys().map(AsRef::as_ref))
    }

    /// Whether all names in a directory are known: one that is not is not there.
    pub fn is_complete(&self, dir: InodeId, now: Instant) -> bool {
        if self.removing.contains_key(&dir) {
            return false;
        }
        let known = self.names.iter().filter_map(|dirs| dirs.get(&dir));
        let present: u64 = known.map(|dir| dir.present).sum();
        let attr = self.attr(dir, now);
        attr.is_some_and(|attr| attr.kind == FileKind::Directory && attr.size == present)
    }

    /// What is in a directory, in the order of the names, if all of it is known with its attributes and it is at most so much.
    pub fn entries(&self, dir: InodeId, at_most: usize, now: Instant) -> Option<Vec<DirEntry>> {
        let is_short = self.attr(dir, now)?.size <= at_most as u64;
        if !is_short || !self.is_complete(dir, now) {
            return None;
        }
        let known = self.names.iter().filter_map(|dirs| dirs.get(&dir));
        let names = known.flat_map(|dir| &dir.names);
        let present = names.filter_map(|(name, leads_to)| Some((&name[..], (*leads_to)?)));
        let entry = |(name, inode): (&[u8], InodeId)| {
            let attr = self.attr(inode, now)?;
            Some(DirEntry {
                name: name.to_vec(),
                inode,
                kind: attr.kind,
                attr: Some(attr.clone()),
            })
        };
        let mut entries: Vec<DirEntry> = present.map(entry).collect::<Option<_>>()?;
        entries.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        Some(entries)
    }

    fn set_attr(&mut self, attr: &Attr) {
        let [young, old] = &mut self.attrs;
        if let Some(known) = old.get_mut(&attr.inode) {
            // It gets no younger: else who sees more than one generation again and again would always lack some.
            *known = attr.clone();
            return;
        }
        if young.len() >= ATTRS_MAX && !young.contains_key(&attr.inode) {
            *old = take(young);
        }
        young.insert(attr.inode, attr.clone());
    }

    /// Keeps a name; returns the names that go for it.
    fn set_name(&mut self, parent: InodeId, name: &[u8], leads_to: Option<InodeId>) -> Names {
        let mut gone = Names::new();
        if let Some(dir) = self.names[1].get_mut(&parent)
            && dir.remove(name)
        {
            // As with attributes.
            dir.insert(name, leads_to);
            return gone;
        }
        self.forget_name(parent, name);
        let [young, old] = &mut self.names;
        if self.young_names >= NAMES_MAX {
            gone = listed(std::mem::replace(old, take(young)).into_iter());
            self.young_names = 0;
        }
        young.entry(parent).or_default().insert(name, leads_to);
        self.young_names += 1;
        gone
    }

    fn forget_name(&mut self, parent: InodeId, name: &[u8]) {
        for (generation, dirs) in self.names.iter_mut().enumerate() {
            let Some(dir) = dirs.get_mut(&parent) else {
                continue;
            };
            if dir.remove(name) && generation == 0 {
                self.young_names -= 1;
            }
            if dir.names.is_empty() {
                dirs.remove(&parent);
            }
        }
    }

    /// These have changed: nothing of them is known any more, nor will be from answers that are on their way.
    pub fn handle_changed(&mut self, changes: &Changes) {
        if changes.is_empty() {
            return;
        }
        self.changed += 1;
        if self.recent.len() + changes.len() > RECENT_MAX {
            self.recent.clear();
            self.forgotten = self.changed;
        }
        for inode in &changes.inodes {
            let key = self.key(*inode, None);
            self.recent.insert(key, self.changed);
            self.attrs.iter_mut().for_each(|attrs| {
                attrs.remove(inode);
            });
        }
        for (parent, name) in &changes.names {
            let key = self.key(*parent, Some(name));
            self.recent.insert(key, self.changed);
            self.forget_name(*parent, name);
        }
    }

    /// An answer shows these things, to a question that was asked at a point, if there was a watch then. Returns what this client itself has changed
    /// with it, and the names that are not known any more since there are too many.
    pub fn handle_reply(
        &mut self,
        sent_at: Option<CacheGeneration>,
        shown: &[Shown<'_>],
        watched: &Watched,
    ) -> (Vec<OwnChange>, Names) {
        let Some(sent_at) = sent_at.filter(|sent_at| self.is_current_stream(*sent_at)) else {
            self.handle_changed(&watched.here);
            let inodes = watched.here.inodes.iter();
            let own = inodes.map(|inode| OwnChange {
                inode: *inode,
                contents: None,
            });
            return (own.collect(), Names::new());
        };
        let before = |inode: InodeId| {
            let attr = self.attrs.iter().find_map(|attrs| attrs.get(&inode));
            attr.map(|attr| attr.data_version)
        };
        let mut own: Vec<(InodeId, Option<Version>)> = Vec::new();
        own.extend(
            watched
                .here
                .inodes
                .iter()
                .map(|inode| (*inode, before(*inode))),
        );
        let is_changed_here = |name: (InodeId, &[u8])| names_have(&watched.here, name);
        // What is kept, by what was known when it was asked for.
        let (mut attrs, mut names) = (Vec::new(), Vec::new());
        let is_as_asked = |parent, name| self.is_fresh(sent_at, self.key(parent, Some(name)));
        for thing in shown {
            match *thing {
                Shown::Inode(_, Some(attr)) => attrs.push(attr),
                Shown::Inode(_, None) => {}
                Shown::Name(parent, name, leads_to) if is_as_asked(parent, name) => {
                    names.push((parent, name, Some(leads_to)));
                }
                Shown::Name(..) => {}
                Shown::Moved { from, to } => {
                    // Else others had changed it before, which is not told yet, or have since, and it was looked up again: something else
                    // was moved.
                    let led = |dirs: &HashMap<InodeId, Dir>| {
                        dirs.get(&from.0)?.names.get(from.1).copied()
                    };
                    let leads_to = self.names.iter().find_map(led);
                    let is_what_moved = is_changed_here(from)
                        && is_as_asked(from.0, from.1)
                        && !names_have(&watched.since, from);
                    let is_known = is_what_moved && is_as_asked(to.0, to.1);
                    names.push((to.0, to.1, leads_to.filter(|_| is_known)));
                }
                Shown::Left(parent, name) => {
                    let is_known = is_changed_here((parent, name)) && is_as_asked(parent, name);
                    names.push((parent, name, is_known.then_some(None)));
                }
            }
        }
        attrs.extend(&watched.after);
        // What is shown afterwards may have changes of others already, which are told next.
        let first = |inode: InodeId| {
            let shown = attrs.iter().filter(|attr| attr.inode == inode);
            shown.map(|attr| attr.data_version).min()
        };
        let own: Vec<_> = own
            .into_iter()
            .map(|(inode, before)| (inode, before, first(inode)))
            .collect();
        attrs.retain(|attr| self.is_fresh(sent_at, self.key(attr.inode, None)));
        self.handle_changed(&watched.here);
        let mut gone = Names::new();
        for attr in attrs {
            self.set_attr(attr);
        }
        for (parent, name, leads_to) in names {
            match leads_to {
                Some(leads_to) => gone.extend(self.set_name(parent, name, leads_to)),
                None => self.forget_name(parent, name),
            }
        }
        self.handle_changed(&watched.since);
        let after = |inode: InodeId| {
            let attr = self.attrs.iter().find_map(|attrs| attrs.get(&inode));
            attr.map(|attr| attr.data_version)
        };
        let own = own.into_iter().map(|(inode, before, first)| OwnChange {
            inode,
            contents: before.zip(first.filter(|_| after(inode).is_some())),
        });
        (own.collect(), gone)
    }
}

/// Whether a name in a directory is among those that changed.
fn names_have(changes: &Changes, (parent, name): (InodeId, &[u8])) -> bool {
    let mut names = changes.names.iter();
    names.any(|(dir, changed)| (*dir, &changed[..]) == (parent, name))
}

fn listed(dirs: impl Iterator<Item = (InodeId, Dir)>) -> Names {
    dirs.map(|(parent, dir)| (parent, dir.names.into_keys().collect()))
        .collect()
}

#[cfg(test)]
mod tests;
