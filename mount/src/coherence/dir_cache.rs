//! Listings that the kernel keeps in the pages of a directory (`FOPEN_CACHE_DIR`; fs/fuse/readdir.c of Linux 7.2).
//!
//! It fills them with what it is answered, and uses them once it has been told the end. Positions are counted anew in each listing,
//! and it would go on in one with the position of another. So one open directory at a time has a [`Claim`] to the pages, and all
//! others ask. And it may lose them in the middle and ask for the rest, so what they hold is kept here too.

use crate::state::listing::Entries;
use quarry_common::ids::{InodeId, Version};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Entries of all listings, beside those that are open: 15 MB.
const ENTRIES_MAX: usize = 1 << 16;

/// A state of a directory of whose end the metaserver would tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirVersion {
    /// The number of the watch.
    pub watch: u64,
    /// The last change of the directory.
    pub modified_at: Version,
}

/// What the kernel has of directories.
#[derive(Debug, Default)]
pub struct DirCache(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    claimed: HashMap<InodeId, ListingState>,
    closed: HashMap<InodeId, (DirVersion, Arc<Entries>)>,
    /// The entries in `closed`.
    count: usize,
}

impl State {
    fn take_closed(&mut self, dir: InodeId) -> Option<(DirVersion, Arc<Entries>)> {
        let closed = self.closed.remove(&dir);
        closed.inspect(|(_, entries)| self.count -= entries.all().len())
    }
}

/// The pages of a directory that is open.
#[derive(Debug)]
enum ListingState {
    /// There are none.
    None,
    /// They are being filled, by a listing that began in this state if it is known.
    Filling(Option<DirVersion>),
    /// They hold all of it.
    Whole(DirVersion, Arc<Entries>),
}

/// The right to the pages of a directory, until this is dropped.
#[derive(Debug)]
pub struct Claim {
    cache: Arc<DirCache>,
    dir: InodeId,
}

impl DirCache {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A directory is opened. Unless another has the claim: the claim, and what the pages hold if the kernel is to keep them.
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
        let pages = kept
            .clone()
            .map_or(ListingState::None, |kept| ListingState::Whole(now, kept));
        state.claimed.insert(dir, pages);
        Some((
            Claim {
                cache: self.clone(),
                dir,
            },
            kept,
        ))
    }

    /// An inode has changed: whether its pages are to be dropped, since somebody might rewind and read them.
    pub fn handle_changed(&self, inode: InodeId) -> bool {
        // Its stamp may be the new one already, by an answer that came before the word of its names.
        let mut state = self.state();
        state.take_closed(inode);
        let pages = state.claimed.get_mut(&inode);
        let before = pages.map(|pages| std::mem::replace(pages, ListingState::Filling(None)));
        matches!(before, Some(ListingState::Whole(..)))
    }

    /// The directories to which somebody has the claim.
    pub fn claimed(&self) -> Vec<InodeId> {
        self.state().claimed.keys().copied().collect()
    }
}

impl Claim {
    /// The kernel asks for the beginning: whether it has pages that are to be dropped first.
    pub fn handle_begun(&self, now: Option<DirVersion>) -> bool {
        let before = self
            .cache
            .state()
            .claimed
            .insert(self.dir, ListingState::Filling(now));
        !matches!(before, Some(ListingState::None))
    }

    /// The kernel is about to be told the end: whether its pages are to be dropped first. `whole` is the listing, if it is one page.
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
