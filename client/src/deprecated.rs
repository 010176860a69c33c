//! Deprecated names of public items. Each one forwards to the item's current name.

use crate::client::Client;
use crate::client::files::publish::is_upload_retryable;
use crate::client::snapshots::SnapshotSelector;
use crate::data::budget::MemoryPermit;
use crate::file::{SequentialReader, SharedFile};
use crate::meta::atime::ReadTimes;
use crate::meta::cache::{
    BoxFuture, CacheGeneration, InvalidationHandler, MetadataCache, Names, OwnChange,
};
use crate::meta::quorum_probe::ProbeResult;
use crate::tree::{Transfer, TransferEvent};
use bytes::Bytes;
use quarry_common::error::{Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, Lock, SetAttr, Shown, Watched};
use std::sync::{Arc, RwLockReadGuard};
use std::time::Instant;

// A type alias cannot name a trait or the constructor of a tuple struct.
#[doc(hidden)]
pub use crate::meta::cache::InvalidationHandler as Watcher;
#[doc(hidden)]
pub use crate::meta::quorum_probe::QuorumProbe as RollCall;

// Variants cannot be imported through a type alias.
/// Deprecated name of [`Role`](crate::Role).
pub use crate::meta::quorum_probe::Role as Says;
/// Deprecated name of [`TransferEvent`].
pub use crate::tree::TransferEvent as Told;

/// Deprecated name of [`MetadataCache`].
#[deprecated(note = "renamed to `MetadataCache`")]
pub type Known = MetadataCache;

/// Deprecated name of [`CacheGeneration`].
#[deprecated(note = "renamed to `CacheGeneration`")]
pub type Point = CacheGeneration;

/// Deprecated name of [`BoxFuture`].
#[deprecated(note = "renamed to `BoxFuture`")]
pub type Doing<'a> = BoxFuture<'a>;

/// Deprecated name of [`ProbeResult`].
#[deprecated(note = "renamed to `ProbeResult`")]
pub type Asked = ProbeResult;

/// Deprecated name of [`MemoryPermit`].
#[deprecated(note = "renamed to `MemoryPermit`")]
pub type Reading = MemoryPermit;

/// Deprecated name of [`SequentialReader`].
#[deprecated(note = "renamed to `SequentialReader`")]
pub type Sequence = SequentialReader;

/// Deprecated name of [`SnapshotSelector`].
#[deprecated(note = "renamed to `SnapshotSelector`")]
pub type SnapshotWanted = SnapshotSelector;

/// Deprecated name of [`is_upload_retryable`].
#[deprecated(note = "renamed to `is_upload_retryable`")]
pub fn worth_repeating(error: &Error) -> bool {
    is_upload_retryable(error)
}

impl Client {
    /// Deprecated name of [`Client::subscribe_invalidations`].
    #[deprecated(note = "renamed to `subscribe_invalidations`")]
    pub fn watch(&self, handler: Arc<dyn InvalidationHandler>) {
        self.subscribe_invalidations(handler);
    }

    /// Deprecated name of [`Client::metadata_cache`].
    #[deprecated(note = "renamed to `metadata_cache`")]
    pub fn known(&self) -> RwLockReadGuard<'_, MetadataCache> {
        self.metadata_cache()
    }

    /// Deprecated name of [`Client::reserve_read_memory`].
    #[deprecated(note = "renamed to `reserve_read_memory`")]
    pub async fn room_to_read(&self, len: u64) -> MemoryPermit {
        self.reserve_read_memory(len).await
    }

    /// Deprecated name of [`Client::begin_read`].
    #[deprecated(note = "renamed to `begin_read`")]
    pub fn reading(&self, attr: &Attr) -> ReadTimes {
        self.begin_read(attr)
    }

    /// Deprecated name of [`Client::with_open_file`].
    #[deprecated(note = "renamed to `with_open_file`")]
    pub async fn having_open(&self, inode: InodeId, want: u8) -> Result<(Client, Attr)> {
        self.with_open_file(inode, want).await
    }

    /// Deprecated name of [`Client::remove_inherited_acls`].
    #[deprecated(note = "renamed to `remove_inherited_acls`")]
    pub async fn disinherit(&self, made: &Attr) -> Result<()> {
        self.remove_inherited_acls(made).await
    }

    /// Deprecated name of [`Client::live`].
    #[deprecated(note = "renamed to `live`")]
    pub fn present(&self) -> Client {
        self.live()
    }

    /// Deprecated name of [`Client::for_path`].
    #[deprecated(note = "renamed to `for_path`")]
    pub async fn seeing(&self, path: &[u8]) -> Result<Client> {
        self.for_path(path).await
    }
}

impl SharedFile {
    /// Deprecated name of [`SharedFile::set_attr_deferred`].
    #[deprecated(note = "renamed to `set_attr_deferred`")]
    pub async fn set_attr_later(self: &Arc<Self>, set: &SetAttr) -> Result<Option<Attr>> {
        self.set_attr_deferred(set).await
    }

    /// Deprecated name of [`SharedFile::append_deferred`].
    #[deprecated(note = "renamed to `append_deferred`")]
    pub async fn append_soon(self: &Arc<Self>, bytes: Bytes) -> Result<()> {
        self.append_deferred(bytes).await
    }

    /// Deprecated name of [`SharedFile::flush_deferred`].
    #[deprecated(note = "renamed to `flush_deferred`")]
    pub async fn settle(self: &Arc<Self>) -> Result<()> {
        self.flush_deferred().await
    }

    /// Deprecated name of [`SharedFile::conflicting_lock`].
    #[deprecated(note = "renamed to `conflicting_lock`")]
    pub async fn blocker(&self, lock: Lock) -> Result<Option<(Lock, bool)>> {
        self.conflicting_lock(lock).await
    }
}

impl Transfer {
    /// Deprecated name of [`Transfer::with_listener`].
    #[deprecated(note = "renamed to `with_listener`")]
    pub fn telling(self, listener: impl Fn(TransferEvent<'_>) + Send + Sync + 'static) -> Transfer {
        self.with_listener(listener)
    }
}

impl MetadataCache {
    /// Deprecated name of [`MetadataCache::generation`].
    #[deprecated(note = "renamed to `generation`")]
    pub fn point(&self, now: Instant) -> Option<CacheGeneration> {
        self.generation(now)
    }

    /// Deprecated name of [`MetadataCache::stream_id`].
    #[deprecated(note = "renamed to `stream_id`")]
    pub fn watch(&self, now: Instant) -> Option<u64> {
        self.stream_id(now)
    }

    /// Deprecated name of [`MetadataCache::is_current_stream`].
    #[deprecated(note = "renamed to `is_current_stream`")]
    pub fn is_of_this_watch(&self, generation: CacheGeneration) -> bool {
        self.is_current_stream(generation)
    }

    /// Deprecated name of [`MetadataCache::is_complete`].
    #[deprecated(note = "renamed to `is_complete`")]
    pub fn is_whole(&self, dir: InodeId, now: Instant) -> bool {
        self.is_complete(dir, now)
    }

    /// Deprecated name of [`MetadataCache::handle_in_doubt`].
    #[deprecated(note = "renamed to `handle_in_doubt`")]
    pub fn handle_doubted(&mut self) {
        self.handle_in_doubt();
    }

    /// Deprecated name of [`MetadataCache::begin_removal`].
    #[deprecated(note = "renamed to `begin_removal`")]
    pub fn handle_leaving(&mut self, dirs: &[InodeId]) {
        self.begin_removal(dirs);
    }

    /// Deprecated name of [`MetadataCache::end_removal`].
    #[deprecated(note = "renamed to `end_removal`")]
    pub fn handle_left(&mut self, dirs: &[InodeId]) {
        self.end_removal(dirs);
    }

    /// Deprecated name of [`MetadataCache::handle_reply`].
    #[deprecated(note = "renamed to `handle_reply`")]
    pub fn handle_answer(
        &mut self,
        sent_at: Option<CacheGeneration>,
        shown: &[Shown<'_>],
        watched: &Watched,
    ) -> (Vec<OwnChange>, Names) {
        self.handle_reply(sent_at, shown, watched)
    }
}

#[cfg(test)]
mod tests {
    use crate::{Role, TransferEvent};
    use std::path::Path;

    #[test]
    fn variants_can_be_imported_through_the_old_names() {
        use crate::{Says::*, Told::*};
        assert!(matches!(Leads, Role::Leads));
        let event = Skipped(Path::new("a"), "a socket");
        assert!(matches!(event, TransferEvent::Skipped(..)));
    }
}
