//! The metadata cache of one shard, as shared by a connection: it is filled from replies, and reports invalidations to an
//! [`InvalidationHandler`]. The `invalidation` module maintains the stream that keeps it valid.

mod entries;
mod evicted;
mod last_change;
mod refuted;
mod renaming;

pub(super) use entries::Capacity;
pub use entries::{CacheGeneration, MetadataCache, Names, OwnChange};
pub(super) use evicted::Item;

use self::evicted::Evicted;
use self::last_change::LastChange;
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::sync::lock;
use quarry_common::wire::meta::{
    Attr, Changes, MetaAnswer, MetaBody, MetaReply, Op, Shown, Watched, left_by_op, shown_by_op,
    shown_by_read,
};
use std::collections::{BTreeSet, HashMap};
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Instant;
use tokio::sync::{Notify, watch};

/// The boxed future that [`InvalidationHandler`] methods return.
pub type BoxFuture<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// Receives invalidations on behalf of a cache above the client, such as the kernel's caches under a mount.
///
/// Register it with [`Client::subscribe_invalidations`](crate::Client::subscribe_invalidations).
pub trait InvalidationHandler: Send + Sync + 'static {
    /// Called when another client has made `changes`. The invalidation is acknowledged, and the other client's request
    /// answered, when the future completes.
    fn changed(&self, changes: Changes) -> BoxFuture<'_>;

    /// Called when a request by this client has changed `inodes`, before that request returns. It must not block.
    fn changed_here(&self, inodes: &[OwnChange]);

    /// Called when `names` are evicted from the metadata cache. Invalidations may no longer arrive for them.
    fn forgotten(&self, names: Names);

    /// Called when the invalidation stream of a shard has ended, so anything in that shard may have changed. `names` are
    /// its names that were cached.
    fn all_changed(&self, names: Names) -> BoxFuture<'_>;

    /// Whether the handler needs the invalidations of an inode that the metadata cache has evicted.
    #[doc(hidden)]
    fn uses(&self, _inode: InodeId) -> bool {
        true
    }

    /// Completes once the handler's cache is certain not to use these forgotten names. No other client waits for it.
    #[doc(hidden)]
    fn release(&self, _names: Vec<(InodeId, Vec<u8>)>) -> BoxFuture<'_> {
        Box::pin(async {})
    }
}

/// The steps of suspending and resuming the invalidation stream, in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    /// The stream is open, or is being reopened after a failure.
    #[default]
    Running,
    /// The caller has asked to close the stream.
    Suspending,
    /// The stream is closed and the cache is empty.
    Suspended,
    /// The caller is waiting for a new stream.
    Resuming,
}

/// The metadata cache of a connection for one shard, and its handler.
#[derive(Default)]
pub struct SharedCache {
    entries: RwLock<MetadataCache>,
    pub(super) handler: OnceLock<Arc<dyn InvalidationHandler>>,
    /// Whether the client has subscribed to invalidations. Most clients do not.
    pub(super) is_enabled: AtomicBool,
    /// Makes the stream reopen, after a reply was lost or showed that the leader does not know the stream.
    pub(super) unknown: Notify,
    /// Whether the stream is suspended.
    pub(super) phase: watch::Sender<Phase>,
    pub(crate) evicted: Evicted,
    /// Set by each cacheable reply, and cleared by the stream, which pings less often without them.
    pub(super) is_active: AtomicBool,
    last_change: Mutex<Option<LastChange>>,
    /// The number of unanswered mutations that may change a name, by directory. `None` stands for any.
    name_changes: Mutex<HashMap<Option<InodeId>, usize>>,
}

/// Tracks a request in flight. Only a mutation's reply tells what it changed, so dropping this without a reply disables
/// the cache until a new stream opens.
pub(crate) struct PendingRequest<'a> {
    cache: &'a SharedCache,
    /// The mutation may have been applied.
    pub is_sent: bool,
    /// The directories that it removes entries from.
    left: Vec<InodeId>,
    renamed: Vec<renaming::Place>,
    /// The request's keys in [`SharedCache::name_changes`].
    changed_dirs: BTreeSet<Option<InodeId>>,
}

/// The directories in which an operation may change names. `None` stands for any.
fn changed_dirs(op: &Op) -> BTreeSet<Option<InodeId>> {
    match op {
        Op::SetAttr { .. }
        | Op::CommitExtents { .. }
        | Op::Append { .. }
        | Op::GrantRange { .. }
        | Op::Lock { .. }
        | Op::Unlock { .. } => BTreeSet::new(),
        Op::Create { parent, .. }
        | Op::Mkdir { parent, .. }
        | Op::Unlink { parent, .. }
        | Op::Rmdir { parent, .. } => [Some(*parent)].into(),
        Op::Rename { from, to, .. } => [Some(*from), Some(*to)].into(),
        Op::List { ops, .. } => ops.iter().flat_map(changed_dirs).collect(),
        _ => [None].into(),
    }
}

impl PendingRequest<'_> {
    /// Records that the request is about to be sent or resent.
    pub fn handle_sent(&mut self, body: &MetaBody) {
        let MetaBody::Mutate { op, .. } = body else {
            return;
        };
        self.is_sent = true;
        if self.changed_dirs.is_empty() {
            self.changed_dirs = changed_dirs(op);
            for dir in &self.changed_dirs {
                *lock(&self.cache.name_changes).entry(*dir).or_default() += 1;
            }
        }
        if !self.hides_names() && self.cache.is_enabled.load(Ordering::Relaxed) {
            (self.left, self.renamed) = (left_by_op(op), renaming::places(op));
            if self.hides_names() {
                let mut entries = self.cache.entries_mut();
                entries.begin_removal(&self.left);
                entries.renaming.begin(&self.renamed);
            }
        }
    }

    fn hides_names(&self) -> bool {
        !(self.left.is_empty() && self.renamed.is_empty())
    }
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        if self.is_sent && self.cache.generation().is_some() {
            self.cache.mark_in_doubt();
        }
        if self.hides_names() {
            let mut entries = self.cache.entries_mut();
            entries.end_removal(&self.left);
            entries.renaming.end(&self.renamed);
        }
        for dir in &self.changed_dirs {
            let mut counts = lock(&self.cache.name_changes);
            if let Some(count @ 2..) = counts.remove(dir) {
                counts.insert(*dir, count - 1);
            }
        }
    }
}

impl SharedCache {
    /// Creates the cache of a shard whose stream opens on demand.
    pub(super) fn suspended(shard: ShardId) -> SharedCache {
        SharedCache {
            entries: RwLock::new(MetadataCache::of_shard(shard)),
            phase: watch::Sender::new(Phase::Suspended),
            ..SharedCache::default()
        }
    }

    /// Locks the cache for reading. The guard delays invalidations, so hold it briefly and never across an `await`.
    pub fn entries(&self) -> RwLockReadGuard<'_, MetadataCache> {
        self.entries.read().expect("no holder of this lock panics")
    }

    pub(super) fn entries_mut(&self) -> RwLockWriteGuard<'_, MetadataCache> {
        self.entries.write().expect("no holder of this lock panics")
    }

    /// Returns the generation to record before sending a request, or `None` if its reply cannot be cached.
    pub fn generation(&self) -> Option<CacheGeneration> {
        if self.is_enabled.load(Ordering::Relaxed) {
            self.entries().generation(Instant::now())
        } else {
            None
        }
    }

    /// Starts tracking a request across all of its attempts.
    pub(crate) fn begin_request(&self) -> PendingRequest<'_> {
        PendingRequest {
            cache: self,
            is_sent: false,
            left: Vec::new(),
            renamed: Vec::new(),
            changed_dirs: BTreeSet::new(),
        }
    }

    /// Disables the cache and reopens the stream, because a mutation had unknown effects.
    fn mark_in_doubt(&self) {
        self.entries_mut().handle_in_doubt();
        self.unknown.notify_one();
    }

    /// Returns the cached attributes of an inode.
    pub fn attr(&self, inode: InodeId) -> Option<Attr> {
        self.generation()?;
        self.entries().attr(inode, Instant::now()).cloned()
    }

    /// Returns the cached attributes of an inode if this client's latest mutation has just set their ctime.
    pub(crate) fn just_changed(&self, inode: InodeId) -> Option<Attr> {
        let last = (*lock(&self.last_change))?;
        let attr = self.attr(inode)?;
        last.is_current(&attr, Instant::now()).then_some(attr)
    }

    /// Returns whether an inode is unchanged since a generation, or `None` if the stream did not cover the whole
    /// interval.
    pub fn is_unchanged(&self, since: Option<CacheGeneration>, inode: InodeId) -> Option<bool> {
        self.entries().is_unchanged(since?, inode, Instant::now())
    }

    /// Caches a reply if its request was sent while the cache was valid. The reply's own changes are invalidated in any
    /// case, because the leader may have registered the stream before the client learned of it.
    pub(crate) fn handle_reply(
        &self,
        sent_at: Option<CacheGeneration>,
        body: &MetaBody,
        answer: &MetaAnswer,
    ) {
        if !self.is_enabled.load(Ordering::Relaxed) {
            return;
        }
        let Some(watched) = &answer.watched else {
            if sent_at.is_some_and(|sent_at| self.entries().is_current_stream(sent_at)) {
                self.mark_in_doubt();
            }
            return;
        };
        match (body, &answer.result) {
            (MetaBody::Mutate { op, .. }, Ok(MetaReply::Done(reply))) => {
                *lock(&self.last_change) = LastChange::new(op, reply, Instant::now());
            }
            (MetaBody::Mutate { op, .. }, Err(error)) => {
                self.evict(&refuted::refuted_by(op, error))
            }
            _ => {}
        }
        let shown = match (body, &answer.result) {
            (MetaBody::Read(read), Ok(MetaReply::Read(reply))) => shown_by_read(read, Ok(reply)),
            (MetaBody::Read(read), Err(error)) => shown_by_read(read, Err(error)),
            (MetaBody::Mutate { op, .. }, Ok(MetaReply::Done(reply))) => shown_by_op(op, reply),
            _ => Vec::new(),
        };
        if shown.is_empty() && *watched == Watched::default() {
            return;
        }
        self.is_active.store(true, Ordering::Relaxed);
        let mut entries = self.entries_mut();
        // Only its reply announces a change of this client. Until then, the source of a rename may be cached as it was.
        let mut sources = Changes::default();
        for thing in &shown {
            if let Shown::Moved { from, .. } = thing
                && let counts = lock(&self.name_changes)
                && [Some(from.0), None]
                    .iter()
                    .filter_map(|dir| counts.get(dir))
                    .sum::<usize>()
                    > 1
            {
                sources.names.push((from.0, from.1.to_vec()));
            }
        }
        entries.handle_changed(&sources);
        let (own, gone) = entries.handle_reply(sent_at, &shown, watched);
        let inodes = std::mem::take(&mut entries.evicted);
        drop(entries);
        self.evicted.add_inodes(inodes);
        if let Some(handler) = self.handler.get().filter(|_| !own.is_empty()) {
            handler.changed_here(&own);
        }
        self.handle_evicted(gone);
    }

    /// Evicts items ahead of their invalidations.
    fn evict(&self, items: &Changes) {
        let mut entries = self.entries_mut();
        let held = (items.names.iter()).filter(|(dir, name)| entries.holds(*dir, Some(name)));
        let gone = Names::from_iter(held.map(|(dir, name)| (*dir, vec![name[..].into()])));
        entries.handle_changed(items);
        drop(entries);
        self.handle_evicted(gone);
    }

    /// Tells the handler of evicted names, and queues the return of their registrations.
    fn handle_evicted(&self, names: Names) {
        if let Some(handler) = self.handler.get().filter(|_| !names.is_empty()) {
            handler.forgotten(names.clone());
            self.evicted.add_names(names);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::error::{Code, Error};
    use quarry_common::ids::{Epoch, RequestNumber, SessionId, Version};
    use std::time::Duration;

    #[test]
    fn a_mutation_without_a_reply_disables_the_cache() {
        let cache = SharedCache::default();
        cache.is_enabled.store(true, Ordering::Relaxed);
        let until = Instant::now() + Duration::from_secs(60);
        cache.entries_mut().handle_opened(until);
        let mut sent_at = cache.begin_request();
        sent_at.is_sent = true;
        // The reply has arrived.
        sent_at.is_sent = false;
        drop(sent_at);
        assert!(cache.generation().is_some());
        cache.begin_request().is_sent = true;
        assert_eq!(cache.generation(), None);
    }

    #[test]
    fn a_failed_mutation_evicts_what_it_contradicts() {
        let (parent, name) = (InodeId(1), b"name".to_vec());
        let dir = Attr {
            inode: parent,
            ..Attr::default()
        };
        let op = Op::Rmdir {
            parent,
            name: name.clone(),
        };
        let body = MetaBody::Mutate {
            session: SessionId(1),
            number: RequestNumber(1),
            answered_below: RequestNumber(1),
            op,
        };
        for (code, is_kept) in [
            (Code::NotFound, false),
            (Code::Exists, false),
            (Code::AccessDenied, true),
        ] {
            let (cache, now) = (SharedCache::default(), Instant::now());
            cache.is_enabled.store(true, Ordering::Relaxed);
            cache
                .entries_mut()
                .handle_opened(now + Duration::from_secs(600));
            let sent_at = cache.generation();
            let shown = [
                Shown::Inode(parent, Some(&dir)),
                Shown::Name(parent, &name, Some(InodeId(2))),
            ];
            cache
                .entries_mut()
                .handle_reply(sent_at, &shown, &Watched::default());
            let answer = MetaAnswer {
                version: Version(1),
                epoch: Epoch::ZERO,
                result: Err(Error::new(code, "refused")),
                watched: Some(Watched::default()),
            };
            cache.handle_reply(sent_at, &body, &answer);
            assert_eq!(
                cache.entries().name(parent, &name, now).is_some(),
                is_kept,
                "{code:?}"
            );
            assert_eq!(cache.attr(parent).is_some(), is_kept, "{code:?}");
        }
    }
}
