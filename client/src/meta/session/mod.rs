//! The client's session with one shard. It is opened by the first mutation or by a file that stays open for long, renewed
//! in the background, and closed with the client.

pub mod core;
pub mod handover;
mod open_inodes;
pub mod ranges;

use self::core::{Core, Full, Ticket};
use self::handover::SessionObserver;
use self::open_inodes::OpenInodes;
use self::ranges::{LeaderTime, OpenChunk, Ranges};
use crate::meta::tokens::Credentials;
use crate::meta::{MetaLink, unexpected};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ChunkId, InodeId, PoolId, RequestNumber, SessionId, ShardId};
use quarry_common::limits::{
    OPEN_INODES_MAX, OPEN_REQUESTS_MAX, SESSION_LEASE, SESSION_RENEW_EVERY,
};
use quarry_common::task::{self, BoxFuture};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{MetaBody, MetaReply, Op, OpReply, Renewal};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::task::JoinHandle;

/// Chunk IDs per grant: enough for 256 GiB of large chunks, or a few seconds of small files.
const GRANT_COUNT: u32 = 4_096;

/// After commits of this many bytes, the next renewal follows within `MARKS_DELAY`. Until its marks arrive, the leader
/// cannot delete those chunks, even if they have been overwritten.
const UNMARKED_MAX: u64 = 1 << 20;
const MARKS_DELAY: Duration = Duration::from_millis(300);

/// The first renewal comes early, because the leader knows no open files until then. Short commands have ended by then.
const FIRST_RENEWAL: Duration = Duration::from_secs(2);

/// Timeout for closing the session. After that, it ends when its lease expires.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// An inode that stays open this long opens a session, which reports it as open. A deleted file survives for one lease
/// in any case, so short reads need no session.
const HELD_LONG: Duration = Duration::from_secs(10);

const _: () =
    assert!(HELD_LONG.as_secs() + SESSION_RENEW_EVERY.as_secs() < SESSION_LEASE.as_secs() / 2);

/// The session of a client with one shard.
pub struct Sessions {
    state: Arc<State>,
    opening: Semaphore,
    observer: SessionObserver,
    keeper: Mutex<Option<Keeper>>,
}

/// The state shared by requests and the renewal task.
struct State {
    meta: Arc<MetaLink>,
    core: Mutex<Core>,
    answered: Notify,
    ranges: Arc<Mutex<Ranges>>,
    leader_time: Mutex<LeaderTime>,
    /// The latest change time in a reply to a mutation, in nanoseconds.
    last_change: AtomicI64,
    granted: Notify,
    /// Bytes committed since `marks_due` was last notified.
    unmarked: AtomicU64,
    marks_due: Notify,
    open_inodes: Mutex<OpenInodes>,
    /// Gets the shard whenever a session is lost.
    lost: mpsc::Sender<ShardId>,
    /// The interval between renewals, which follows from the lease that the metaserver granted.
    renew_every: Mutex<Duration>,
}

/// The renewal task. It closes the session when `stop` is dropped.
struct Keeper {
    stop: watch::Sender<()>,
    task: JoinHandle<()>,
}

/// A request number in use. The metaserver keeps the reply until this is dropped.
pub struct Open<'a> {
    state: &'a State,
    ticket: Ticket,
}

impl Open<'_> {
    /// Returns the number of the request within its session.
    pub fn number(&self) -> RequestNumber {
        self.ticket.number
    }

    /// Applies a mutation exactly once under this number.
    ///
    /// # Errors
    /// `SessionLost` if the session has ended, in which case nothing was applied; otherwise as for
    /// [`Sessions::send_once`].
    pub async fn send(
        &self,
        credentials: Credentials<'_>,
        op: &Op,
        deadline: Instant,
    ) -> Result<OpReply> {
        let Ticket { session, number } = self.ticket;
        // Rebuild the body for each attempt: a full reply cache may be why the metaserver refused it.
        let body = || MetaBody::Mutate {
            session,
            number,
            answered_below: self.state.core().answered_below(&self.ticket),
            op: op.clone(),
        };
        let answer = self.state.meta.call_with(credentials, &body, deadline);
        match answer.await {
            Ok(MetaReply::Done(reply)) => {
                self.state.handle_applied(op);
                self.state.note_change_time(&reply);
                Ok(reply)
            }
            Ok(_) => Err(unexpected("the result of a mutation")),
            Err(error) => {
                if error.code == Code::SessionLost {
                    self.state.handle_lost(session);
                }
                Err(error)
            }
        }
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.state.core().handle_answered(&self.ticket);
        self.state.answered.notify_waiters();
    }
}

/// Reports an inode as open until it is dropped.
pub struct OpenInode {
    state: Arc<State>,
    inode: InodeId,
}

impl Drop for OpenInode {
    fn drop(&mut self) {
        self.state.open_inodes().handle_closed(self.inode);
    }
}

impl State {
    fn leader_time(&self) -> MutexGuard<'_, LeaderTime> {
        self.leader_time
            .lock()
            .expect("no holder of this lock panics")
    }

    fn renew_every(&self) -> MutexGuard<'_, Duration> {
        self.renew_every
            .lock()
            .expect("no holder of this lock panics")
    }

    fn core(&self) -> MutexGuard<'_, Core> {
        self.core.lock().expect("no holder of this lock panics")
    }

    fn ranges(&self) -> MutexGuard<'_, Ranges> {
        self.ranges.lock().expect("no holder of this lock panics")
    }

    fn open_inodes(&self) -> MutexGuard<'_, OpenInodes> {
        self.open_inodes
            .lock()
            .expect("no holder of this lock panics")
    }

    fn handle_lost(&self, session: SessionId) {
        if self.core().handle_lost(session) {
            tracing::warn!(
                "the session was lost; uncommitted data will be written again if that is safe"
            );
            self.ranges().handle_lost();
            self.answered.notify_waiters();
            // The receiver never waits, and is gone only if the connection is.
            self.lost.try_send(self.meta.shard()).ok();
        }
    }

    /// Brings the next renewal forward once enough data has been committed to existing files.
    fn handle_applied(&self, op: &Op) {
        let ops = match op {
            Op::List { ops, .. } => &ops[..],
            op => std::slice::from_ref(op),
        };
        let commits = ops
            .iter()
            .filter(|op| matches!(op, Op::CommitExtents { .. }));
        let receipts = commits.flat_map(|op| op.receipts());
        let len: u64 = receipts.map(|receipt| u64::from(receipt.len)).sum();
        if len > 0 && self.unmarked.fetch_add(len, Ordering::Relaxed) + len >= UNMARKED_MAX {
            self.unmarked.store(0, Ordering::Relaxed);
            self.marks_due.notify_one();
        }
    }

    fn note_change_time(&self, reply: &OpReply) {
        match reply {
            OpReply::Attr(attr) | OpReply::Made { attr, .. } | OpReply::Appended { attr, .. } => {
                self.last_change.fetch_max(attr.ctime.0, Ordering::Relaxed);
            }
            OpReply::List(replies) => replies.iter().for_each(|one| self.note_change_time(one)),
            _ => {}
        }
    }

    /// Renews the lease, and returns whether that succeeded.
    #[inline(never)]
    fn renew(&self, session: SessionId) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let marks = self.ranges().marks();
            let open = self.open_inodes().all();
            let renewal = Renewal {
                session,
                open,
                marks: marks.marks.clone(),
                open_chunks: marks.open.clone(),
            };
            let deadline = Instant::now() + SESSION_RENEW_EVERY;
            let body = MetaBody::RenewSession(renewal);
            match self.meta.call(None, body, deadline).await {
                Ok(_) => {}
                // The lease was renewed and the marks were recorded, but not the open files.
                Err(error) if error.code == Code::TooManyOpenFiles => tracing::warn!("{error}"),
                Err(error) => {
                    match error.code {
                        _ if is_lost(&error) => self.handle_lost(session),
                        // The certificate is revoked, which every operation reports already.
                        Code::WrongRole => tracing::debug!(%error, "cannot renew the session"),
                        _ => tracing::warn!(%error, "cannot renew the session"),
                    }
                    return false;
                }
            }
            self.ranges().handle_reported(&marks);
            true
        })
    }
}

/// Keeps a session open while some inode has been open for [`HELD_LONG`]. Ends when no inode is open. One task serves
/// all inodes, so that opening a file costs neither a task nor a timer.
async fn watch_open_inodes(sessions: Weak<Sessions>) {
    let mut pause = HELD_LONG;
    loop {
        tokio::time::sleep(pause).await;
        let Some(sessions) = sessions.upgrade() else {
            return;
        };
        let Some(since) = sessions.state.open_inodes().oldest_or_unwatch() else {
            return;
        };
        // Short-lived opens must not make this spin.
        pause = HELD_LONG
            .saturating_sub(since.elapsed())
            .max(HELD_LONG / 10);
        if since.elapsed() >= HELD_LONG {
            pause = HELD_LONG;
            // This also replaces a session that was lost.
            if let Err(error) = sessions.session(Instant::now() + HELD_LONG).await {
                tracing::debug!(%error, "cannot open a session for a file that is being read");
            }
        }
    }
}

fn is_lost(error: &Error) -> bool {
    matches!(error.code, Code::SessionLost | Code::UnknownOutcome)
}

impl Sessions {
    /// Creates the state, without opening a session. `lost` gets the shard whenever a session is lost.
    pub fn new(
        meta: Arc<MetaLink>,
        lost: mpsc::Sender<ShardId>,
        observer: SessionObserver,
    ) -> Sessions {
        let state = State {
            meta,
            core: Mutex::default(),
            answered: Notify::new(),
            ranges: Arc::default(),
            leader_time: Mutex::default(),
            last_change: AtomicI64::new(0),
            granted: Notify::new(),
            unmarked: AtomicU64::new(0),
            marks_due: Notify::new(),
            open_inodes: Mutex::default(),
            lost,
            renew_every: Mutex::new(SESSION_RENEW_EVERY),
        };
        Sessions {
            state: Arc::new(state),
            opening: Semaphore::new(1),
            observer,
            keeper: Mutex::new(None),
        }
    }

    /// Reports an inode as open in session renewals, and opens a session if the inode stays open for long.
    ///
    /// # Errors
    /// `TooManyOpenFiles` if too many inodes are open.
    pub fn hold(self: &Arc<Self>, inode: InodeId) -> Result<OpenInode> {
        let mut open = self.state.open_inodes();
        open.handle_opened(inode, tokio::time::Instant::now(), OPEN_INODES_MAX)?;
        let needs_watcher = open.begin_watching();
        drop(open);
        if needs_watcher {
            task::spawn(watch_open_inodes(Arc::downgrade(self)));
        }
        Ok(OpenInode {
            state: self.state.clone(),
            inode,
        })
    }

    /// Returns the current session, if any. None outlives a restore of the metadata.
    pub fn current(&self) -> Option<SessionId> {
        let session = self.state.core().session()?;
        if session.incarnation() < self.state.meta.incarnation() {
            self.state.handle_lost(session);
            return None;
        }
        Some(session)
    }

    /// Returns the latest time that the shard has given to a change of this client.
    pub fn last_change(&self) -> Nanos {
        Nanos(self.state.last_change.load(Ordering::Relaxed))
    }

    /// Records that a metaserver reported a session as ended.
    pub fn handle_lost(&self, session: SessionId) {
        self.state.handle_lost(session);
    }

    /// Reports the open inodes now, opening a session if necessary.
    ///
    /// # Errors
    /// Same as any metadata request.
    pub async fn announce(&self, deadline: Instant) -> Result<()> {
        let session = self.session(deadline).await?;
        self.state.renew(session).await;
        Ok(())
    }

    /// Renews `session` at once. Returns how long its lease lasts at least, counted from the call, or `None` if it was
    /// not renewed.
    pub async fn renew_now(&self, session: SessionId) -> Option<Duration> {
        let is_renewed = self.state.renew(session).await;
        is_renewed.then(|| *self.state.renew_every() * 6)
    }

    /// Returns the current session, opening one if necessary.
    ///
    /// # Errors
    /// Same as any metadata request.
    pub async fn session(&self, deadline: Instant) -> Result<SessionId> {
        if let Some(session) = self.current() {
            return Ok(session);
        }
        self.open_session(deadline).await
    }

    /// Opens a session, unless another task does so first.
    #[inline(never)]
    fn open_session(&self, deadline: Instant) -> BoxFuture<'_, Result<SessionId>> {
        Box::pin(async move {
            let _one = self
                .opening
                .acquire()
                .await
                .expect("the semaphore is never closed");
            if let Some(session) = self.current() {
                return Ok(session);
            }
            let reply = self.state.meta.call(None, MetaBody::OpenSession, deadline);
            let MetaReply::Session { session, lease_ms } = reply.await? else {
                return Err(unexpected("a session"));
            };
            let lease = Duration::from_millis(lease_ms.into());
            *self.state.renew_every() = (lease / 6).min(SESSION_RENEW_EVERY);
            self.begin_session(session, |core| core.handle_opened(session));
            Ok(session)
        })
    }

    /// Makes a session the current one with `enter`, and keeps it renewed.
    fn begin_session(&self, session: SessionId, enter: impl FnOnce(&mut Core)) {
        if let Some(observer) = self.observer.get() {
            observer(session);
        }
        enter(&mut self.state.core());
        let mut keeper = self.keeper.lock().expect("no holder of this lock panics");
        keeper.get_or_insert_with(|| spawn_keeper(self.state.clone()));
    }

    /// Takes the next request number, of session `only` if that is given.
    ///
    /// # Errors
    /// `SessionLost` if that session has ended; otherwise the same as any metadata request.
    pub async fn begin_in(&self, only: Option<SessionId>, deadline: Instant) -> Result<Open<'_>> {
        loop {
            self.session(deadline).await?;
            let answered = self.state.answered.notified();
            tokio::pin!(answered);
            // Register before checking, so that a reply in between is not missed.
            answered.as_mut().enable();
            let begun = self.state.core().begin(OPEN_REQUESTS_MAX);
            match begun {
                None => continue,
                Some(Ok(ticket)) => {
                    let open = Open {
                        state: &self.state,
                        ticket,
                    };
                    if only.is_some_and(|only| only != ticket.session) {
                        let text = "the session for this operation has ended";
                        return Err(Error::new(Code::SessionLost, text));
                    }
                    return Ok(open);
                }
                Some(Err(Full)) => {
                    let wait = tokio::time::timeout_at(deadline.into(), answered);
                    if wait.await.is_err() {
                        let text = "this client has too many requests in flight";
                        return Err(Error::new(Code::Overloaded, text));
                    }
                }
            }
        }
    }

    /// Applies a mutation exactly once, across reconnects and failovers.
    ///
    /// # Errors
    /// The error of the operation; `UnknownOutcome` if the session was lost or the deadline passed before a reply
    /// arrived, and the mutation may have been applied.
    pub async fn send_once<'a>(
        &self,
        credentials: impl Into<Credentials<'a>>,
        op: Op,
        deadline: Instant,
    ) -> Result<OpReply> {
        let done = self.send_once_in(None, credentials, op, deadline).await;
        done.map(|(_, reply)| reply)
    }

    /// Like [`Sessions::send_once`], but only in session `only` if that is given. Also returns the session used.
    ///
    /// # Errors
    /// `SessionLost` if that session has ended, in which case nothing was applied; otherwise as for `send_once`.
    pub async fn send_once_in<'a>(
        &self,
        only: Option<SessionId>,
        credentials: impl Into<Credentials<'a>>,
        op: Op,
        deadline: Instant,
    ) -> Result<(SessionId, OpReply)> {
        let credentials = credentials.into();
        // Request numbers are limited too, so a user's backlog must wait without them.
        let window = &self.state.meta.window;
        let _share = window.take_share(credentials.act_as, deadline).await?;
        loop {
            let open = self.begin_in(only, deadline).await?;
            match open.send(credentials, &op, deadline).await {
                // No attempt was or will be applied. The metaserver has the end of the session in its log, and
                // returns `UnknownOutcome` for any request that may precede it.
                Err(error)
                    if error.code == Code::SessionLost
                        && only.is_none()
                        && Instant::now() < deadline => {}
                done => return Ok((open.ticket.session, done?)),
            }
        }
    }

    /// Takes the chunk ID with the lowest `score` from a pool.
    ///
    /// # Errors
    /// Same as any mutation, if a new range of IDs is needed.
    pub async fn take_chunk(
        self: &Arc<Self>,
        pool: PoolId,
        score: impl Fn(ChunkId) -> u32,
        deadline: Instant,
    ) -> Result<OpenChunk> {
        loop {
            self.session(deadline).await?;
            let granted = self.state.granted.notified();
            tokio::pin!(granted);
            granted.as_mut().enable();
            let now = self.state.leader_time().seconds(Instant::now());
            let taken = ranges::take(&self.state.ranges, pool, now, &score);
            let refill = self.state.ranges().begin_refill(pool);
            match (taken, refill) {
                (Some(chunk), true) => {
                    let sessions = self.clone();
                    task::spawn(async move {
                        if let Err(error) = sessions.grant(pool, deadline).await {
                            tracing::warn!(%error, "cannot obtain new chunk IDs");
                        }
                    });
                    return Ok(chunk);
                }
                (Some(chunk), false) => return Ok(chunk),
                (None, true) => self.grant(pool, deadline).await?,
                (None, false) => {
                    if tokio::time::timeout_at(deadline.into(), granted)
                        .await
                        .is_err()
                    {
                        return Err(no_ids(pool));
                    }
                }
            }
        }
    }

    async fn grant(&self, pool: PoolId, deadline: Instant) -> Result<()> {
        /// Allows the next refill, however this request ends.
        struct RefillGuard<'a>(&'a State, PoolId);
        impl Drop for RefillGuard<'_> {
            fn drop(&mut self) {
                self.0.ranges().handle_refill_failed(self.1);
                self.0.granted.notify_waiters();
            }
        }
        let _guard = RefillGuard(&self.state, pool);
        let before = self.session(deadline).await?;
        let op = Op::GrantRange {
            pool,
            count: GRANT_COUNT,
        };
        match self.send_once(None, op, deadline).await {
            Ok(OpReply::Range(grant)) => {
                // A grant of a session that was lost meanwhile is of no use.
                if self.state.core().session() == Some(before) {
                    self.state
                        .leader_time()
                        .handle_granted(&grant, Instant::now());
                    self.state.ranges().handle_granted(grant);
                }
                Ok(())
            }
            Ok(_) => Err(unexpected("chunk IDs")),
            // Unused IDs of a lost session are harmless. The caller asks again in a new session.
            Err(error) if error.code == Code::UnknownOutcome && Instant::now() < deadline => {
                self.state.handle_lost(before);
                Ok(())
            }
            Err(error) if error.code == Code::UnknownOutcome => {
                Err(no_ids(pool).with_source(error))
            }
            Err(error) => Err(error),
        }
    }

    /// Discards the remaining chunk IDs of a pool.
    pub fn discard_ranges(&self, pool: PoolId) {
        self.state.ranges().discard(pool);
    }

    /// Closes the session, if any, so that the metaserver releases its resources at once.
    pub async fn close(&self) {
        let keeper = self
            .keeper
            .lock()
            .expect("no holder of this lock panics")
            .take();
        if let Some(Keeper { stop, task }) = keeper {
            drop(stop);
            if let Err(error) = task.await {
                tracing::warn!(%error, "the session renewal task failed");
            }
        }
    }
}

fn no_ids(pool: PoolId) -> Error {
    let text = format!("timed out waiting for chunk IDs in pool {pool}");
    Error::new(Code::Unreachable, text)
}

fn spawn_keeper(state: Arc<State>) -> Keeper {
    let (stop, mut stopped) = watch::channel(());
    let task = task::spawn(async move {
        let renewing = async {
            let mut interval = FIRST_RENEWAL.min(*state.renew_every());
            loop {
                let leader = state.meta.leader();
                let early = async {
                    tokio::select! {
                        biased;
                        () = state.marks_due.notified() => {}
                        // A new leader learns from a renewal whose session this is.
                        () = state.meta.leader_changed(&leader) => {}
                    }
                    tokio::time::sleep(MARKS_DELAY).await;
                };
                let _elapsed = tokio::time::timeout(interval, early).await;
                let session = state.core().unfrozen_session();
                if let Some(session) = session {
                    state.renew(session).await;
                }
                interval = *state.renew_every();
            }
        };
        // An unanswered renewal must not delay closing.
        tokio::select! {
            biased;
            _ = stopped.changed() => {}
            () = renewing => {}
        }
        let Some(session) = state.core().unfrozen_session() else {
            return;
        };
        state.core().handle_lost(session);
        state.ranges().handle_lost();
        state.answered.notify_waiters();
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        let body = MetaBody::CloseSession(session);
        if let Err(error) = state.meta.call(None, body, deadline).await {
            tracing::debug!(%error, "cannot close the session; it will end when its lease expires");
        }
    });
    Keeper { stop, task }
}
