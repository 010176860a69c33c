//! Tracks the listings that the kernel caches in a directory's pages (`FOPEN_CACHE_DIR`;
//! fs/fuse/readdir.c in Linux 7.2).
//!
//! The kernel fills the pages from `readdir` replies and uses them once it has seen the end. Each
//! listing numbers its positions afresh, and the kernel would continue one listing at a position
//! from another. So only one open handle at a time holds a [`Claim`] on the pages, and the others
//! send requests. The kernel may also evict pages mid-listing and request the rest, so the mount
//! keeps a copy of their entries.

use crate::state::listing::Entries;
use quarry_common::ids::{InodeId, Version};
use quarry_common::sync::lock;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

/// Limit on the entries of all cached listings of closed directories: 15 MB.
const ENTRIES_MAX: usize = 1 << 16;

/// A version of a directory that is covered by the invalidation stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirVersion {
    /// The id of the invalidation stream.
    pub stream: u64,
    /// The version of the directory's last change.
    pub modified_at: Version,
}

/// Mirrors the directory listings in the kernel's page cache.
#[derive(Debug, Default)]
pub struct DirCache(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    claimed: HashMap<InodeId, ListingState>,
    closed: HashMap<InodeId, (DirVersion, Arc<Entries>)>,
    /// The total number of entries in `closed`.
    count: usize,
}

impl State {
    fn take_closed(&mut self, dir: InodeId) -> Option<(DirVersion, Arc<Entries>)> {
        let closed = self.closed.remove(&dir);
        closed.inspect(|(_, entries)| self.count -= entries.all().len())
    }
}

/// The state of the kernel's pages of an open directory.
#[derive(Debug)]
enum ListingState {
    /// The kernel has no pages.
    None,
    /// A listing is filling the pages. Holds the directory's version when the listing began, if
    /// known.
    Filling(Option<DirVersion>),
    /// The pages hold the complete listing.
    Whole(DirVersion, Arc<Entries>),
}

/// Exclusive use of a directory's pages, released on drop.
#[derive(Debug)]
pub struct Claim {
    cache: Arc<DirCache>,
    dir: InodeId,
}

impl DirCache {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// Claims a directory's pages at `opendir`, unless another handle has them. Also returns the
    /// cached entries if they are current, in which case the kernel keeps its pages.
    pub fn claim(
        self: &Arc<Self>,
        dir: InodeId,
        now: DirVersion,
    ) -> Option<(Claim, Option<Arc<Entries>>)> {
        let mut state = self.state();
        if state.claimed.contains_key(&dir) {
            return None;
        }
        let kept = state.take_closed(dir);
        let kept = kept.and_then(|(stamp, entries)| (stamp == now).then_some(entries));
        let pages = kept.clone().map(|kept| ListingState::Whole(now, kept));
        let cache = self.clone();
        let pages = pages.unwrap_or(ListingState::None);
        state.claimed.insert(dir, pages);
        Some((Claim { cache, dir }, kept))
    }

    /// Continues the claim of an earlier process. The caller must invalidate the pages.
    pub fn inherit(self: &Arc<Self>, dir: InodeId) -> Claim {
        let cache = self.clone();
        let pages = ListingState::Filling(None);
        self.state().claimed.insert(dir, pages);
        Claim { cache, dir }
    }

    /// Records that an inode changed. Returns whether its pages must be invalidated, because an
    /// open handle could rewind and read them.
    pub fn handle_changed(&self, inode: InodeId) -> bool {
        // The version cannot be trusted: a reply may have updated it before the invalidation of the
        // directory's names arrived.
        let mut state = self.state();
        state.take_closed(inode);
        let pages = state.claimed.get_mut(&inode);
        let before = pages.map(|pages| std::mem::replace(pages, ListingState::Filling(None)));
        matches!(before, Some(ListingState::Whole(..)))
    }

    /// The directories whose pages are claimed.
    pub fn claimed(&self) -> Vec<InodeId> {
        self.state().claimed.keys().copied().collect()
    }
}

impl Claim {
    /// Records that the kernel starts a listing. Returns whether it has pages to invalidate first.
    pub fn handle_begun(&self, now: Option<DirVersion>) -> bool {
        let mut state = self.cache.state();
        let before = state.claimed.insert(self.dir, ListingState::Filling(now));
        !matches!(before, Some(ListingState::None))
    }

    /// Records that a listing is about to end. Returns whether the pages must be invalidated first.
    /// `whole` is the listing, if it fits in one page of entries.
    pub fn handle_ended(&self, now: Option<DirVersion>, whole: Option<Arc<Entries>>) -> bool {
        let mut state = self.cache.state();
        let pages = match (state.claimed.get(&self.dir), now, whole) {
            (Some(ListingState::Filling(Some(begun))), Some(now), Some(whole)) if *begun == now => {
                ListingState::Whole(now, whole)
            }
            _ => ListingState::Filling(None),
        };
        let is_old = !matches!(pages, ListingState::Whole(..));
        state.claimed.insert(self.dir, pages);
        is_old
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut state = self.cache.state();
        if let Some(ListingState::Whole(stamp, entries)) = state.claimed.remove(&self.dir) {
            if state.count >= ENTRIES_MAX {
                (state.closed, state.count) = Default::default();
            }
            state.count += entries.all().len();
            state.closed.insert(self.dir, (stamp, entries));
        }
    }
}
