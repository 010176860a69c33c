//! Prefetches small files. Programs that copy or search a tree list a directory and then read its files in that order;
//! without prefetching, each file would wait for one round trip to the leader and one to a dataserver.

use super::reader::Reader;
use crate::context::RequestContext;
use bytes::Bytes;
use quarry_common::ids::{InodeId, Version};
use quarry_common::task;
use quarry_common::wire::meta::{DirEntry, FileKind};
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Mutex as Slot;
use tokio::time::timeout;

/// Maximum size of a prefetched file. Larger files benefit from read-ahead instead.
const SMALL: u64 = 128 << 10;

/// Initial and maximum number of files prefetched ahead of the reader.
const AHEAD_FIRST: usize = 4;
const AHEAD_MAX: usize = 32;

/// Maximum number of prefetched files kept, read or not: at most 8 MiB.
const HELD_MAX: usize = 2 * AHEAD_MAX;

/// Number of files that a reader may skip and still count as reading in order.
const SKIPPED_MAX: usize = 8;

/// Limits on remembered directories and files per directory: about 512 KiB.
const DIRS_MAX: usize = 16;
const FILES_MAX: usize = 4_096;

/// How long a reader waits for a prefetch in progress before it reads the file itself, possibly from another
/// dataserver.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The small files of a directory in the order in which they were listed.
#[derive(Debug, Default)]
struct ListingOrder {
    files: Vec<InodeId>,
    /// Files before this index were read or skipped.
    read: usize,
    /// Files before this index were requested.
    asked: usize,
    /// The prefetch depth. It doubles with each file that is read in order.
    ahead: usize,
}

impl ListingOrder {
    /// Records that a file is being read from its start, and returns the files to prefetch.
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

/// The data version and contents of a prefetched file, or `None` if the prefetch failed. Locked while it is in
/// progress.
type Fetched = Arc<Slot<Option<(Version, Bytes)>>>;

#[derive(Default)]
struct State {
    orders: HashMap<InodeId, ListingOrder>,
    fetched: VecDeque<(InodeId, Fetched)>,
}

/// The listing orders and prefetched files of a connection.
#[derive(Default)]
pub(crate) struct Prefetcher(Mutex<State>);

impl Prefetcher {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no holder of this lock panics")
    }

    /// Records the order of listed entries. `are_first` marks the start of a listing.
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

    /// Returns a range of a file if its current version was prefetched, and starts prefetching the following files.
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
        // Prefetched data is only safe to use while the invalidation stream covers the file.
        let attr = context.shared.shards.cache_of(inode).attr(inode)?;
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
            task::spawn(async move {
                match reader.read_small(SMALL).await {
                    Ok(found) => *slot = found,
                    // The actual read will report the error.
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
    fn reading_in_order_deepens_the_prefetch_and_fetches_each_file_once() {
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
    fn random_reads_prefetch_little() {
        let mut order = order(1_000);
        let places = (0..1_000).map(|step| step * 389 % 1_000);
        let fetched: usize = places
            .map(|file| order.handle_read(InodeId(file)).len())
            .sum();
        assert!(fetched < 200, "{fetched}");
        // Reading a file again prefetches nothing either.
        assert!(order.handle_read(InodeId(0)).is_empty());
    }
}
