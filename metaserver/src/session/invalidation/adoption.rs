//! Takes a directory and its files out of the caches of all clients but the one that adopts it. Its holder changes them
//! before the leader knows, so other clients must have to ask.

use super::ordering::AckGuard;
use super::{
    InvalidationStreamId, InvalidationTable, InvalidationsAcked, Request, all_names_in, key_of,
};
use quarry_common::ids::InodeId;
use quarry_metaserver_state::engine::txn::Touched;
use std::time::Instant;

fn items(dir: InodeId, files: &[InodeId]) -> impl Iterator<Item = Touched> {
    let inodes = files.iter().copied().chain([dir]).map(Touched::Inode);
    inodes.chain([all_names_in(dir)])
}

impl InvalidationTable {
    /// Records that a stream's client cannot drop all names of a directory.
    pub(crate) fn handle_old_client(&mut self, id: InvalidationStreamId) {
        if let Some(stream) = self.watches.get_mut(&id) {
            stream.is_old = true;
        }
    }

    fn stream_of(&self, request: Request) -> Option<InvalidationStreamId> {
        self.in_flight.get(&request)?.watch
    }

    /// The streams of other clients than that of `request` that have registered an item.
    fn others(
        &self,
        request: Request,
        item: &Touched,
    ) -> impl Iterator<Item = InvalidationStreamId> + use<'_> {
        let own = self.stream_of(request);
        let key = key_of(item);
        let all = (key, InvalidationStreamId(0))..=(key, InvalidationStreamId(u64::MAX));
        let ids = self.interests.range(all).map(|(_, id)| *id);
        ids.filter(move |id| Some(*id) != own && self.watches.contains_key(id))
    }

    fn old_clients(&self, request: Request, dir: InodeId) -> Vec<InvalidationStreamId> {
        let all = self.others(request, &all_names_in(dir));
        all.filter(|id| self.watches[id].is_old).collect()
    }

    /// Whether an eviction would cost a client its whole cache.
    pub(crate) fn is_cached_by_old_client(&self, request: Request, dir: InodeId) -> bool {
        !self.old_clients(request, dir).is_empty()
    }

    /// Whether another client may have cached a directory, a name in it or one of its files.
    pub(crate) fn is_cached_elsewhere(
        &self,
        request: Request,
        dir: InodeId,
        files: &[InodeId],
    ) -> bool {
        items(dir, files).any(|item| self.others(request, &item).next().is_some())
    }

    /// Invalidates the same in the caches of other clients.
    pub(crate) fn evict_elsewhere(
        &mut self,
        request: Request,
        (dir, files): (InodeId, &[InodeId]),
        now: Instant,
    ) -> InvalidationsAcked {
        for id in self.old_clients(request, dir) {
            self.revoke(id);
        }
        let guard = AckGuard::default();
        if let Some(waiting) = &mut self.of_last_leader {
            waiting.push(guard.clone());
        }
        for item in items(dir, files) {
            self.invalidate_except(self.stream_of(request), &item, Some(&guard), now);
        }
        guard.subscribe()
    }
}
