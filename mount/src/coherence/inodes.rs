//! The inode table: maps inode ids to the kernel's numbers, and records what the kernel has cached
//! about each inode.

use crate::coherence::eviction::InodeCache;
use crate::coherence::page_invalidator::page_len;
use crate::coherence::stale_names::NameEpoch;
use crate::locks::claims::SharedMemory;
use crate::restart::entry::{Entry, SavedInode};
use crate::restart::store::Store;
use crate::state::Dentry;
use fuser::INodeNo;
use quarry_common::ids::{Gid, InodeId, Uid, Version};
use quarry_common::sync::lock;
use quarry_common::wire::meta::{Attr, FileKind};
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The time within which a caller has processed a reply, even on a busy machine.
pub const REPLY_GRACE: Duration = Duration::from_millis(500);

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
    short_reads: AtomicU64,
}

/// The kernel's cached state of an inode.
#[derive(Debug, Default)]
struct CachedInode {
    /// The permission bits last reported to the kernel. `xattrs` is from the same reply.
    mode: u16,
    xattrs: HasXattrs,
    /// The oldest content version reported to the kernel, which may have ignored all later ones.
    contents: Version,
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
    /// The state of the file's page cache.
    pages: PageState,
    /// The largest size that the kernel was given since the last local truncation.
    size_bound: u64,
    /// The largest size that the kernel was given, or left with, since the pages were last refreshed.
    recent_size: u64,
    /// The size of the last local truncation, the bound before it, and the time of its reply.
    truncated: Option<Box<(u64, u64, Instant)>>,
    /// The padding of the last short read, until its page has been invalidated.
    padding: Option<Padding>,
    /// Whether the kernel has ever read pages of the file.
    was_read: bool,
    /// Whether another client has changed the inode since the kernel cached it.
    is_shared: bool,
    /// Whether a write has ever passed through the page cache.
    was_written: bool,
    /// The page invalidations in progress, and whether one has run since the last write through the page cache.
    invalidations: (i16, bool),
    /// When a dentry of the inode was last sent, and what its name suggests.
    named_in: Option<NameEpoch>,
    shared_memory: Option<Box<SharedMemory>>,
}

impl CachedInode {
    /// The new size and the old bound of a truncation whose caller may not have processed the reply yet.
    fn truncation(&self) -> (u64, u64) {
        match self.truncated.as_deref() {
            Some((size, bound, at)) if at.elapsed() < REPLY_GRACE => (*size, *bound),
            _ => (u64::MAX, 0),
        }
    }

    fn note(&mut self, attr: &Attr) {
        (self.mode, self.xattrs) = (attr.mode, HasXattrs::of(attr));
        self.reported_at = Some(Instant::now());
        self.size_bound = self.size_bound.max(attr.size);
        self.owners
            .take_if(|(told, at)| (attr.uid, attr.gid) != *told && attr.modified_at > *at);
    }
}

/// The zeros that follow the data of a short read in its page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Padding {
    pub offset: u64,
    /// Distinguishes reads that ended at the same offset.
    read: NonZeroU64,
}

/// A hash of a dentry, valid for one invalidation stream. A collision costs one extra request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DentryKey(u64);

/// The state of a file's page cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PageState {
    /// The kernel has no pages.
    #[default]
    None,
    /// All pages are from this version.
    Of(ContentVersion),
    /// Some pages may be older than others.
    Mixed,
}

/// The kinds of extended attributes that an inode has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct HasXattrs {
    /// It has at least one extended attribute.
    pub any: bool,
    /// It has an access control list.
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

/// A version of a file's contents as the kernel's page cache sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContentVersion {
    /// The file's data version.
    pub version: Version,
    /// The client's count of failed writes at that time. Lost bytes exist only in the kernel's
    /// pages, so a loss makes the pages stale.
    pub losses: u64,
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
            short_reads: AtomicU64::new(0),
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
    pub fn add_lookup(&self, attr: &Attr, named: Option<(Dentry<'_>, NameEpoch)>) -> bool {
        let mut cached = self.cached();
        let new = CachedInode {
            contents: attr.data_version,
            owners: Some(((attr.uid, attr.gid), Version(0))),
            ..CachedInode::default()
        };
        let is_new = cached.get(&attr.inode).is_none();
        let new = || (new, self.store.add(&Entry::Inode(attr.inode)));
        let entry = cached.add_lookups(attr.inode, 1, new);
        entry.note(attr);
        entry.contents = entry.contents.min(attr.data_version);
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
            pages: PageState::Mixed,
            size_bound: u64::MAX,
            was_read: true,
            was_written: true,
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
            pages: match cached.pages {
                PageState::Of(pages) if pages.losses == losses => Some(pages.version),
                _ => None,
            },
            size_bound: cached.size_bound,
            was_read: cached.was_read,
            is_shared: cached.is_shared,
        };
        self.cached().iter().map(saved).collect()
    }

    /// Applies [`InodeTable::save`] to inherited inodes.
    pub fn restore(&self, inodes: Vec<SavedInode>, losses: u64) {
        let mut all = self.cached();
        for saved in inodes {
            if let Some(cached) = all.get_mut(&saved.inode) {
                let pages = |version| PageState::Of(ContentVersion { version, losses });
                cached.pages = saved.pages.map_or(PageState::Mixed, pages);
                (cached.owners, cached.size_bound) = (saved.owners, saved.size_bound);
                (cached.was_read, cached.is_shared) = (saved.was_read, saved.is_shared);
                cached.place = saved.place;
            }
        }
    }

    /// Records that another client has changed an inode.
    pub fn record_shared(&self, inode: InodeId) {
        self.with(inode, |it| it.is_shared = true);
    }

    /// Whether another client has changed an inode since the kernel cached it.
    pub fn is_shared(&self, inode: InodeId) -> bool {
        self.with(inode, |it| it.is_shared)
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
    pub fn note(&self, attr: &Attr) {
        self.with(attr.inode, |it| it.note(attr));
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

    /// Whether the kernel was never sent attributes of contents older than `contents`.
    pub fn has_seen_only(&self, inode: InodeId, contents: Version) -> bool {
        !self.with(inode, |it| it.contents != contents)
    }

    /// Marks the recorded mode and extended-attribute flags as outdated.
    pub fn expire_reported(&self, inode: InodeId) {
        self.with(inode, |it| it.reported_at = None);
    }

    /// The permission bits last reported to the kernel, if that was at most `at_most` ago.
    pub fn mode(&self, inode: InodeId, at_most: Duration) -> Option<u16> {
        self.noted(inode, at_most).map(|(mode, _)| mode)
    }

    /// The extended-attribute flags as of the last reply, if that was at most `at_most` ago.
    pub fn xattrs(&self, inode: InodeId, at_most: Duration) -> Option<HasXattrs> {
        self.noted(inode, at_most).map(|(_, xattrs)| xattrs)
    }

    fn noted(&self, inode: InodeId, at_most: Duration) -> Option<(u16, HasXattrs)> {
        let all = self.cached();
        let cached = all.get(&inode)?;
        (cached.reported_at?.elapsed() <= at_most).then_some((cached.mode, cached.xattrs))
    }

    /// Whether the kernel has an inode.
    pub fn contains(&self, inode: InodeId) -> bool {
        inode == self.root || self.cached().get(&inode).is_some()
    }

    /// All cached inodes.
    pub fn all(&self) -> Vec<InodeId> {
        self.cached().iter().map(|(inode, _)| inode).collect()
    }

    /// The state of a file's page cache. Pages read before the last open are no newer than the
    /// contents at that open, so that version counts, whatever was read or written since.
    pub fn pages(&self, inode: InodeId) -> PageState {
        self.with(inode, |it| it.pages)
    }

    /// Records the state of the page cache after the mount made the kernel keep or invalidate it.
    pub fn set_page_state(&self, inode: InodeId, pages: PageState) {
        self.cached().handle_opened(&inode);
        self.with(inode, |it| it.pages = pages);
    }

    /// The largest size that the kernel may have for a file, apart from growths in progress.
    pub fn size_bound(&self, inode: InodeId) -> u64 {
        self.with(inode, |it| it.size_bound.max(it.truncation().1))
    }

    /// Records that the kernel may raise its size of a file.
    pub fn raise_size_bound(&self, inode: InodeId, size: u64) {
        if let Some(cached) = self.cached().get_mut(&inode) {
            cached.size_bound = cached.size_bound.max(size);
            cached.recent_size = cached.recent_size.max(size);
        }
    }

    /// Records the reply to a local truncation. The kernel always takes its size, and discards the pages.
    pub fn handle_truncated(&self, inode: InodeId, size: u64) {
        self.with(inode, |it| {
            it.truncated = Some(Box::new((size, it.size_bound, Instant::now())));
            if it.size_bound > size {
                (it.size_bound, it.recent_size, it.padding) = (size, size, None);
            }
        });
    }

    /// Whether the mount must set this size of a file that others change itself. A reply could lower the kernel's size or
    /// expose its padding, and a local truncation may have undone an earlier growth.
    pub fn is_unsafe_size(&self, inode: InodeId, size: u64) -> bool {
        self.with(inode, |it| {
            let exposes = it.padding.is_some_and(|padding| padding.offset < size);
            it.is_shared && (exposes || size < it.recent_size || it.truncation().0 < size)
        })
    }

    /// Records that a refresh is about to lower the kernel's size to `size`, if it is higher.
    pub fn begin_shrink(&self, inode: InodeId, size: u64) {
        if let Some(cached) = self.cached().get_mut(&inode)
            && size < cached.recent_size
        {
            (cached.recent_size, cached.pages) = (size, PageState::Mixed);
        }
    }

    /// Records that the kernel reads pages of a file. Returns whether it is the first time.
    pub fn record_read(&self, inode: InodeId) -> bool {
        self.with(inode, |it| !std::mem::replace(&mut it.was_read, true))
    }

    /// Whether the kernel has read pages of a file since it cached the inode.
    pub fn was_read(&self, inode: InodeId) -> bool {
        self.with(inode, |it| it.was_read)
    }

    /// Records that the kernel pads a page with zeros from `offset` on.
    pub fn record_padding(&self, inode: InodeId, offset: u64) {
        let read = self.short_reads.fetch_add(1, Ordering::Relaxed);
        let read = NonZeroU64::MIN.saturating_add(read);
        self.with(inode, |it| it.padding = Some(Padding { offset, read }));
    }

    /// The padding in the pages that `range` touches.
    pub fn padding(&self, inode: InodeId, range: &Range<u64>) -> Option<Padding> {
        let pages = range.start / page_len()..range.end.div_ceil(page_len());
        let padding = self.cached().get(&inode)?.padding;
        padding.filter(|padding| pages.contains(&(padding.offset / page_len())))
    }

    /// Records that the page with this padding was invalidated.
    pub fn forget_padding(&self, inode: InodeId, padding: Option<Padding>) {
        self.with(inode, |it| it.padding.take_if(|it| Some(*it) == padding));
    }

    /// Records that an invalidation of a file's pages begins (1) or ends (-1), or that the kernel runs one itself (0).
    pub fn record_invalidation(&self, inode: InodeId, step: i16) {
        if let Some(cached) = self.cached().get_mut(&inode) {
            cached.invalidations = ((cached.invalidations.0 + step).max(0), true);
        }
    }

    /// Records a write through the page cache, and returns whether an invalidation may have dropped its pages. The kernel
    /// copies a write only after the reply to the one before.
    pub fn record_buffered_write(&self, inode: InodeId) -> bool {
        self.cached().get_mut(&inode).is_some_and(|cached| {
            cached.was_written = true;
            std::mem::take(&mut cached.invalidations.1) || cached.invalidations.0 > 0
        })
    }

    /// Whether the kernel has ever had pages of a file.
    pub fn may_have_pages(&self, inode: InodeId) -> bool {
        self.with(inode, |it| it.was_read || it.was_written)
    }

    /// Advances the cached version after a write through this mount's page cache, provided that no
    /// other client changed the file in between.
    pub fn handle_written(&self, inode: InodeId, from: Version, to: Version) {
        if let Some(cached) = self.cached().get_mut(&inode)
            && let PageState::Of(contents) = &mut cached.pages
            && contents.version == from
        {
            contents.version = to;
        }
    }

    /// Decrements an inode's lookup count. Returns whether the kernel no longer has the inode.
    pub fn forget(&self, number: INodeNo, lookups: u64) -> bool {
        let (mut cached, inode) = (self.cached(), self.inode(number));
        cached.forget(&inode, lookups);
        cached.get(&inode).is_none()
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
    fn a_size_above_a_local_truncation_is_set_again_if_others_change_the_file() {
        let (inodes, file) = (
            InodeTable::new(InodeId::ROOT, Store::new().unwrap()),
            attr(9),
        );
        inodes.add_lookup(&file, None);
        inodes.raise_size_bound(file.inode, 9_000);
        inodes.handle_truncated(file.inode, 10);
        assert!(!inodes.is_unsafe_size(file.inode, 9_000));
        inodes.record_shared(file.inode);
        assert!(!inodes.is_unsafe_size(file.inode, 10));
        assert!(inodes.is_unsafe_size(file.inode, 9_000));
    }

    #[test]
    fn an_inode_is_kept_until_its_lookup_count_is_zero() {
        let inodes = InodeTable::new(InodeId::ROOT, Store::new().unwrap());
        let mut file = attr(9);
        file.mode = 0o640;
        inodes.note(&file);
        assert_eq!(inodes.mode(file.inode, LONG), None, "nobody asked for it");
        inodes.add_lookup(&file, None);
        inodes.add_lookup(&file, None);
        file.mode = 0o4755;
        inodes.note(&file);
        let contents = |version, losses| ContentVersion {
            version: Version(version),
            losses,
        };
        assert_eq!(inodes.pages(file.inode), PageState::None);
        inodes.set_page_state(file.inode, PageState::Of(contents(5, 0)));
        inodes.handle_written(file.inode, Version(5), Version(6));
        assert_eq!(inodes.pages(file.inode), PageState::Of(contents(6, 0)));
        inodes.handle_written(file.inode, Version(7), Version(8));
        assert_eq!(inodes.pages(file.inode), PageState::Of(contents(6, 0)));
        let by = |stream| inodes.dentry_key(stream, InodeId(2), b"a");
        inodes.set_cached_dentry(file.inode, Some(by(1)));
        assert!(
            inodes.is_dentry_cached(file.inode, by(1))
                && !inodes.is_dentry_cached(file.inode, by(2))
        );
        inodes.forget(INodeNo(9), 1);
        assert_eq!(inodes.mode(file.inode, LONG), Some(0o4755));
        inodes.forget(INodeNo(9), 1);
        assert_eq!(inodes.mode(file.inode, LONG), None);
        assert!(!inodes.is_dentry_cached(file.inode, by(1)));
        inodes.forget(INodeNo(9), 1);
    }
}
