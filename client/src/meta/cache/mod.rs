//! Hearing of what others change (DESIGN §5.2): a watch at the metaserver that leads, kept through failovers, and what is known
//! while there is one.

mod entries;

pub use entries::{CacheGeneration, MetadataCache, Names, OwnChange};

use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{
    Attr, Changes, MetaAnswer, MetaBody, MetaReply, Watched, left_by_op, shown_by_op, shown_by_read,
};
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Instant;
use tokio::sync::Notify;

/// What a [`InvalidationHandler`] does.
pub type BoxFuture<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// Who lets others believe what this client was told, as a mount does the kernel, and takes it back.
pub trait InvalidationHandler: Send + Sync + 'static {
    /// Others have changed this. They are answered when this has ended.
    fn changed(&self, changes: Changes) -> BoxFuture<'_>;

    /// This client has changed these inodes, by whatever request; to be done before that is answered, and short.
    fn changed_here(&self, inodes: &[OwnChange]);

    /// Nobody will say any more when these names change.
    fn forgotten(&self, names: Names);

    /// Anything may have changed: there is no watch any more. These are the names that were known.
    fn all_changed(&self, names: Names) -> BoxFuture<'_>;
}

/// The watch of a client.
#[derive(Default)]
pub struct SharedCache {
    entries: RwLock<MetadataCache>,
    pub(super) handler: OnceLock<Arc<dyn InvalidationHandler>>,
    /// Whether there is one: most clients have none.
    pub(super) is_enabled: AtomicBool,
    /// Wakes the keeper when an answer shows that the leader does not know the watch, or did not come.
    pub(super) unknown: Notify,
}

/// A change that this client has asked for. What it changed here its answer says alone: if that is not taken up before this is
/// dropped, nothing that is known counts any more.
pub(crate) struct PendingRequest<'a> {
    cache: &'a SharedCache,
    /// It may have been carried out.
    pub is_sent: bool,
    /// The directories that it takes names from.
    left: Vec<InodeId>,
}

impl PendingRequest<'_> {
    /// It is about to be sent, perhaps again.
    pub fn handle_sent(&mut self, body: &MetaBody) {
        let MetaBody::Mutate { op, .. } = body else {
            return;
        };
        self.is_sent = true;
        if self.left.is_empty() && self.cache.is_enabled.load(Ordering::Relaxed) {
            self.left = left_by_op(op);
            if !self.left.is_empty() {
                self.cache.entries_mut().begin_removal(&self.left);
            }
        }
    }
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        if !self.left.is_empty() {
            self.cache.entries_mut().end_removal(&self.left);
        }
        if self.is_sent && self.cache.generation().is_some() {
            self.cache.mark_in_doubt();
        }
    }
}

impl SharedCache {
    /// What is known, as long as this is held: what others change meanwhile is taken note of afterwards. Not to be held for
    /// long, or across an await.
    pub fn entries(&self) -> RwLockReadGuard<'_, MetadataCache> {
        self.entries.read().expect("nobody panics with this lock")
    }

    pub(super) fn entries_mut(&self) -> RwLockWriteGuard<'_, MetadataCache> {
        self.entries.write().expect("nobody panics with this lock")
    }

    /// To be asked before something is asked for: whether the answer can be kept.
    pub fn generation(&self) -> Option<CacheGeneration> {
        match self.is_enabled.load(Ordering::Relaxed) {
            true => self.entries().generation(Instant::now()),
            false => None,
        }
    }

    /// Something is about to be asked for, perhaps several times.
    pub(crate) fn begin_request(&self) -> PendingRequest<'_> {
        PendingRequest {
            cache: self,
            is_sent: false,
            left: Vec::new(),
        }
    }

    /// It is not known what this client has changed: nothing counts until there is another watch.
    fn mark_in_doubt(&self) {
        self.entries_mut().handle_in_doubt();
        self.unknown.notify_one();
    }

    /// The attributes of an inode, if they are known.
    pub fn attr(&self, inode: InodeId) -> Option<Attr> {
        self.generation()?;
        self.entries().attr(inode, Instant::now()).cloned()
    }

    /// Whether an inode is as it was at a point; `None` if nobody would have told.
    pub fn is_unchanged(&self, since: Option<CacheGeneration>, inode: InodeId) -> Option<bool> {
        self.entries().is_unchanged(since?, inode, Instant::now())
    }

    /// Keeps what an answer shows, if it was asked for while there was a watch; what it changed is to be known in any case: the
    /// metaserver may have known of the watch before we did.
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
        let shown = match (body, &answer.result) {
            (MetaBody::Read(read), Ok(MetaReply::Read(reply))) => shown_by_read(read, Ok(reply)),
            (MetaBody::Read(read), Err(error)) => shown_by_read(read, Err(error)),
            (MetaBody::Mutate { op, .. }, Ok(MetaReply::Done(reply))) => shown_by_op(op, reply),
            _ => Vec::new(),
        };
        if shown.is_empty() && *watched == Watched::default() {
            return;
        }
        let (own, gone) = self.entries_mut().handle_reply(sent_at, &shown, watched);
        let Some(handler) = self.handler.get() else {
            return;
        };
        if !own.is_empty() {
            handler.changed_here(&own);
        }
        if !gone.is_empty() {
            handler.forgotten(gone);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn nothing_counts_after_a_change_whose_answer_did_not_come() {
        let cache = SharedCache::default();
        cache.is_enabled.store(true, Ordering::Relaxed);
        let until = Instant::now() + Duration::from_secs(60);
        cache.entries_mut().handle_opened(until);
        let mut sent_at = cache.begin_request();
        sent_at.is_sent = true;
        // Its answer came.
        sent_at.is_sent = false;
        drop(sent_at);
        assert!(cache.generation().is_some());
        cache.begin_request().is_sent = true;
        assert_eq!(cache.generation(), None);
    }
}
