//! The attribute and dentry cache, valid while the lease of the invalidation stream holds. This module performs no IO
//! and reads no clock.
//!
//! The contents of a reply are cached unless they were invalidated after the request was sent. Attributes and names are
//! each kept in two generations; when the young one is full, the old one is evicted.
//!
//! A directory is *complete* while the number of its cached entries equals the entry count in its attributes, so any
//! other name does not exist. Every change to a directory also invalidates its attributes, even if the affected name
//! was never looked up. A removal by this client can take effect before its reply arrives, so the directory is not
//! complete until then.
//!
//! Each shard has a cache of its own, for its inodes and the names in its directories. A reply may also show those of
//! other shards. They are not cached, because their changes are not reported on this shard's stream.

use super::renaming::Renaming;
use quarry_common::computer::Computer;
use quarry_common::ids::{InodeId, ShardId, Version};
use quarry_common::wire::meta::{
    ALL_NAMES, Attr, Changes, DirEntry, FileKind, SEARCH_RIGHT, Shown, Watched,
};
use std::collections::HashMap;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::mem::take;
use std::time::Instant;

/// Names per generation on a laptop: 25 MB in total. Every dentry that a mount lets the kernel cache is among them, so
/// that the mount can invalidate it. Half as many attributes take 20 MB.
const NAMES_MAX: usize = 1 << 17;

/// Number of recent invalidations remembered for replies that are in flight.
const RECENT_MAX: usize = 1 << 13;

/// Returned items per generation that are remembered for replies in flight: 0.3 s at the highest rate.
const RELEASED_MAX: usize = 1 << 15;

/// The names per generation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Capacity(pub usize);

impl Default for Capacity {
    fn default() -> Capacity {
        Capacity(NAMES_MAX)
    }
}

impl Capacity {
    /// Returns the capacity for `computer`. It grows little with the computer's size, because a mount that loses its lease
    /// must expire every name in the kernel.
    pub fn of(computer: Computer) -> Capacity {
        Capacity(NAMES_MAX * computer.scale().min(2))
    }
}

/// A position in the sequence of invalidations. Take one before sending a request, to tell later whether the reply is
/// still current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheGeneration {
    shard: ShardId,
    stream: u64,
    changed: u64,
}

/// The cached entries of a directory.
#[derive(Debug, Default)]
struct Dir {
    /// The inode of each name, or `None` for a negative entry.
    names: HashMap<Box<[u8]>, Option<InodeId>>,
    /// The number of positive entries.
    present: u64,
}

impl Dir {
    /// Inserts a name that is not cached yet.
    fn insert(&mut self, name: &[u8], leads_to: Option<InodeId>) {
        self.present += u64::from(leads_to.is_some());
        self.names.insert(name.into(), leads_to);
    }

    /// Removes a name, and returns whether it was cached.
    fn remove(&mut self, name: &[u8]) -> bool {
        let removed = self.names.remove(name);
        self.present -= u64::from(matches!(removed, Some(Some(_))));
        removed.is_some()
    }
}

/// Entry names, grouped by parent directory.
pub type Names = Vec<(InodeId, Vec<Box<[u8]>>)>;

/// A change that this client made to an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnChange {
    /// The inode that changed.
    pub inode: InodeId,
    /// The data versions before and after the change, if both are known and no other client changed the contents in
    /// between.
    pub contents: Option<(Version, Version)>,
}

/// Attribute and dentry cache of one shard, valid while the invalidation lease holds.
///
/// Obtain it with [`Client::metadata_cache_of`](crate::Client::metadata_cache_of). Lookups take the current time, and
/// find nothing once the lease has expired.
#[derive(Debug, Default)]
pub struct MetadataCache {
    shard: ShardId,
    /// The number of streams opened so far. The latest is valid until `until`.
    stream: u64,
    until: Option<Instant>,
    /// A mutation by this client had unknown effects, so the cache is unusable until a new stream opens.
    is_in_doubt: bool,
    /// The number of invalidations so far. `recent` holds the latest one for each recently invalidated key.
    changed: u64,
    recent: HashMap<u64, u64>,
    /// Replies to requests sent before this invalidation may have been invalidated unnoticed.
    forgotten: u64,
    hasher: RandomState,
    attrs: [HashMap<InodeId, Attr>; 2],
    names: [HashMap<InodeId, Dir>; 2],
    young_names: usize,
    pub(crate) capacity: Capacity,
    /// The inodes of the last generation that was evicted, until they are taken.
    pub(super) evicted: Vec<InodeId>,
    /// Like `recent`, for returned items, whose bursts would overflow it.
    released: [HashMap<u64, u64>; 2],
    /// The number of unanswered requests that remove entries, by directory.
    removing: HashMap<InodeId, u32>,
    pub(super) renaming: Renaming,
}

impl MetadataCache {
    /// Creates an empty cache for a shard.
    pub(crate) fn of_shard(shard: ShardId) -> MetadataCache {
        MetadataCache {
            shard,
            ..MetadataCache::default()
        }
    }

    /// Returns the shard whose inodes and names this cache holds.
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns whether an inode, and the names in it, belong to this cache's shard.
    pub fn covers(&self, inode: InodeId) -> bool {
        inode.shard() == self.shard
    }

    /// Records that a new invalidation stream is open, with a lease until `until`.
    pub fn handle_opened(&mut self, until: Instant) {
        self.stream += 1;
        self.until = Some(until);
        self.is_in_doubt = false;
    }

    /// Records that a mutation by this client had unknown effects. This disables the cache until a new stream opens.
    pub fn handle_in_doubt(&mut self) {
        self.is_in_doubt = true;
    }

    /// Records that a request is about to remove entries from `dirs`. They are not complete until it ends.
    pub fn begin_removal(&mut self, dirs: &[InodeId]) {
        for dir in dirs {
            *self.removing.entry(*dir).or_default() += 1;
        }
    }

    /// Records that a request from [`MetadataCache::begin_removal`] was answered or abandoned.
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

    /// Extends the lease to `until`.
    pub fn handle_alive(&mut self, until: Instant) {
        if self.until.is_some() {
            self.until = self.until.max(Some(until));
        }
    }

    /// Returns when the lease expires, or `None` if there is no invalidation stream.
    pub fn until(&self) -> Option<Instant> {
        self.until
    }

    /// Clears the cache after the invalidation stream ended, and returns the names that were cached.
    pub fn handle_lost(&mut self) -> Names {
        self.until = None;
        self.attrs = Default::default();
        self.released = Default::default();
        self.recent.clear();
        self.forgotten = self.changed;
        self.young_names = 0;
        let [young, old] = take(&mut self.names);
        listed(young.into_iter().chain(old))
    }

    /// Returns the current generation, or `None` if replies cannot be cached now.
    pub fn generation(&self, now: Instant) -> Option<CacheGeneration> {
        self.until
            .filter(|until| now < *until && !self.is_in_doubt)?;
        Some(CacheGeneration {
            shard: self.shard,
            stream: self.stream,
            changed: self.changed,
        })
    }

    /// Returns the sequence number of the invalidation stream, or `None` if the cache is not valid.
    pub fn stream_id(&self, now: Instant) -> Option<u64> {
        self.generation(now).map(|generation| generation.stream)
    }

    /// Returns whether a generation belongs to the current invalidation stream.
    pub fn is_current_stream(&self, generation: CacheGeneration) -> bool {
        self.until.is_some() && (generation.shard, generation.stream) == (self.shard, self.stream)
    }

    fn key(&self, inode: InodeId, name: Option<&[u8]>) -> u64 {
        self.hasher.hash_one((inode, name))
    }

    /// Returns whether a key has not been invalidated since a generation.
    fn is_fresh(&self, since: CacheGeneration, key: u64) -> bool {
        since.stream == self.stream
            && since.changed >= self.forgotten
            && std::iter::once(&self.recent)
                .chain(&self.released)
                .filter_map(|changes| changes.get(&key))
                .all(|changed| *changed <= since.changed)
    }

    /// Returns whether an inode is unchanged since a generation, or `None` if the stream did not cover the whole
    /// interval.
    pub fn is_unchanged(
        &self,
        since: CacheGeneration,
        inode: InodeId,
        now: Instant,
    ) -> Option<bool> {
        self.generation(now)
            .filter(|_| self.is_current_stream(since) && self.covers(inode))
            .map(|_| self.is_fresh(since, self.key(inode, None)))
    }

    /// Returns the cached attributes of an inode.
    pub fn attr(&self, inode: InodeId, now: Instant) -> Option<&Attr> {
        self.generation(now)?;
        self.attrs.iter().find_map(|attrs| attrs.get(&inode))
    }

    /// Looks up a cached name. `Some(None)` is a negative entry, and `None` is a cache miss.
    pub fn name(&self, parent: InodeId, name: &[u8], now: Instant) -> Option<Option<InodeId>> {
        self.generation(now)?;
        if self.renaming.affects(parent, Some(name)) {
            return None;
        }
        self.names
            .iter()
            .find_map(|dirs| dirs.get(&parent)?.names.get(name).copied())
    }

    /// Returns the cached names in a directory, including negative entries.
    pub fn names_in(&self, dir: InodeId) -> impl Iterator<Item = &[u8]> {
        let known = self.names.iter().filter_map(move |dirs| dirs.get(&dir));
        known.flat_map(|dir| dir.names.keys().map(AsRef::as_ref))
    }

    /// Returns all cached names, including negative entries.
    pub fn names(&self) -> Names {
        let dirs = self.names.iter().flatten();
        dirs.map(|(parent, dir)| (*parent, dir.names.keys().cloned().collect()))
            .collect()
    }

    /// Returns the number of inodes whose attributes are cached.
    pub fn inode_count(&self) -> usize {
        self.attrs.iter().map(HashMap::len).sum()
    }

    /// Returns whether all entries of a directory are cached, so that any other name does not exist.
    pub fn is_complete(&self, dir: InodeId, now: Instant) -> bool {
        if self.removing.contains_key(&dir) || self.renaming.affects(dir, None) {
            return false;
        }
        let known = self.names.iter().filter_map(|dirs| dirs.get(&dir));
        let present: u64 = known.map(|dir| dir.present).sum();
        let attr = self.attr(dir, now);
        attr.is_some_and(|attr| attr.kind == FileKind::Directory && attr.size == present)
    }

    /// Returns the entries of a directory sorted by name, if it has at most `at_most` and all are cached with their
    /// attributes.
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
            // Do not promote it. Otherwise a repeated scan of more than one generation would always miss some entries.
            *known = attr.clone();
            return;
        }
        if young.len() >= self.capacity.0 / 2 && !young.contains_key(&attr.inode) {
            self.evicted = std::mem::replace(old, take(young)).into_keys().collect();
        }
        young.insert(attr.inode, attr.clone());
    }

    /// Caches a name, and returns the names evicted to make space.
    fn set_name(&mut self, parent: InodeId, name: &[u8], leads_to: Option<InodeId>) -> Names {
        let mut gone = Names::new();
        if let Some(dir) = self.names[1].get_mut(&parent)
            && dir.remove(name)
        {
            // Do not promote it, as for attributes.
            dir.insert(name, leads_to);
            return gone;
        }
        self.forget_name(parent, name);
        let [young, old] = &mut self.names;
        if self.young_names >= self.capacity.0 {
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

    /// Adds to `changes` the cached names that [`ALL_NAMES`] stands for.
    pub(crate) fn expand(&self, changes: &mut Changes) {
        let whole = changes.names.iter().filter(|(_, name)| name == ALL_NAMES);
        for dir in Vec::from_iter(whole.map(|(dir, _)| *dir)) {
            let names = self.names_in(dir).filter(|name| *name != SEARCH_RIGHT);
            changes.names.extend(names.map(|name| (dir, name.to_vec())));
        }
    }

    /// Invalidates `changes`, both in the cache and in replies that are still in flight.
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

    /// Whether the cache has an inode's attributes or a name in it, even if the lease has expired.
    pub(crate) fn holds(&self, inode: InodeId, name: Option<&[u8]>) -> bool {
        match name {
            None => self.attrs.iter().any(|attrs| attrs.contains_key(&inode)),
            Some(name) => {
                let mut known = self.names.iter().filter_map(|dirs| dirs.get(&inode));
                known.any(|dir| name == ALL_NAMES || dir.names.contains_key(name))
            }
        }
    }

    /// Stops relying on an item's registration: replies to earlier requests no longer count for it. Returns false instead
    /// if the item is cached.
    pub(crate) fn release(&mut self, inode: InodeId, name: Option<&[u8]>) -> bool {
        if self.holds(inode, name) {
            return false;
        }
        self.changed += 1;
        let key = self.key(inode, name);
        let [young, old] = &mut self.released;
        if young.len() >= RELEASED_MAX {
            let dropped = std::mem::replace(old, take(young));
            self.forgotten = dropped.into_values().fold(self.forgotten, u64::max);
        }
        young.insert(key, self.changed);
        true
    }

    /// Caches the contents of a reply. `sent_at` is the generation at which the request was sent, if the cache was
    /// valid then. Returns the changes that this client made with the request, and the names that were evicted.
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
        // Decide what to cache from the state at the time of the request.
        let mut attrs = Vec::new();
        let mut names = Vec::new();
        let is_as_asked = |parent, name| {
            let is_fresh = |name| self.is_fresh(sent_at, self.key(parent, Some(name)));
            self.covers(parent) && is_fresh(name) && is_fresh(ALL_NAMES)
        };
        let cached = |parent: InodeId, name: &[u8]| {
            let mut known = self.names.iter().filter_map(|dirs| dirs.get(&parent));
            known.find_map(|dir| dir.names.get(name).copied())
        };
        let mut overtaken = Changes::default();
        for thing in shown {
            match *thing {
                Shown::Inode(_, Some(attr)) => attrs.push(attr),
                Shown::Inode(_, None) => {}
                Shown::Name(parent, name, leads_to) if is_as_asked(parent, name) => {
                    // This may be the result of an unanswered rename, whose reply must not use it as the source.
                    if self.removing.contains_key(&parent) && cached(parent, name) != Some(leads_to)
                    {
                        overtaken.names.push((parent, name.to_vec()));
                    }
                    names.push((parent, name, Some(leads_to)));
                }
                Shown::Name(..) => {}
                Shown::Moved { from, to } => {
                    // Otherwise another client changed the source name, either earlier with the invalidation still in
                    // flight, or later with a new lookup since. The cached inode is then not the one that moved.
                    let leads_to = cached(from.0, from.1);
                    let is_what_moved = is_changed_here(from)
                        && is_as_asked(from.0, from.1)
                        && !names_have(&watched.since, from);
                    // An exchange also moves a name out of its second directory, where overtaking goes unnoticed.
                    let may_be_return = from.0 != to.0 && self.removing.contains_key(&to.0);
                    let is_known = is_what_moved && !may_be_return && is_as_asked(to.0, to.1);
                    names.push((to.0, to.1, leads_to.filter(|_| is_known)));
                }
                Shown::Left(parent, name) => {
                    let is_known = is_changed_here((parent, name)) && is_as_asked(parent, name);
                    names.push((parent, name, is_known.then_some(None)));
                }
            }
        }
        attrs.extend(&watched.after);
        // Later attributes in the reply may already include other clients' changes, whose invalidations follow.
        let first = |inode: InodeId| {
            let shown = attrs.iter().filter(|attr| attr.inode == inode);
            shown.map(|attr| attr.data_version).min()
        };
        let own: Vec<_> = own
            .into_iter()
            .map(|(inode, before)| (inode, before, first(inode)))
            .collect();
        attrs.retain(|attr| {
            self.covers(attr.inode) && self.is_fresh(sent_at, self.key(attr.inode, None))
        });
        self.handle_changed(&watched.here);
        self.handle_changed(&overtaken);
        // Report these names now: if the stream fails first, the handler is notified only of names that are cached.
        let mut gone: Names = (watched.since.names.iter())
            .filter(|(parent, name)| self.holds(*parent, Some(name)))
            .map(|(parent, name)| (*parent, vec![name[..].into()]))
            .collect();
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

/// Returns whether `changes` contains a name.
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
