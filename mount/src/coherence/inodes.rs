//! The inodes that the kernel knows, and their numbers there.

use crate::coherence::eviction::InodeCache;
use fuser::INodeNo;
use quarry_common::ids::{Gid, InodeId, Uid, Version};
use quarry_common::wire::meta::Attr;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Whoever asked for something has taken the answer up after this, however busy the machine is.
pub const REPLY_GRACE: Duration = Duration::from_millis(500);

/// What the kernel has written into its pages has come here after this.
const WRITE_GRACE: Duration = Duration::from_secs(1);

/// The inodes that the kernel knows.
///
/// Its number of an inode is ours, which is never used again: generations are not needed. But the root of a mount is 1 for the
/// kernel, whatever directory it is, and what is 1 for us takes its number: it is above what is mounted and never seen.
#[derive(Debug)]
pub struct InodeTable {
    root: InodeId,
    cached: Mutex<InodeCache<InodeId, CachedInode>>,
    hasher: RandomState,
    /// How often names were taken from the kernel to make room for others.
    dentry_evictions: AtomicU64,
}

/// What is remembered of an inode while the kernel knows it.
#[derive(Clone, Copy, Debug)]
struct CachedInode {
    /// The permission bits that were told last, and what extended attributes there are.
    mode: u16,
    xattrs: HasXattrs,
    /// The version of the contents that is the oldest of which it was told: it may have ignored all others.
    contents: Version,
    /// Owner and group, unless it was told others too and may have ignored either. What is no newer than the version it does ignore.
    owners: Option<((Uid, Gid), Version)>,
    /// When it was told last, if that is so still.
    reported_at: Option<Instant>,
    /// By which name the kernel was told of it last so that it believes that for long, and its attributes too.
    cached_dentry: Option<DentryKey>,
    /// The kernel's pages.
    pages: PageState,
    /// When they were dropped last.
    invalidated_at: Option<Instant>,
}

impl CachedInode {
    fn note(&mut self, attr: &Attr) {
        (self.mode, self.xattrs) = (attr.mode, HasXattrs::of(attr));
        self.reported_at = Some(Instant::now());
        self.owners
            .take_if(|(told, at)| (attr.uid, attr.gid) != *told && attr.modified_at > *at);
    }
}

/// A name in a directory during one watch, as a number. That two share one costs a question.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DentryKey(u64);

/// What is known of the kernel's pages of a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PageState {
    /// It has none.
    #[default]
    None,
    /// They are of these contents.
    Of(ContentVersion),
    /// Some may be older than others.
    Mixed,
}

/// What extended attributes an inode has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HasXattrs {
    /// Any.
    pub any: bool,
    /// Access control lists.
    pub lists: bool,
}

impl HasXattrs {
    /// What its attributes say.
    pub fn of(attr: &Attr) -> HasXattrs {
        HasXattrs {
            any: attr.has_xattrs,
            lists: attr.has_acl,
        }
    }
}

/// Contents that a file had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContentVersion {
    /// Their version.
    pub version: Version,
    /// How often this client had lost bytes by then, which are in the kernel's pages and nowhere else.
    pub losses: u64,
}

impl InodeTable {
    /// None but the root is known.
    pub fn new(root: InodeId) -> InodeTable {
        InodeTable {
            root,
            cached: Mutex::default(),
            hasher: RandomState::new(),
            dentry_evictions: AtomicU64::new(0),
        }
    }

    fn cached(&self) -> MutexGuard<'_, InodeCache<InodeId, CachedInode>> {
        self.cached.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn swapped(&self, number: u64) -> u64 {
        match number {
            1 => self.root.0,
            number if number == self.root.0 => 1,
            number => number,
        }
    }

    /// The kernel's number of an inode.
    pub fn number(&self, inode: InodeId) -> INodeNo {
        INodeNo(self.swapped(inode.0))
    }

    /// The inode of a number.
    pub fn inode(&self, number: INodeNo) -> InodeId {
        InodeId(self.swapped(number.0))
    }

    /// The directory that is mounted.
    pub fn root(&self) -> InodeId {
        self.root
    }

    /// The kernel is told of an inode by a name, and will forget it as often. Returns whether the inode is new to it.
    pub fn add_lookup(&self, attr: &Attr) -> bool {
        let (mode, xattrs) = (attr.mode, HasXattrs::of(attr));
        let mut cached = self.cached();
        let new = CachedInode {
            mode,
            xattrs,
            contents: attr.data_version,
            owners: Some(((attr.uid, attr.gid), Version(0))),
            reported_at: None,
            cached_dentry: None,
            pages: PageState::None,
            invalidated_at: None,
        };
        let is_new = cached.get(&attr.inode).is_none();
        let entry = cached.add_lookup(attr.inode, new);
        entry.note(attr);
        entry.contents = entry.contents.min(attr.data_version);
        is_new
    }

    /// A name in a directory during a watch, until names are taken from the kernel for others.
    pub fn dentry_key(&self, watch: u64, parent: InodeId, name: &[u8]) -> DentryKey {
        let taken = self.dentry_evictions.load(Ordering::Relaxed);
        DentryKey(self.hasher.hash_one((watch, taken, parent, name)))
    }

    /// Names are taken from the kernel: nobody knows any more by which ones it believes anything. (Measured before: `find -size` over 300,000
    /// files looked each of them up.)
    pub fn handle_dentries_evicted(&self) {
        self.dentry_evictions.fetch_add(1, Ordering::Relaxed);
    }

    /// The kernel is told of an inode by a name, and believes both for long; `None`: it does not any more.
    pub fn set_cached_dentry(&self, inode: InodeId, by: Option<DentryKey>) {
        if let Some(cached) = self.cached().get_mut(&inode) {
            cached.cached_dentry = by;
        }
    }

    /// Whether the kernel was told of an inode by that name, and believes it still, unless it needed the room.
    pub fn is_dentry_cached(&self, inode: InodeId, by: DentryKey) -> bool {
        let cached = self.cached();
        cached
            .get(&inode)
            .is_some_and(|cached| cached.cached_dentry == Some(by))
    }

    /// The kernel is told attributes of what it knows.
    pub fn note(&self, attr: &Attr) {
        if let Some(cached) = self.cached().get_mut(&attr.inode) {
            cached.note(attr);
        }
    }

    /// It is told them as the answer to setting some, which it never ignores.
    pub fn note_owners(&self, attr: &Attr) {
        if let Some(cached) = self.cached().get_mut(&attr.inode) {
            cached.owners = Some(((attr.uid, attr.gid), attr.modified_at));
        }
    }

    /// Whom the kernel takes for owner and group, if that is sure.
    pub fn owners(&self, inode: InodeId) -> Option<(Uid, Gid)> {
        Some(self.cached().get(&inode)?.owners?.0)
    }

    /// Whether the kernel was told attributes of no older contents than these.
    pub fn has_seen_only(&self, inode: InodeId, contents: Version) -> bool {
        let cached = self.cached();
        cached
            .get(&inode)
            .is_none_or(|cached| cached.contents == contents)
    }

    /// What was told of its mode and lists is not so any more.
    pub fn expire_reported(&self, inode: InodeId) {
        if let Some(cached) = self.cached().get_mut(&inode) {
            cached.reported_at = None;
        }
    }

    /// The permission bits that the kernel was told last, if that was not longer ago.
    pub fn mode(&self, inode: InodeId, at_most: Duration) -> Option<u16> {
        self.noted(inode, at_most).map(|cached| cached.mode)
    }

    /// What extended attributes it had when the kernel was told of it last, if that was not longer ago.
    pub fn xattrs(&self, inode: InodeId, at_most: Duration) -> Option<HasXattrs> {
        self.noted(inode, at_most).map(|cached| cached.xattrs)
    }

    fn noted(&self, inode: InodeId, at_most: Duration) -> Option<CachedInode> {
        let cached = self.cached().get(&inode).copied();
        cached.filter(|cached| {
            let since = cached.reported_at.map(|at| at.elapsed());
            since.is_some_and(|since| since <= at_most)
        })
    }

    /// Whether the kernel was told of an inode just now: it may not know it yet, since whoever asked has not woken up.
    pub fn was_just_reported(&self, inode: InodeId) -> bool {
        let cached = self.cached();
        let cached = cached.get(&inode);
        let reported_at = cached.and_then(|cached| cached.reported_at);
        reported_at.is_some_and(|at| at.elapsed() < REPLY_GRACE)
    }

    /// All inodes that the kernel knows.
    pub fn all(&self) -> Vec<InodeId> {
        self.cached().keys().copied().collect()
    }

    /// The kernel's pages of a file. What was read before the last open is not newer than they, so that the contents then
    /// count, whatever was read or written since.
    pub fn pages(&self, inode: InodeId) -> PageState {
        let cached = self.cached();
        cached
            .get(&inode)
            .map_or(PageState::None, |cached| cached.pages)
    }

    /// The kernel was told to keep its pages, or to drop them.
    pub fn set_page_state(&self, inode: InodeId, pages: PageState) {
        let mut all = self.cached();
        all.handle_opened(&inode);
        if let Some(cached) = all.get_mut(&inode) {
            cached.pages = pages;
        }
    }

    /// The kernel's pages of a file are being dropped, or were just now.
    pub fn record_invalidation(&self, inode: InodeId) {
        if let Some(cached) = self.cached().get_mut(&inode) {
            cached.invalidated_at = Some(Instant::now());
        }
    }

    /// Whether the pages of a file may have been dropped after the kernel had written something into them that came here at a time.
    pub fn invalidation_raced(&self, inode: InodeId, came_at: Instant) -> bool {
        let cached = self.cached();
        let invalidated_at = cached.get(&inode).and_then(|cached| cached.invalidated_at);
        invalidated_at.is_some_and(|at| came_at.saturating_duration_since(at) < WRITE_GRACE)
    }

    /// The contents of a file were changed here, through the kernel's pages, and by nobody else in between.
    pub fn handle_written(&self, inode: InodeId, from: Version, to: Version) {
        if let Some(cached) = self.cached().get_mut(&inode)
            && let PageState::Of(contents) = &mut cached.pages
            && contents.version == from
        {
            contents.version = to;
        }
    }

    /// The kernel forgets so many lookups of an inode.
    pub fn forget(&self, number: INodeNo, lookups: u64) {
        self.cached().forget(&self.inode(number), lookups);
    }

    /// As [`InodeCache::eviction_candidates`].
    pub fn eviction_candidates(&self, most: usize) -> Vec<INodeNo> {
        let eviction_candidates = self.cached().eviction_candidates(most).into_iter();
        eviction_candidates
            .map(|inode| self.number(inode))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuse::attributes::tests::attr;

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn the_root_of_a_mount_is_1_whatever_it_is() {
        let whole = InodeTable::new(InodeId::ROOT);
        assert_eq!(whole.number(InodeId::ROOT), INodeNo::ROOT);
        assert_eq!(whole.inode(INodeNo(7)), InodeId(7));
        let part = InodeTable::new(InodeId(77));
        assert_eq!(part.number(InodeId(77)), INodeNo::ROOT);
        assert_eq!(part.inode(INodeNo::ROOT), InodeId(77));
        assert_eq!(part.inode(part.number(InodeId::ROOT)), InodeId::ROOT);
        assert_eq!(part.number(InodeId(5)), INodeNo(5));
    }

    #[test]
    fn an_inode_is_known_until_it_was_forgotten_as_often_as_it_was_told() {
        let inodes = InodeTable::new(InodeId::ROOT);
        let mut file = attr(9);
        file.mode = 0o640;
        inodes.note(&file);
        assert_eq!(inodes.mode(file.inode, LONG), None, "nobody asked for it");
        inodes.add_lookup(&file);
        inodes.add_lookup(&file);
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
        let by = |watch| inodes.dentry_key(watch, InodeId(2), b"a");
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
