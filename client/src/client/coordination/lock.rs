//! Cluster-wide locks on paths, with fencing numbers.
//!
//! A [`PathLock`] is the flock(2) lock of a file. Unlike the locks of open files, it is never reacquired after its
//! session was lost: the holder may have acted outside the file, so it must learn of the loss. One task acquires, keeps
//! and releases each lock, so that cancellation cannot reorder these requests.

use crate::client::Client;
use crate::client::namespace::shown;
use crate::meta::unexpected;
use crate::transport::SyncFuture;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, LockOwner, SessionId};
use quarry_common::locks::{END, LockKind, LockMode};
use quarry_common::task;
use quarry_common::wire::meta::{
    Condition, Expected, Lock, LockWait, MetaBody, MetaReply, NewMode, Op, Outcome, Transaction,
};
use std::convert::Infallible;
use std::time::{Duration, Instant};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The longest interval between renewals. A new leader learns from them which clients to watch for death.
const RENEW_EVERY: Duration = Duration::from_secs(2);

/// How long a cancelled wait tries to tell the leader, which also notices by itself after a few seconds.
const LEAVE_WITHIN: Duration = Duration::from_secs(2);

/// A wait of this length logs a warning that names the holder.
const WARN_AFTER: Duration = Duration::from_secs(1);

/// How long asking for the current holder may delay a warning or an error.
const HOLDER_WITHIN: Duration = Duration::from_secs(1);

/// Options for [`Client::lock`].
#[derive(Clone, Debug)]
pub struct LockOptions {
    /// Takes a shared lock instead of an exclusive one.
    pub shared: bool,
    /// How long to wait for other holders: not at all if zero, and without limit if `None`.
    pub wait: Option<Duration>,
    /// Permission bits of the file, if it has to be created.
    pub mode: NewMode,
}

impl Default for LockOptions {
    fn default() -> LockOptions {
        LockOptions {
            shared: false,
            wait: None,
            mode: 0o644.into(),
        }
    }
}

/// The state of a lock's lease, as its holder knows it.
#[derive(Clone, Debug)]
pub struct LockLease {
    /// No other client can get a conflicting lock before this time, unless this process dies or an admin evicts it.
    pub safe_until: Instant,
    /// Why the lock must be given up. If the cluster is only unreachable, this is set some time before `safe_until`.
    pub lost: Option<Error>,
}

/// A lock that [`Client::lock`] has acquired. Dropping it releases the lock in the background.
#[derive(Debug)]
pub struct PathLock {
    fence: u64,
    session: SessionId,
    lease: watch::Receiver<LockLease>,
    stop: DropGuard,
    keeper: JoinHandle<Result<()>>,
}

impl PathLock {
    /// The fencing number. It is greater than that of every lock that was acquired before this one in the same shard.
    ///
    /// Send it with each request to another system, which should refuse a number below the greatest that it has seen.
    /// That stops a holder that was paused for longer than its lease.
    pub fn fence(&self) -> u64 {
        self.fence
    }

    /// Waits until the lock is lost or can no longer be confirmed, and returns the reason. Stop the protected work then.
    pub async fn lost(&self) -> Error {
        let mut lease = self.lease();
        let lost = lease.wait_for(|lease| lease.lost.is_some()).await;
        let lost = lost.ok().and_then(|lease| lease.lost.clone());
        lost.unwrap_or_else(|| Error::bug("the task that renews a lock has ended"))
    }

    /// Returns a receiver that changes with every renewal, and when the lock is lost.
    pub fn lease(&self) -> watch::Receiver<LockLease> {
        self.lease.clone()
    }

    /// Releases the lock, and waits until other clients can have it.
    ///
    /// # Errors
    /// The metaservers are unreachable. The lock then ends with the session.
    pub async fn release(self) -> Result<()> {
        drop(self.stop);
        self.keeper.await.map_err(task_failed)?
    }

    /// The session that holds the lock.
    pub(crate) fn session(&self) -> SessionId {
        self.session
    }
}

fn task_failed(error: tokio::task::JoinError) -> Error {
    Error::bug("a lock task failed").with_source(error)
}

/// The lock of one file in one session.
#[derive(Clone, Copy)]
struct Claim {
    session: SessionId,
    inode: InodeId,
}

/// A renewal that succeeded.
#[derive(Clone, Copy)]
struct Renewal {
    sent_at: Instant,
    lease: Duration,
}

impl Renewal {
    /// When a holder without a further renewal gives up. It has a sixth of the lease to stop its work.
    fn give_up_at(self) -> Instant {
        self.sent_at + self.lease * 4 / 6
    }

    /// The last sixth of the lease allows for delays, and for clocks that run at different rates.
    fn lease(self) -> LockLease {
        LockLease {
            safe_until: self.sent_at + self.lease * 5 / 6,
            lost: None,
        }
    }
}

/// The result of a successful acquisition.
struct Grant {
    fence: u64,
    session: SessionId,
    lease: watch::Receiver<LockLease>,
}

/// The state of the task that acquires, keeps and releases one lock.
struct Keeper {
    client: Client,
    path: Vec<u8>,
    options: LockOptions,
    lock: Lock,
    stop: CancellationToken,
}

impl Client {
    /// Locks the file or directory at `path` for the whole cluster. A missing file is created.
    ///
    /// This is the lock that flock(2) takes on a mount. Waiters get it in the order of their arrival. It survives
    /// failovers, and ends when it is released or dropped, when the process dies, or when the session is closed or lost.
    /// Dropping the future cancels the wait.
    ///
    /// ```no_run
    /// # async fn rebuild_index(fence: u64) {}
    /// # async fn example(client: &quarry_client::Client) -> quarry_common::Result<()> {
    /// let lock = client.lock(b"/index.lock", quarry_client::LockOptions::default()).await?;
    /// tokio::select! {
    ///     () = rebuild_index(lock.fence()) => {}
    ///     error = lock.lost() => return Err(error),
    /// }
    /// lock.release().await
    /// # }
    /// ```
    ///
    /// # Errors
    /// - `Locked` if another holder still has the lock after [`LockOptions::wait`]. The text names its machine.
    /// - `AccessDenied` if the caller may neither read nor write the file, or may not create it.
    /// - `NotSupported` while the cluster is at feature level 1.
    pub async fn lock(&self, path: &[u8], options: LockOptions) -> Result<PathLock> {
        self.lock_boxed(path, options).await
    }

    #[inline(never)]
    fn lock_boxed<'a>(
        &'a self,
        path: &'a [u8],
        options: LockOptions,
    ) -> SyncFuture<'a, Result<PathLock>> {
        Box::pin(async move {
            self.context.check_writable()?;
            let lock = Lock {
                kind: LockKind::Whole,
                owner: LockOwner(rand::random()),
                start: 0,
                end: END,
                mode: if options.shared { LockMode::Shared } else { LockMode::Exclusive },
                pid: std::process::id(),
            };
            let keeper = Keeper {
                client: self.clone(),
                path: path.to_vec(),
                options,
                lock,
                stop: CancellationToken::new(),
            };
            let stop = keeper.stop.clone().drop_guard();
            let (granted, grant) = oneshot::channel();
            let keeper = task::spawn(keeper.run(granted));
            match grant.await {
                Ok(grant) => Ok(PathLock {
                    fence: grant.fence,
                    session: grant.session,
                    lease: grant.lease,
                    stop,
                    keeper,
                }),
                Err(_) => {
                    let error = keeper.await.map_err(task_failed)?.err();
                    let error = error.unwrap_or_else(|| Error::bug("a lock task ended early"));
                    Err(error.context(shown(path)))
                }
            }
        })
    }
}

impl Keeper {
    async fn run(self, granted: oneshot::Sender<Grant>) -> Result<()> {
        let (claim, fence, renewal) = self.acquire().await?;
        let (sender, lease) = watch::channel(renewal.lease());
        let session = claim.session;
        // If the caller has gone, `stop` is cancelled.
        granted
            .send(Grant {
                fence,
                session,
                lease,
            })
            .ok();
        let kept = async {
            let error = self.keep(claim, renewal, &sender).await;
            sender.send_modify(|lease| {
                if error.code != Code::Unreachable {
                    lease.safe_until = Instant::now();
                }
                lease.lost = Some(error.context(shown(&self.path)));
            });
        };
        self.stop.run_until_cancelled(kept).await;
        // A holder that must stop may still be working, so only it can release the lock.
        self.stop.cancelled().await;
        self.unlock(claim).await
    }

    /// Returns the lock, its fencing number and the renewal from which its lease counts.
    async fn acquire(&self) -> Result<(Claim, u64, Renewal)> {
        let until = (self.options.wait).and_then(|wait| Instant::now().checked_add(wait));
        // A short wait that fails names the holder in its error.
        let is_long = self.options.wait.is_none_or(|wait| wait > WARN_AFTER * 2);
        let mut warn_at = is_long.then(|| Instant::now() + WARN_AFTER);
        loop {
            let inode = self.open().await?;
            let sessions = self.client.context.shared.sessions_of(inode);
            let deadline = self.client.context.meta_deadline();
            let session = sessions.session(deadline).await?;
            let claim = Claim { session, inode };
            let error = match self.attempt(claim).await {
                Ok((fence, renewal)) => return Ok((claim, fence, renewal)),
                Err(error) => error,
            };
            match error.code {
                Code::Locked if self.options.wait == Some(Duration::ZERO) => return Err(error),
                Code::Locked => {
                    let is_turn = tokio::select! {
                        biased;
                        is_turn = self.wait_for_turn(claim, until) => is_turn?,
                        never = self.warn_once(&mut warn_at, inode, &error) => match never {},
                    };
                    if !is_turn {
                        return Err(self.with_current_holder(inode, error).await);
                    }
                }
                // The file was replaced, or the session has ended.
                Code::Changed | Code::Stale | Code::SessionLost if !self.stop.is_cancelled() => {
                    self.unlock(claim).await?;
                }
                _ => {
                    // The lock may have been granted.
                    self.unlock(claim).await.ok();
                    return Err(error);
                }
            }
        }
    }

    /// Logs the lock's holder at the time `at`, and clears `at`.
    async fn warn_once(
        &self,
        at: &mut Option<Instant>,
        inode: InodeId,
        refusal: &Error,
    ) -> Infallible {
        if let Some(due) = *at {
            tokio::time::sleep_until(due.into()).await;
            let refusal = self.with_current_holder(inode, refusal.clone()).await;
            tracing::warn!("waiting for {}: {refusal}", shown(&self.path));
            *at = None;
        }
        std::future::pending().await
    }

    /// Updates a refusal, because the lock may have passed to an earlier waiter since.
    async fn with_current_holder(&self, inode: InodeId, refusal: Error) -> Error {
        match timeout(HOLDER_WITHIN, self.client.lock_holder(inode, self.lock)).await {
            Ok(Some(holder)) => Error::new(Code::Locked, holder),
            _ => refusal,
        }
    }

    /// Finds the file, or creates it.
    async fn open(&self) -> Result<InodeId> {
        match self.client.stat(&self.path).await {
            Err(error) if error.code == Code::NotFound => {
                // This refuses a dangling symbolic link, which `create` would return.
                self.client.resolve_through(&self.path).await?;
                let created = self.client.create(&self.path, self.options.mode, false);
                Ok(created.await?.inode)
            }
            found => Ok(found?.inode),
        }
    }

    /// Takes the lock without waiting. The fencing number is the version of a command that runs while the session holds
    /// the lock, so it lies between the numbers of the previous holder and the next.
    async fn attempt(&self, Claim { session, inode }: Claim) -> Result<(u64, Renewal)> {
        let lock = Op::Lock {
            inode,
            lock: self.lock,
            waits: self.options.wait != Some(Duration::ZERO),
        };
        self.client.context.submit_in(Some(session), lock).await?;
        // The previous holder may have removed the file, and a lock on a removed file excludes no later holder.
        let is_current = Transaction {
            conditions: vec![Condition {
                path: self.path.clone(),
                expected: Expected::Inode(inode),
            }],
            ..Transaction::default()
        };
        let fence = match self.client.transact(Some(session), &is_current).await? {
            Outcome::Committed { version, .. } => version.0,
            Outcome::Aborted { error, .. } => return Err(error),
        };
        let deadline = self.client.context.meta_deadline();
        let renewed = timeout_at(deadline.into(), self.renew(session)).await;
        Ok((fence, renewed.map_err(|_| unconfirmed())??))
    }

    /// Waits in the leader's queue until another attempt may succeed. Returns false at `until`, or when it is stopped.
    async fn wait_for_turn(&self, claim: Claim, until: Option<Instant>) -> Result<bool> {
        let turn = async {
            while !self.ask_for_turn(claim, false).await? {}
            Ok::<(), Error>(())
        };
        let expired = async {
            match until {
                Some(until) => tokio::time::sleep_until(until.into()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = self.stop.cancelled() => {}
            () = expired => {}
            turn = turn => return turn.map(|()| true),
        }
        // If this fails, the leader drops the waiter by itself.
        timeout(LEAVE_WITHIN, self.ask_for_turn(claim, true))
            .await
            .ok();
        Ok(false)
    }

    async fn ask_for_turn(&self, Claim { session, inode }: Claim, gives_up: bool) -> Result<bool> {
        let shared = &self.client.context.shared;
        let _place = shared.locks.place().await;
        let wait = MetaBody::WaitForLock(LockWait {
            session,
            inode,
            lock: self.lock,
            gives_up,
        });
        let deadline = self.client.context.meta_deadline();
        let shard = shared.shards.of(inode);
        match shard.meta.call(None, wait, deadline).await {
            Ok(MetaReply::LockTurn(is_turn)) => Ok(is_turn),
            Ok(_) => Err(unexpected("the result of a lock wait")),
            Err(error) if error.code == Code::SessionLost => {
                shard.sessions.handle_lost(session);
                Ok(true)
            }
            Err(error) => Err(error),
        }
    }

    /// Renews the lease until that fails, and returns why.
    async fn keep(
        &self,
        claim: Claim,
        mut last: Renewal,
        lease: &watch::Sender<LockLease>,
    ) -> Error {
        loop {
            sleep(RENEW_EVERY.min(last.lease / 6)).await;
            last = match timeout_at(last.give_up_at().into(), self.renew(claim.session)).await {
                Ok(Ok(renewal)) => renewal,
                Ok(Err(error)) => return error,
                Err(_) => return unconfirmed(),
            };
            lease.send_replace(last.lease());
        }
    }

    /// Tries to renew the session until that succeeds, or the session is known to have ended.
    async fn renew(&self, session: SessionId) -> Result<Renewal> {
        let shards = &self.client.context.shared.shards;
        let sessions = &shards.get(session.shard()).sessions;
        while sessions.current() == Some(session) {
            let sent_at = Instant::now();
            if let Some(lease) = sessions.renew_now(session).await {
                return Ok(Renewal { sent_at, lease });
            }
            // Revoking a certificate ends its sessions.
            match self.client.context.stat_inodes(&[InodeId::ROOT]).await {
                Err(error) if error.code == Code::WrongRole => return Err(error),
                _ => sleep(RENEW_EVERY / 20).await,
            }
        }
        let text = "the lock was lost because its session ended, after an eviction or a long pause";
        Err(Error::new(Code::SessionLost, text))
    }

    async fn unlock(&self, Claim { session, inode }: Claim) -> Result<()> {
        let context = &self.client.context;
        if context.shared.sessions_of(inode).current() != Some(session) {
            return Ok(());
        }
        let unlock = Op::Unlock {
            inode,
            kind: self.lock.kind,
            owner: self.lock.owner,
            start: 0,
            end: END,
        };
        match context.submit_in(Some(session), unlock).await {
            Ok(_) => Ok(()),
            Err(error) if error.code == Code::SessionLost => Ok(()),
            Err(error) => {
                // Abandon the session. If it outlived the outage, it would hold the lock for ever.
                context.shared.sessions_of(inode).handle_lost(session);
                Err(error)
            }
        }
    }
}

fn unconfirmed() -> Error {
    let text = "the lock cannot be confirmed, because the metaservers have not answered for most \
                of the session's lease";
    Error::new(Code::Unreachable, text)
}
