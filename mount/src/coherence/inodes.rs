//! The inode table: maps inode ids to the kernel's numbers, and records what the kernel has cached
//! about each inode.

use crate::coherence::eviction::InodeCache;
use crate::coherence::file::{ContentVersion, FileState, PageState};
use crate::locks::claims::SharedMemory;
use crate::restart::entry::{Entry, SavedInode};
use crate::restart::store::Store;
use crate::state::Dentry;
use fuser::INodeNo;
use quarry_common::ids::{Gid, InodeId, ShardId, Uid, Version};
use quarry_common::sync::lock;
use quarry_common::wire::meta::{Attr, FileKind};
use std::collections::hash_map::RandomState;
use std::ffi::OsString;
use std::hash::BuildHasher;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The dentries that are remembered for a file that has many hard links or is often renamed.
const NAMES_MAX: usize = 16;

/// A directory and a name in it.
pub type Place = (InodeId, Box<[u8]>);

/// The inodes that the kernel has cached.
///
/// The kernel's inode number is the cluster's inode id. Ids are never reused, so FUSE generations
/// are not needed. The exception is the mounted directory, which the kernel always numbers 1. It
/// swaps numbers with the cluster's root, which lies above it and is never visible.
#[derive(Debug)]
pub struct InodeTable {
    root: InodeId,
    store: Arc<Store>,
    cached: Mutex<InodeCache<InodeId, CachedInode>>,
    hasher: RandomState,
    /// How often dentries were evicted from the kernel to free space.
    dentry_evictions: AtomicU64,
}

/// The kernel's cached state of an inode.
#[derive(Debug, Default)]
struct CachedInode {
    /// The permission bits last reported to the kernel. `xattrs` is from the same reply.
    mode: u16,
    xattrs: HasXattrs,
    /// The owner and group, or `None` if the kernel was also sent others and may have ignored
    /// either. It is certain to ignore attributes that are no newer than the version.
    owners: Option<((Uid, Gid), Version)>,
    /// When attributes were last reported to the kernel, or `None` if they are outdated.
    reported_at: Option<Instant>,
    /// The last dentry through which the kernel received this inode with a long TTL for both the
    /// dentry and the attributes.
    cached_dentry: Option<DentryKey>,
    /// The dentries through which the kernel reaches the inode without a lookup, if it checks permissions.
    names: Vec<Place>,
    /// The dentry of a directory, even if it has expired.
    place: Option<Box<Place>>,
    /// The last reply gave the directory another parent. The kernel may have failed to move its dentry.
    has_moved: bool,
    /// The pages and the size.
    file: FileState,
    /// When a dentry of the inode was last sent, and what its name suggests.
    named_in: Option<NameEpoch>,
    shared_memory: Option<Box<SharedMemory>>,
}

impl CachedInode {
    fn note(&mut self, attr: &Attr, now: Instant) {
        (self.mode, self.xattrs) = (attr.mode, HasXattrs::of(attr));
        self.reported_at = Some(now);
        self.file.raise_size_bound(attr.size);
        self.owners
            .take_if(|(told, at)| (attr.uid, attr.gid) != *told && attr.modified_at > *at);
    }
}

/// Changes whenever the dentries of a shard may have missed an invalidation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NameEpoch {
    pub shard: ShardId,
    pub stream: u32,
    pub late_count: u32,
}

/// A hash of a dentry, valid for one invalidation stream. A collision costs one extra request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DentryKey(u64);

/// The kinds of extended attributes that an inode has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct HasXattrs {
    /// Whether the inode has at least one extended attribute.
    pub any: bool,
    /// Whether the inode has an access control list.
    pub lists: bool,
}

impl HasXattrs {
    /// Reads the flags from an inode's attributes.
    pub fn of(attr: &Attr) -> HasXattrs {
        HasXattrs {
            any: attr.has_xattrs,
            lists: attr.has_acl,
        }
    }
}

impl InodeTable {
    /// Creates an empty table for a mount of the directory `root`.
    pub fn new(root: InodeId, store: Arc<Store>) -> InodeTable {
        InodeTable {
            root,
            store,
            cached: Mutex::default(),
            hasher: RandomState::new(),
            dentry_evictions: AtomicU64::new(0),
        }
    }

    fn cached(&self) -> MutexGuard<'_, InodeCache<InodeId, CachedInode>> {
        lock(&self.cached)
    }

    /// Reads or changes the record of an inode. Returns the default value if the kernel does not have it.
    fn with<T: Default>(&self, inode: InodeId, work: impl FnOnce(&mut CachedInode) -> T) -> T {
        self.cached().get_mut(&inode).map(work).unwrap_or_default()
    }

    fn swapped(&self, number: u64) -> u64 {
        match number {
            1 => self.root.0,
            number if number == self.root.0 => 1,
            number => number,
        }
    }

    /// The kernel's number for an inode.
    pub fn number(&self, inode: InodeId) -> INodeNo {
        INodeNo(self.swapped(inode.0))
    }

    /// The inode that a kernel number refers to.
    pub fn inode(&self, number: INodeNo) -> InodeId {
        InodeId(self.swapped(number.0))
    }

    /// The mounted directory.
    pub fn root(&self) -> InodeId {
        self.root
    }

    /// Increments an inode's lookup count for a reply that names it. Returns whether the inode is
    /// new to the kernel.
    pub fn add_lookup(
        &self,
        attr: &Attr,
        named: Option<(Dentry<'_>, NameEpoch)>,
        now: Instant,
    ) -> bool {
        let mut cached = self.cached();
        let new = CachedInode {
            file: FileState::new(attr.data_version),
            owners: Some(((attr.uid, attr.gid), Version(0))),
            ..CachedInode::default()
        };
        let is_new = cached.get(&attr.inode).is_none();
        let new = || (new, self.store.add(&Entry::Inode(attr.inode)));
        let entry = cached.add_lookups(attr.inode, 1, new);
        entry.note(attr, now);
        entry.file.handle_lookup(attr.data_version);
        let Some((Dentry { parent, name }, epoch)) = named else {
            return is_new;
        };
        entry.named_in = Some(epoch);
        if let Some(memory) = SharedMemory::named(name) {
            entry.shared_memory = Some(Box::new(memory));
        }
        if attr.kind == FileKind::Directory && !matches!(name, b"." | b"..") {
            let old = entry.place.replace(Box::new((parent, name.into())));
            entry.has_moved = old.is_some_and(|old| old.0 != parent);
        }
        is_new
    }

    /// Records that the kernel has renamed an inode.
    pub fn handle_renamed(&self, inode: InodeId, Dentry { parent, name }: Dentry<'_>) {
        let place = Box::new((parent, name.into()));
        self.with(inode, |it| it.place = it.place.take().and(Some(place)));
    }

    /// The kernel's dentry of a directory.
    pub fn place(&self, dir: InodeId) -> Option<Place> {
        self.cached().get(&dir)?.place.as_deref().cloned()
    }

    /// The path of a directory's dentry within the mount, if all its names are known and the kernel accepts its length.
    pub fn path(&self, mut dir: InodeId) -> Option<PathBuf> {
        let mut names = Vec::new();
        let mut length = 0;
        while dir != self.root {
            let (parent, name) = self.place(dir)?;
            length += name.len() + 1;
            // This also ends a cycle of stale dentries.
            if length > libc::PATH_MAX as usize {
                return None;
            }
            names.push(OsString::from_vec(name.into()));
            dir = parent;
        }
        Some(names.iter().rev().collect())
    }

    /// The last dentry of a directory, if a lookup in `parent` may make the kernel move that.
    pub fn moved_from(&self, dir: InodeId, parent: InodeId) -> Option<Place> {
        let cached = self.cached();
        let entry = cached.get(&dir)?;
        let place = entry.place.as_deref()?;
        (entry.has_moved || place.0 != parent).then(|| place.clone())
    }

    /// The epoch of the last lookup of an inode.
    pub fn named_in(&self, inode: InodeId) -> Option<NameEpoch> {
        self.cached().get(&inode)?.named_in
    }

    /// The kind of shared memory that a file may hold.
    pub fn shared_memory(&self, inode: InodeId) -> Option<SharedMemory> {
        self.cached().get(&inode)?.shared_memory.as_deref().cloned()
    }

    /// Adds an inode that the kernel got from an earlier process. Anything may be cached of it.
    pub fn inherit(&self, inode: InodeId, lookups: u64) {
        let unknown = CachedInode {
            file: FileState::inherited(),
            ..CachedInode::default()
        };
        let new = || (unknown, self.store.add(&Entry::Inode(inode)));
        self.cached().add_lookups(inode, lookups, new);
    }

    /// The state that the next process needs to keep the kernel's pages. `losses` is the client's count.
    pub fn save(&self, losses: u64) -> Vec<SavedInode> {
        let saved = |(inode, cached): (InodeId, &CachedInode)| SavedInode {
            inode,
            place: cached.place.clone(),
            owners: cached.owners,
            pages: match cached.file.pages() {
                PageState::Of(pages) if pages.losses == losses => Some(pages.version),
                _ => None,
            },
            size_bound: cached.file.size_bound(),
            was_read: cached.file.was_read,
            is_shared: cached.file.is_shared,
        };
        self.cached().iter().map(saved).collect()
    }

    /// Applies [`InodeTable::save`] to inherited inodes.
    pub fn restore(&self, inodes: Vec<SavedInode>, losses: u64) {
        let mut all = self.cached();
        for saved in inodes {
            if let Some(cached) = all.get_mut(&saved.inode) {
                let pages = |version| PageState::Of(ContentVersion { version, losses });
                cached.file.restore(
                    saved.pages.map_or(PageState::Mixed, pages),
                    saved.size_bound,
                );
                cached.file.was_read = saved.was_read;
                cached.file.is_shared |= saved.is_shared;
                cached.owners = saved.owners;
                cached.place = saved.place;
            }
        }
    }

    /// The key of a dentry. It changes with the invalidation stream and with each dentry eviction.
    pub fn dentry_key(&self, stream: u64, parent: InodeId, name: &[u8]) -> DentryKey {
        let taken = self.dentry_evictions.load(Ordering::Relaxed);
        DentryKey(self.hasher.hash_one((stream, taken, parent, name)))
    }

    /// Records that dentries were evicted, which invalidates all dentry keys. Without this, `find
    /// -size` over 300,000 files looks up each one separately.
    pub fn handle_dentries_evicted(&self) {
        self.dentry_evictions.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that the kernel caches this inode and dentry with a long TTL, or with `None` that it
    /// no longer does.
    pub fn set_cached_dentry(&self, inode: InodeId, by: Option<DentryKey>) {
        self.with(inode, |it| it.cached_dentry = by);
    }

    /// Whether the kernel still caches the inode under this dentry, unless it evicted it under
    /// memory pressure.
    pub fn is_dentry_cached(&self, inode: InodeId, by: DentryKey) -> bool {
        self.with(inode, |it| it.cached_dentry == Some(by))
    }

    /// Records that the kernel caches a dentry of an inode.
    pub fn add_name(&self, inode: InodeId, parent: InodeId, name: &[u8]) {
        if let Some(CachedInode { names, .. }) = self.cached().get_mut(&inode) {
            names.retain(|known| (known.0, &*known.1) != (parent, name));
            names.truncate(NAMES_MAX - 1);
            names.reserve_exact(1);
            names.insert(0, (parent, name.into()));
        }
    }

    /// Returns and forgets the dentries that [`InodeTable::add_name`] has recorded.
    pub fn take_names(&self, inode: InodeId) -> Vec<Place> {
        self.with(inode, |it| std::mem::take(&mut it.names))
    }

    /// Records attributes that are reported to the kernel for a cached inode.
    pub fn note(&self, attr: &Attr, now: Instant) {
        self.with(attr.inode, |it| it.note(attr, now));
    }

    /// Records the owner and group in a `setattr` reply, which the kernel never ignores.
    pub fn note_owners(&self, attr: &Attr) {
        let owners = Some(((attr.uid, attr.gid), attr.modified_at));
        self.with(attr.inode, |it| it.owners = owners);
    }

    /// The owner and group that the kernel has cached, if that is certain.
    pub fn owners(&self, inode: InodeId) -> Option<(Uid, Gid)> {
        Some(self.cached().get(&inode)?.owners?.0)
    }

    /// Marks the recorded mode and extended-attribute flags as outdated.
    pub fn expire_reported(&self, inode: InodeId) {
        self.with(inode, |it| it.reported_at = None);
    }

    /// The permission bits last reported to the kernel, if that was at most `at_most` ago.
    pub fn mode(&self, inode: InodeId, at_most: Duration, now: Instant) -> Option<u16> {
        self.noted(inode, at_most, now).map(|(mode, _)| mode)
    }

    /// The extended-attribute flags as of the last reply, if that was at most `at_most` ago.
    pub fn xattrs(&self, inode: InodeId, at_most: Duration, now: Instant) -> Option<HasXattrs> {
        self.noted(inode, at_most, now).map(|(_, xattrs)| xattrs)
    }

    fn noted(&self, inode: InodeId, at_most: Duration, now: Instant) -> Option<(u16, HasXattrs)> {
        let all = self.cached();
        let cached = all.get(&inode)?;
        (now - cached.reported_at? <= at_most).then_some((cached.mode, cached.xattrs))
    }

    /// Whether the kernel has an inode.
    pub fn contains(&self, inode: InodeId) -> bool {
        inode == self.root || self.cached().get(&inode).is_some()
    }

    /// All cached inodes.
    pub fn all(&self) -> Vec<InodeId> {
        self.cached().iter().map(|(inode, _)| inode).collect()
    }

    /// Reads or changes the state of an inode's pages and size. Returns the default value if the kernel does not have it.
    pub fn file<T: Default>(&self, inode: InodeId, work: impl FnOnce(&mut FileState) -> T) -> T {
        let mut cached = self.cached();
        let Some(CachedInode { file, .. }) = cached.get_mut(&inode) else {
            return T::default();
        };
        let was_idle = file.is_idle();
        let result = work(file);
        if !was_idle && file.is_idle() {
            // The kernel may have forgotten the inode during the work.
            cached.forget(&inode, 0);
        }
        result
    }

    /// The state of a file's page cache.
    pub fn pages(&self, inode: InodeId) -> PageState {
        self.file(inode, |state| state.pages())
    }

    /// Records the reply to an open. See [`FileState::handle_opened`].
    pub fn handle_opened(
        &self,
        inode: InodeId,
        contents: ContentVersion,
        keeps_pages: bool,
    ) -> bool {
        self.cached().handle_opened(&inode);
        self.file(inode, |state| state.handle_opened(contents, keeps_pages))
    }

    /// Decrements an inode's lookup count. Returns whether the kernel no longer has the inode. Its record stays until the
    /// work on it has ended.
    pub fn forget(&self, number: INodeNo, lookups: u64) -> bool {
        self.cached()
            .forget_unless(&self.inode(number), lookups, |entry| {
                entry.file.mark_stale();
                !entry.file.is_idle()
            })
    }

    /// See [`InodeCache::eviction_candidates`].
    pub fn eviction_candidates(&self, most: usize) -> Vec<INodeNo> {
        let inodes = self.cached().eviction_candidates(most);
        inodes.into_iter().map(|it| self.number(it)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuse::attributes::tests::attr;

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn the_root_of_a_mount_is_1_whatever_it_is() {
        let whole = InodeTable::new(InodeId::ROOT, Store::new().unwrap());
        assert_eq!(whole.number(InodeId::ROOT), INodeNo::ROOT);
        assert_eq!(whole.inode(INodeNo(7)), InodeId(7));
        let part = InodeTable::new(InodeId(77), Store::new().unwrap());
        assert_eq!(part.number(InodeId(77)), INodeNo::ROOT);
        assert_eq!(part.inode(INodeNo::ROOT), InodeId(77));
        assert_eq!(part.inode(part.number(InodeId::ROOT)), InodeId::ROOT);
        assert_eq!(part.number(InodeId(5)), INodeNo(5));
    }

    #[test]
    fn an_inode_is_kept_until_its_lookup_count_is_zero() {
        let inodes = InodeTable::new(InodeId::ROOT, Store::new().unwrap());
        let now = Instant::now();
        let mut file = attr(9);
        file.mode = 0o640;
        inodes.note(&file, now);
        assert_eq!(
            inodes.mode(file.inode, LONG, now),
            None,
            "nobody asked for it"
        );
        inodes.add_lookup(&file, None, now);
        inodes.add_lookup(&file, None, now);
        file.mode = 0o4755;
        inodes.note(&file, now);
        let by = |stream| inodes.dentry_key(stream, InodeId(2), b"a");
        inodes.set_cached_dentry(file.inode, Some(by(1)));
        assert!(
            inodes.is_dentry_cached(file.inode, by(1))
                && !inodes.is_dentry_cached(file.inode, by(2))
        );
        inodes.forget(INodeNo(9), 1);
        assert_eq!(inodes.mode(file.inode, LONG, now), Some(0o4755));
        inodes.forget(INodeNo(9), 1);
        assert_eq!(inodes.mode(file.inode, LONG, now), None);
        assert!(!inodes.is_dentry_cached(file.inode, by(1)));
        inodes.forget(INodeNo(9), 1);
    }
}
