//! Who copies or searches a tree lists a directory and reads its files in that order, one after the other. Of small files the next ones
//! are fetched meanwhile: else each would wait for an answer of the metaserver and one of a dataserver.

use super::reader::Reader;
use crate::context::RequestContext;
use bytes::Bytes;
use quarry_common::ids::{InodeId, Version};
use quarry_common::wire::meta::{DirEntry, FileKind};
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Mutex as Slot;
use tokio::time::timeout;

/// Files up to this length are fetched. Longer ones keep their readers busy by themselves.
const SMALL: u64 = 128 << 10;

/// So many are fetched after the first file that is read of a directory, and before they are read at most.
const AHEAD_FIRST: usize = 4;
const AHEAD_MAX: usize = 32;

/// So many are held, whether they are read or not: 8 MiB at most.
const HELD_MAX: usize = 2 * AHEAD_MAX;

/// So many may be left out by who reads in order.
const SKIPPED_MAX: usize = 8;

/// Directories whose order is remembered, and files of each: half a megabyte.
const DIRS_MAX: usize = 16;
const FILES_MAX: usize = 4_096;

/// Who reads a file that is being fetched waits for that no longer, and reads it from another dataserver perhaps.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The small files of a directory in the order in which they were listed.
#[derive(Debug, Default)]
struct ListingOrder {
    files: Vec<InodeId>,
    /// Those before this one were read or left out.
    read: usize,
    /// Those before this one were asked for.
    asked: usize,
    /// So many are to be asked for before they are read: each file that is read right after the one before it doubles that.
    ahead: usize,
}

impl ListingOrder {
    /// A file is read from its beginning; returns those that are to be fetched now.
    fn handle_read(&mut self, file: InodeId) -> &[InodeId] {
        let rest = self.files.get(self.read..).unwrap_or_default();
        let Some(skipped) = rest.iter().take(SKIPPED_MAX).position(|one| *one == file) else {
            return &[];
        };
        self.read += skipped + 1;
        let more = if skipped == 0 { 2 } else { 1 };
        self.ahead = (more * self.ahead).clamp(AHEAD_FIRST, AHEAD_MAX);
        let from = self.asked.max(self.read);
        let to = (self.read + self.ahead).min(self.files.len()).max(from);
        self.asked = to;
        &self.files[from..to]
    }
}

/// A file that is being fetched, or was, with the version of its contents; `None` if it could not be.
type Fetched = Arc<Slot<Option<(Version, Bytes)>>>;

#[derive(Default)]
struct State {
    orders: HashMap<InodeId, ListingOrder>,
    fetched: VecDeque<(InodeId, Fetched)>,
}

/// What a client fetches before it is read.
#[derive(Default)]
pub(crate) struct Prefetcher(Mutex<State>);

impl Prefetcher {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("nobody panics with this lock")
    }

    /// Somebody lists a directory, perhaps to read what is in it: these come next, or first.
    pub fn handle_listed(&self, dir: InodeId, entries: &[DirEntry], are_first: bool) {
        let is_small = |entry: &&DirEntry| {
            let size = entry.attr.as_ref().map_or(0, |attr| attr.size);
            entry.kind == FileKind::File && (1..=SMALL).contains(&size)
        };
        let files = entries.iter().filter(is_small).map(|entry| entry.inode);
        let mut state = self.lock();
        if state.orders.len() >= DIRS_MAX && !state.orders.contains_key(&dir) {
            state.orders.clear();
        }
        let order = state.orders.entry(dir).or_default();
        if are_first || order.files.len() + entries.len() > FILES_MAX {
            *order = ListingOrder::default();
        }
        order.files.extend(files);
    }

    /// What was fetched of a range of a file, if that is what there is now. Fetches the files that are read next.
    pub(super) async fn read(
        self: &Arc<Self>,
        context: &RequestContext,
        inode: InodeId,
        offset: u64,
        len: usize,
    ) -> Option<(Version, Bytes)> {
        if context.snapshot_view.is_some() || context.act_as.is_some() {
            return None;
        }
        // Only where it would be told that others have changed it.
        let attr = context.shared.meta.cache.attr(inode)?;
        if attr.size > SMALL {
            return None;
        }
        let found = {
            let mut state = self.lock();
            if offset == 0 {
                self.fetch_next(context, &mut state, attr.parent, inode);
            }
            let mut fetched = state.fetched.iter();
            fetched.find(|(file, _)| *file == inode)?.1.clone()
        };
        let found = timeout(WAIT_MAX, found.lock()).await.ok()?.clone();
        let (version, bytes) = found?;
        if version != attr.data_version || bytes.len() as u64 != attr.size {
            return None;
        }
        let from = bytes.len().min(usize::try_from(offset).ok()?);
        let to = bytes.len().min(from.saturating_add(len));
        Some((version, bytes.slice(from..to)))
    }

    fn fetch_next(
        self: &Arc<Self>,
        context: &RequestContext,
        state: &mut State,
        dir: InodeId,
        inode: InodeId,
    ) {
        let Some(order) = state.orders.get_mut(&dir) else {
            return;
        };
        for next in order.handle_read(inode) {
            let fetched = Fetched::default();
            let Ok(mut slot) = fetched.clone().try_lock_owned() else {
                continue;
            };
            state.fetched.retain(|(file, _)| file != next);
            state.fetched.push_back((*next, fetched));
            if state.fetched.len() > HELD_MAX {
                state.fetched.pop_front();
            }
            let reader = Arc::new(Reader::unpinned(context.clone(), Arc::clone(self), *next));
            tokio::spawn(async move {
                match reader.read_small(SMALL).await {
                    Ok(found) => *slot = found,
                    // Who reads it is told.
                    Err(error) => tracing::debug!("{error}"),
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(count: u64) -> ListingOrder {
        ListingOrder {
            files: (0..count).map(InodeId).collect(),
            ..ListingOrder::default()
        }
    }

    #[test]
    fn who_reads_in_order_has_ever_more_fetched_and_each_file_once() {
        let mut order = order(1_000);
        let mut fetched = Vec::new();
        for file in 0..1_000 {
            assert!(file == 0 || fetched.contains(&InodeId(file)), "{file}");
            fetched.extend_from_slice(order.handle_read(InodeId(file)));
            assert!(fetched.len() <= file as usize + AHEAD_MAX);
        }
        assert_eq!(fetched, (1..1_000).map(InodeId).collect::<Vec<_>>());
    }

    #[test]
    fn who_reads_here_and_there_has_little_fetched() {
        let mut order = order(1_000);
        let places = (0..1_000).map(|step| step * 389 % 1_000);
        let fetched: usize = places
            .map(|file| order.handle_read(InodeId(file)).len())
            .sum();
        assert!(fetched < 200, "{fetched}");
        // Also who reads the same again.
        assert!(order.handle_read(InodeId(0)).is_empty());
    }
}
