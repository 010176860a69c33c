//! Hearing of what others change (DESIGN §5.2): a watch at the metaserver that leads, kept through failovers, and what is known
//! while there is one.

mod entries;

pub use entries::{Known, Names, OwnChange, Point};

use crate::meta::MetaLink;
use crate::transport::{Peer, WatchStream};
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
const OPENED_WITHIN: Duration = Duration::from_secs(1);

/// Pause before a watch is opened again.
const AGAIN_AFTER: Duration = Duration::from_millis(50);

/// Changes that are being handed on at a time.
const HANDED_ON_MAX: usize = 1_024;

/// What a [`Watcher`] does.
pub type Doing<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// Who lets others believe what this client was told, as a mount does the kernel, and takes it back.
pub trait Watcher: Send + Sync + 'static {
    /// Others have changed this. They are answered when this has ended.
    fn changed(&self, changes: Changes) -> Doing<'_>;

    /// This client has changed these inodes, by whatever request; to be done before that is answered, and short.
    fn changed_here(&self, inodes: &[OwnChange]);

    /// Nobody will say any more when these names change.
    fn forgotten(&self, names: Names);

    /// Anything may have changed: there is no watch any more. These are the names that were known.
    fn all_changed(&self, names: Names) -> Doing<'_>;
}

/// The watch of a client.
#[derive(Default)]
pub struct Watch {
    known: RwLock<Known>,
    watcher: OnceLock<Arc<dyn Watcher>>,
    /// Whether there is one: most clients have none.
    is_wanted: AtomicBool,
    /// Wakes the keeper when an answer shows that the leader does not know the watch, or did not come.
    unknown: Notify,
}

/// A change that this client has asked for. What it changed here its answer says alone: if that is not taken up before this is
/// dropped, nothing that is known counts any more.
pub(crate) struct Asked<'a> {
    watch: &'a Watch,
    /// It may have been carried out.
    pub is_sent: bool,
    /// The directories that it takes names from.
    left: Vec<InodeId>,
}

impl Asked<'_> {
    /// It is about to be sent, perhaps again.
    pub fn handle_sent(&mut self, body: &MetaBody) {
        let MetaBody::Mutate { op, .. } = body else {
            return;
        };
        self.is_sent = true;
        if self.left.is_empty() && self.watch.is_wanted.load(Ordering::Relaxed) {
            self.left = left_by_op(op);
            if !self.left.is_empty() {
                self.watch.change().handle_leaving(&self.left);
            }
        }
    }
}

impl Drop for Asked<'_> {
    fn drop(&mut self) {
        if !self.left.is_empty() {
            self.watch.change().handle_left(&self.left);
        }
        if self.is_sent && self.watch.point().is_some() {
            self.watch.doubt();
        }
    }
}

impl Watch {
    /// What is known, as long as this is held: what others change meanwhile is taken note of afterwards. Not to be held for
    /// long, or across an await.
    pub fn known(&self) -> RwLockReadGuard<'_, Known> {
        self.known.read().expect("nobody panics with this lock")
    }

    fn change(&self) -> RwLockWriteGuard<'_, Known> {
        self.known.write().expect("nobody panics with this lock")
    }

    /// To be asked before something is asked for: whether the answer can be kept.
    pub fn point(&self) -> Option<Point> {
        match self.is_wanted.load(Ordering::Relaxed) {
            true => self.known().point(Instant::now()),
            false => None,
        }
    }

    /// Something is about to be asked for, perhaps several times.
    pub(crate) fn asked(&self) -> Asked<'_> {
        Asked {
            watch: self,
            is_sent: false,
            left: Vec::new(),
        }
    }

    /// It is not known what this client has changed: nothing counts until there is another watch.
    fn doubt(&self) {
        self.change().handle_doubted();
        self.unknown.notify_one();
    }

    /// The attributes of an inode, if they are known.
    pub fn attr(&self, inode: InodeId) -> Option<Attr> {
        self.point()?;
        self.known().attr(inode, Instant::now()).cloned()
    }

    /// Whether an inode is as it was at a point; `None` if nobody would have told.
    pub fn is_unchanged(&self, since: Option<Point>, inode: InodeId) -> Option<bool> {
        self.known().is_unchanged(since?, inode, Instant::now())
    }

    /// Keeps what an answer shows, if it was asked for while there was a watch; what it changed is to be known in any case: the
    /// metaserver may have known of the watch before we did.
    pub(crate) fn handle_answer(&self, asked: Option<Point>, body: &MetaBody, answer: &MetaAnswer) {
        if !self.is_wanted.load(Ordering::Relaxed) {
            return;
        }
        let Some(watched) = &answer.watched else {
            if asked.is_some_and(|asked| self.known().is_of_this_watch(asked)) {
                self.doubt();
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
        let (own, gone) = self.change().handle_answer(asked, &shown, watched);
        let Some(watcher) = self.watcher.get() else {
            return;
        };
        if !own.is_empty() {
            watcher.changed_here(&own);
        }
        if !gone.is_empty() {
            watcher.forgotten(gone);
        }
    }
}

/// Keeps a watch for as long as it runs. Cancel-safe.
pub(crate) async fn keep(meta: Arc<MetaLink>, watcher: Arc<dyn Watcher>) {
    let watch = &meta.watch;
    if watch.watcher.set(watcher.clone()).is_err() {
        tracing::warn!("a client is watched by one alone: the second one hears nothing");
        return;
    }
    watch.is_wanted.store(true, Ordering::Relaxed);
    loop {
        let peer = meta.leader();
        let ended = tokio::select! {
            ended = follow(&meta, &watcher, &peer) => ended,
            () = meta.turned_from(&peer) => Ok(()),
            () = watch.unknown.notified() => Ok(()),
        };
        if let Err(error) = ended {
            tracing::debug!(server = %peer.server, %error, "nobody tells of changes");
        }
        let names = {
            let mut known = watch.change();
            known.until().map(|_| known.handle_lost())
        };
        if let Some(names) = names {
            watcher.all_changed(names).await;
        }
        tokio::time::sleep(AGAIN_AFTER).await;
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
async fn follow(meta: &MetaLink, watcher: &Arc<dyn Watcher>, peer: &Peer) -> Result<()> {
    let opened = async {
        let mut stream = meta.open_watch(peer).await?;
        let asked_at = Instant::now();
        stream.sink.send(PushReply::Ping(0)).await?;
        match stream.source.next().await? {
            Push::Pong(0) => Ok((stream, asked_at)),
            _ => Err(Error::malformed("a watch began with something else")),
        }
    };
    let opened = tokio::time::timeout(OPENED_WITHIN, opened).await;
    let (stream, asked_at) = opened.map_err(|_| lost("the watch was not opened in time"))??;
    let WatchStream {
        mut sink,
        mut source,
    } = stream;
    meta.watch.change().handle_opened(asked_at + WATCH_LEASE);
    tracing::debug!(server = %peer.server, "the metaserver tells of changes");

    let (hand_on, mut handed_on) = mpsc::channel::<(u64, JoinHandle<()>)>(HANDED_ON_MAX);
    let (say, mut said) = mpsc::channel(HANDED_ON_MAX);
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
                        meta.watch.change().handle_alive(*asked_at + WATCH_LEASE);
                    }
                }
                Push::Changed { number, changes } => {
                    // First here: whatever is answered from now on does not say that it was told.
                    meta.watch.change().handle_changed(&changes);
                    let watcher = Arc::clone(watcher);
                    let told = tokio::spawn(async move { watcher.changed(changes).await });
                    let handed_on = hand_on.send((number, told)).await;
                    handed_on.map_err(|_| lost("nobody waits for changes"))?;
                }
            }
        }
    };
    let acknowledging = async {
        while let Some((number, told)) = handed_on.recv().await {
            told.await
                .map_err(|error| Error::bug("a change was not handed on").with_source(error))?;
            let said = say.send(PushReply::Told(number)).await;
            said.map_err(|_| lost("the watch is not written to"))?;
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
                    Some(reply) = said.recv() => sink.send(reply).await?,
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
            let until = meta.watch.known().until();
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
        let watch = Watch::default();
        watch.is_wanted.store(true, Ordering::Relaxed);
        let until = Instant::now() + Duration::from_secs(60);
        watch.change().handle_opened(until);
        let mut asked = watch.asked();
        asked.is_sent = true;
        // Its answer came.
        asked.is_sent = false;
        drop(asked);
        assert!(watch.point().is_some());
        watch.asked().is_sent = true;
        assert_eq!(watch.point(), None);
    }
}
