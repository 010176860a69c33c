//! Hearing of what others change (DESIGN §5.2): a watch at the metaserver that leads, kept through failovers, and what is known
//! while there is one.

mod entries;

pub use entries::{CacheGeneration, MetadataCache, Names, OwnChange};

use crate::meta::MetaLink;
use crate::transport::{InvalidationStream, Peer};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::limits::{WATCH_LEASE, WATCH_PING_EVERY};
use quarry_common::wire::meta::{
    Attr, Changes, MetaAnswer, MetaBody, MetaReply, Push, PushReply, Watched, left_by_op,
    shown_by_op, shown_by_read,
};
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;

/// A leader that does not take a watch within this is asked again, or another one.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause before a watch is opened again.
const REOPEN_AFTER: Duration = Duration::from_millis(50);

/// Changes that are being handed on at a time.
const IN_FLIGHT_MAX: usize = 1_024;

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
    handler: OnceLock<Arc<dyn InvalidationHandler>>,
    /// Whether there is one: most clients have none.
    is_enabled: AtomicBool,
    /// Wakes the keeper when an answer shows that the leader does not know the watch, or did not come.
    unknown: Notify,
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

    fn entries_mut(&self) -> RwLockWriteGuard<'_, MetadataCache> {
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

/// Keeps a watch for as long as it runs. Cancel-safe.
pub(crate) async fn maintain(meta: Arc<MetaLink>, handler: Arc<dyn InvalidationHandler>) {
    let cache = &meta.cache;
    if cache.handler.set(handler.clone()).is_err() {
        tracing::warn!("a client is watched by one alone: the second one hears nothing");
        return;
    }
    cache.is_enabled.store(true, Ordering::Relaxed);
    loop {
        let peer = meta.leader();
        let ended = tokio::select! {
            ended = follow(&meta, &handler, &peer) => ended,
            () = meta.turned_from(&peer) => Ok(()),
            () = cache.unknown.notified() => Ok(()),
        };
        if let Err(error) = ended {
            tracing::debug!(server = %peer.server, %error, "nobody tells of changes");
        }
        let names = {
            let mut entries = cache.entries_mut();
            entries.until().map(|_| entries.handle_lost())
        };
        if let Some(names) = names {
            handler.all_changed(names).await;
        }
        tokio::time::sleep(REOPEN_AFTER).await;
        // Whoever leads now is found by whoever asks something: nobody else may do so for long.
        if let Err(error) = meta.find_leader().await {
            tracing::debug!(%error, "nobody leads");
        }
    }
}

fn lost(why: &str) -> Error {
    Error::new(Code::Disconnected, why)
}

/// Watches at one metaserver until that ends.
async fn follow(
    meta: &MetaLink,
    handler: &Arc<dyn InvalidationHandler>,
    peer: &Peer,
) -> Result<()> {
    let opened = async {
        let mut stream = meta.open_invalidation_stream(peer).await?;
        let asked_at = Instant::now();
        stream.sink.send(PushReply::Ping(0)).await?;
        match stream.source.next().await? {
            Push::Pong(0) => Ok((stream, asked_at)),
            _ => Err(Error::malformed("a watch began with something else")),
        }
    };
    let opened = tokio::time::timeout(OPEN_TIMEOUT, opened).await;
    let (stream, asked_at) = opened.map_err(|_| lost("the watch was not opened in time"))??;
    let InvalidationStream {
        mut sink,
        mut source,
    } = stream;
    meta.cache
        .entries_mut()
        .handle_opened(asked_at + WATCH_LEASE);
    tracing::debug!(server = %peer.server, "the metaserver tells of changes");

    let (dispatch, mut dispatched) = mpsc::channel::<(u64, JoinHandle<()>)>(IN_FLIGHT_MAX);
    let (ack, mut acks) = mpsc::channel(IN_FLIGHT_MAX);
    let pings = std::sync::Mutex::new(VecDeque::from([(0, asked_at)]));
    let pings = || pings.lock().expect("nobody panics with this lock");
    let reading = async {
        loop {
            match source.next().await? {
                Push::Pong(number) => {
                    let mut pings = pings();
                    while pings.front().is_some_and(|(ping, _)| *ping < number) {
                        pings.pop_front();
                    }
                    if let Some((_, asked_at)) = pings.front().filter(|(ping, _)| *ping == number) {
                        meta.cache
                            .entries_mut()
                            .handle_alive(*asked_at + WATCH_LEASE);
                    }
                }
                Push::Changed { number, changes } => {
                    // First here: whatever is answered from now on does not say that it was told.
                    meta.cache.entries_mut().handle_changed(&changes);
                    let handler = Arc::clone(handler);
                    let task = tokio::spawn(async move { handler.changed(changes).await });
                    let dispatched = dispatch.send((number, task)).await;
                    dispatched.map_err(|_| lost("nobody waits for changes"))?;
                }
            }
        }
    };
    let acknowledging = async {
        while let Some((number, task)) = dispatched.recv().await {
            task.await
                .map_err(|error| Error::bug("a change was not handed on").with_source(error))?;
            let acks = ack.send(PushReply::Told(number)).await;
            acks.map_err(|_| lost("the watch is not written to"))?;
        }
        Ok(())
    };
    let writing = async {
        let mut due = tokio::time::interval(WATCH_PING_EVERY);
        due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for ping in 1.. {
            loop {
                tokio::select! {
                    biased;
                    Some(reply) = acks.recv() => sink.send(reply).await?,
                    _ = due.tick() => break,
                }
            }
            pings().push_back((ping, Instant::now()));
            sink.send(PushReply::Ping(ping)).await?;
        }
        Ok(())
    };
    let leased = async {
        loop {
            let until = meta.cache.entries().until();
            match until {
                Some(until) if until > Instant::now() => {
                    tokio::time::sleep_until(until.into()).await
                }
                _ => return Err::<(), _>(lost("the metaserver does not say that it leads")),
            }
        }
    };
    tokio::select! {
        ended = reading => ended,
        ended = acknowledging => ended,
        ended = writing => ended,
        ended = leased => ended,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
