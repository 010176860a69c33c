//! [`WritebackCache`]: answers for the directories that are delegated to this client, and commits their changes later,
//! in ordered batches.
//!
//! | Module | Job |
//! | --- | --- |
//! | `tree` | The predicted names and inodes of one tree |
//! | `queue` | The uncommitted changes, and the choice of a batch |
//! | `losses` | The lost changes, which stop their authors |
//! | `journal`, `replay` | The copy of the queue that survives a crash, and its commit by the next process |
//! | `clock` | The times of changes |
//! | `delegation` | One tree with its inode ids and its phase |
//! | `candidates`, `adopt` | Which existing directories to adopt, and the requests for them |
//! | `backoff` | The pause in requests after a recall |
//! | `state`, `jobs` | Every decision, for callers and for the background tasks |
//! | `ordering` | The calls that wait for the queue, or report its losses |
//! | `flush`, `recall` | The two background tasks |

mod adopt;
mod backoff;
mod candidates;
mod clock;
mod delegation;
mod flush;
mod jobs;
mod journal;
mod losses;
mod ordering;
mod queue;
mod recall;
mod replay;
mod state;
#[cfg(test)]
mod tests;
mod tree;

pub use self::journal::{Journal, JournalEntry};
pub use self::queue::Author;

use self::delegation::{Delegation, FIRST_INODES};
use self::queue::Queue;
use self::state::{Answer, Now, Request, State};
use self::tree::Tree;
use crate::client::Client;
use crate::meta::session::Sessions;
use crate::meta::unexpected;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{InodeId, SessionId, ShardId};
use quarry_common::task::{self, BoxFuture};
use quarry_common::token::OpenFileToken;
use quarry_common::wire::meta::delegation::{DelegationOp, DelegationReply};
use quarry_common::wire::meta::{Attr, Caller, DirEntry, NewMode, Op, OpReply, SetAttr, User};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

/// The queue holds a quarter of the client's memory for data, up to this limit.
const QUEUE_LEN_MAX: u64 = 32 << 20;

/// A delegation is returned when its last change is this much older than the delay of a batch.
const IDLE_AFTER: Duration = Duration::from_secs(3);

/// How long a cluster that cannot delegate is not asked again. Its upgrade may be finalized meanwhile.
const UNSUPPORTED_BACKOFF: Duration = Duration::from_secs(600);

/// Data is queued only while the cluster has this much space. In a fuller one, `close` waits and reports a refusal.
const SPACE_MIN: u64 = 2 * QUEUE_LEN_MAX;

/// How often a client that queues data asks for the free space, and how long it waits for the answer.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A cache that answers for delegated directories without waiting for the cluster, as `quarry mount -o writeback` does.
///
/// It obtains delegations for new directories, and for those in which it changes many names. **Changes in them are not durable until
/// [`WritebackCache::flush`]**, and the cluster does not know its latest state. So ask the cache first in every
/// operation. Where it answers `None` or false, use the [`Client`]: the cluster then has all that the operation needs.
/// Before an operation for which the cache has no method, call [`WritebackCache::hand_over`].
///
/// The changes of each user reach the cluster in order, including those that the cache leaves to the [`Client`]. If the
/// cluster is full, they stay queued, and the calls that would follow them fail with `ClusterFull`. If they are lost, all
/// later changes of that user fail with `Io` until [`WritebackCache::check`] has reported the loss.
///
/// The cache holds delegations in one shard at a time. Meanwhile, directories in other shards are not delegated.
///
/// Methods that wait fail with `Unreachable` after [`Options::meta_deadline`](crate::Options::meta_deadline). Dropping
/// the cache discards its queue, so call [`WritebackCache::close`] first.
pub struct WritebackCache {
    shared: Arc<Shared>,
    _tasks: [AbortOnDropHandle<()>; 2],
}

/// The progress of a [`WritebackCache`] through its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WritebackProgress {
    /// The number of entries queued so far.
    pub queued: u64,
    /// The number of those, from the first on, that are committed or lost.
    pub settled: u64,
    /// How often a user has lost changes.
    pub losses: u64,
}

/// The state that the cache shares with its tasks.
struct Shared {
    client: Client,
    state: Mutex<State>,
    /// Wakes the flusher.
    work: Notify,
    /// Wakes the task that polls for recalls.
    polling: Notify,
    /// Wakes the callers that wait.
    changed: Notify,
    /// Held while directories are being adopted.
    adopting: tokio::sync::Mutex<()>,
}

fn caller_of(user: User) -> Caller {
    Caller {
        uid: user.uid,
        gids: user.gids,
        superuser: user.admin,
        opened: Vec::new(),
    }
}

impl Shared {
    fn sessions(&self, shard: ShardId) -> &Sessions {
        &self.client.context.shared.shards.get(shard).sessions
    }

    fn now(&self) -> Now {
        let shards = self.client.context.shared.shards.used();
        let last_change = shards.map(|shard| shard.sessions.last_change()).max();
        Now {
            instant: Instant::now(),
            wall: SystemTime::now(),
            last_change: last_change.unwrap_or_default(),
        }
    }

    /// Accesses the state, and then updates the memory budget and wakes the flusher as necessary.
    fn update<T>(&self, access: impl FnOnce(&mut State, Now) -> T) -> T {
        let mut state = self.state.lock().expect("no holder of this lock panics");
        let before = state.queue.held_len();
        let result = access(&mut state, self.now());
        let after = state.queue.held_len();
        if before != after {
            self.client.context.shared.budget.change(before, after);
        }
        if state.queue.take_due_earlier() | std::mem::take(&mut state.has_work) {
            self.work.notify_one();
        }
        result
    }

    /// Repeats `attempt` until it need not wait. Returns its local answer, if it has one. Cancel-safe.
    async fn answer<T>(
        &self,
        mut attempt: impl FnMut(&mut State, Now) -> Result<Answer<T>>,
    ) -> Result<Option<T>> {
        let mut deadline = None;
        loop {
            // This receives every notification from here on.
            let changed = self.changed.notified();
            match self.update(&mut attempt)? {
                Answer::Local(value) => return Ok(Some(value)),
                Answer::Remote => return Ok(None),
                Answer::Wait => self.work.notify_one(),
            }
            let until = *deadline.get_or_insert_with(|| self.client.context.meta_deadline());
            if tokio::time::timeout_at(until.into(), changed)
                .await
                .is_err()
            {
                let text = "timed out waiting for the cluster to confirm earlier changes; they stay queued";
                return Err(Error::new(Code::Unreachable, text));
            }
        }
    }
}

/// A request for a delegation. It ends when this is dropped.
struct Requesting<'a> {
    shared: &'a Shared,
    granted: Option<Delegation>,
    /// The session, while it may have got a delegation that this client does not know.
    in_doubt: Option<SessionId>,
}

impl Requesting<'_> {
    fn new(shared: &Shared) -> Requesting<'_> {
        Requesting {
            shared,
            granted: None,
            in_doubt: None,
        }
    }

    /// Sends the request, which is about `dir`, as the user that `client` acts as.
    async fn send(
        &mut self,
        client: &Client,
        dir: InodeId,
        op: DelegationOp,
    ) -> Result<(SessionId, DelegationReply)> {
        let sessions = self.shared.sessions(dir.shard());
        let deadline = client.context.meta_deadline();
        self.in_doubt = Some(sessions.session(deadline).await?);
        let act_as = client.context.act_as.as_deref();
        let sent_at = Instant::now();
        let done = sessions
            .send_once_in(None, act_as, Op::Delegation(op), deadline)
            .await;
        let is_unknown = matches!(&done, Err(error) if error.code == Code::UnknownOutcome);
        self.in_doubt = sessions.current().filter(|_| is_unknown || done.is_ok());
        let (session, OpReply::Delegation(reply)) = done? else {
            return Err(unexpected("a delegation"));
        };
        let time = match &reply {
            DelegationReply::Made { attr, .. } => attr.btime,
            DelegationReply::Adopted(adoption) => adoption.time,
            _ => return Err(unexpected("a delegation")),
        };
        (self.shared).update(|state, now| state.clock.handle_reply(time, sent_at..now.instant));
        Ok((session, reply))
    }

    fn finish(mut self, granted: Option<Delegation>) {
        (self.granted, self.in_doubt) = (granted, None);
    }
}

impl Drop for Requesting<'_> {
    fn drop(&mut self) {
        self.shared.update(|state, _| {
            state.in_doubt = self.in_doubt.or(state.in_doubt);
            state.handle_requested(self.granted.take());
        });
        self.shared.polling.notify_one();
    }
}

impl WritebackCache {
    /// Creates the cache of a connection. A change waits for `delay`, so that others can join its batch. `client` must
    /// not act as another user, and files in the trees must be opened through it.
    ///
    /// # Errors
    /// Same as [`Client::user`].
    pub async fn new(client: Client, delay: Duration) -> Result<WritebackCache> {
        let mut user = caller_of(client.user().await?);
        // The kernel checks the reads of a machine's users.
        let is_machine = client.own_machine().await?.is_some();
        user.superuser |= is_machine;
        let len_max = QUEUE_LEN_MAX.min(client.context.shared.options.memory_max / 4);
        let queue = Queue::new(delay, len_max.max(1));
        let mut state = State::new(user, queue, delay + IDLE_AFTER);
        state.is_machine = is_machine;
        state.candidates.is_eager = quarry_common::test_hooks::value("EAGER_ADOPTION").is_some();
        let shared = Arc::new(Shared {
            client,
            state: Mutex::new(state),
            work: Notify::new(),
            polling: Notify::new(),
            changed: Notify::new(),
            adopting: tokio::sync::Mutex::new(()),
        });
        let tasks = [
            task::spawn(flush::run(shared.clone())),
            task::spawn(recall::run(shared.clone())),
        ];
        Ok(WritebackCache {
            shared,
            _tasks: tasks.map(AbortOnDropHandle::new),
        })
    }

    /// Creates a directory as the user that `client` acts as. Outside the trees, this waits for the cluster and tries
    /// to start a new tree.
    ///
    /// # Errors
    /// Same as [`Client::mkdir_in`].
    pub async fn mkdir(
        &self,
        client: &Client,
        (parent, name): (InodeId, &[u8]),
        mode: NewMode,
    ) -> Result<Attr> {
        let op = Op::Mkdir {
            parent,
            name: name.to_vec(),
            mode,
        };
        if let Some(attr) = self.change(client, op).await? {
            return Ok(attr);
        }
        let may_request = self.shared.update(|state, now| {
            if state.is_machine {
                state.candidates.handle_made(now.instant);
            }
            !state.is_machine && state.begin_request(parent.shard(), now.instant)
        });
        if may_request {
            match self.request(client, (parent, name), mode).await {
                Err(error) if error.code == Code::NotSupported => {
                    tracing::warn!("changes wait for the cluster despite write-back: {error}");
                    let until = Some(Instant::now() + UNSUPPORTED_BACKOFF);
                    self.shared
                        .update(|state, _| state.unsupported_until = until);
                }
                made => return made,
            }
        }
        client.mkdir_in(parent, name, mode).await
    }

    #[inline(never)]
    fn request<'a>(
        &'a self,
        client: &'a Client,
        (parent, name): (InodeId, &'a [u8]),
        mode: NewMode,
    ) -> BoxFuture<'a, Result<Attr>> {
        Box::pin(async move {
            let mut requesting = Requesting::new(&self.shared);
            let op = DelegationOp::Mkdir {
                parent,
                name: name.to_vec(),
                mode,
                inodes: FIRST_INODES,
            };
            let (session, DelegationReply::Made { attr, grant }) =
                requesting.send(client, parent, op).await?
            else {
                return Err(unexpected("a new directory"));
            };
            let now = Instant::now();
            let granted = grant.map(|grant| Delegation::new(session, (&attr, name), &grant, now));
            if granted.is_none() {
                self.shared
                    .update(|state, _| state.candidates.handle_made(now));
            }
            requesting.finish(granted.transpose()?);
            Ok(attr)
        })
    }

    /// Makes a change as the user that `client` acts as, if it lies within a tree. Returns the attributes of the inode
    /// that was created, changed, moved or removed; they are current unless that inode was handed over.
    ///
    /// # Errors
    /// The error of the operation, `ClusterFull`, or `Io` after a loss.
    pub async fn change(&self, client: &Client, op: Op) -> Result<Option<Attr>> {
        let sets_atime = matches!(&op, Op::SetAttr { set, .. } if set.atime.is_some());
        let changed = self.submit(client, op, false).await?;
        if let Some(attr) = changed.as_ref().filter(|_| sets_atime) {
            client.context.shared.access_times.forget(attr.inode);
        }
        Ok(changed)
    }

    /// Creates a file in a tree, for [`WritebackCache::write`]. [`WritebackCache::release`] must follow.
    ///
    /// # Errors
    /// Same as [`Client::create_in`].
    pub async fn create(
        &self,
        client: &Client,
        (parent, name): (InodeId, &[u8]),
        mode: NewMode,
    ) -> Result<Option<Attr>> {
        let op = Op::Create {
            parent,
            name: name.to_vec(),
            mode,
            exclusive: true,
        };
        self.submit(client, op, true).await
    }

    async fn submit(&self, client: &Client, op: Op, opens: bool) -> Result<Option<Attr>> {
        self.adopt_for(client, &op).await?;
        let cached = state::places(&op).map_or([None; 2], |places| {
            places.map(|(dir, name)| {
                client
                    .metadata_cache_of(dir)
                    .name(dir, name, Instant::now())?
            })
        });
        let request = self.shared.update(|state, _| Request {
            op,
            cached,
            act_as: client.context.act_as.clone(),
            opens,
            barrier: state.barrier(),
        });
        let attempt = |state: &mut State, now| state.change(&request, now);
        self.shared.answer(attempt).await
    }

    /// Queues data for a file from [`WritebackCache::create`], at `offset` or, for `None`, at the end. Returns false
    /// if the file is or has now been handed over. Cancel-safe.
    ///
    /// # Errors
    /// `Unreachable`, `ClusterFull`, or `Io` after a loss.
    pub async fn write(&self, inode: InodeId, offset: Option<u64>, data: &[u8]) -> Result<bool> {
        let last_author = self.shared.update(|state, _| {
            let held = state.find(inode).map(|at| &state.delegations[at]);
            held.map(|held| Author::of(&held.act_as))
        });
        (self.write_by(last_author.unwrap_or_default(), inode, offset, data)).await
    }

    /// Like [`WritebackCache::write`], for any file. After false, writing the data overtakes no change of `author`.
    #[doc(hidden)]
    pub async fn write_by(
        &self,
        author: Author,
        inode: InodeId,
        offset: Option<u64>,
        data: &[u8],
    ) -> Result<bool> {
        let (barrier, checks_space) = self.shared.update(|state, now| {
            let is_recent = |at| now.instant < at + SPACE_CHECK_INTERVAL;
            let is_due = !state.space_checked_at.is_some_and(is_recent);
            let checks_space = is_due && state.find_local(inode).is_some();
            (state.barrier(), checks_space)
        });
        if checks_space {
            Box::pin(self.check_space()).await;
        }
        let attempt =
            |state: &mut State, now| state.write((author, barrier), (inode, offset), data, now);
        Ok(self.shared.answer(attempt).await?.is_some())
    }

    async fn check_space(&self) {
        let space = tokio::time::timeout(SPACE_CHECK_INTERVAL, self.shared.client.space()).await;
        self.shared.update(|state, now| {
            state.space_checked_at = Some(now.instant);
            // A total of zero means that no disk has reported yet.
            if let Ok(Ok(space)) = space
                && space.total > 0
            {
                state.is_nearly_full = space.free < SPACE_MIN;
            }
        });
    }

    /// Whether a write up to `end` that was not queued must be committed at once, so that it fails if it exceeds a quota.
    pub fn is_near_quota(&self, inode: InodeId, end: u64) -> bool {
        self.shared
            .update(|state, _| state.is_near_quota(inode, end))
    }

    /// Records that a file was closed, which completes its entry in the queue.
    pub fn release(&self, inode: InodeId) {
        self.shared.update(|state, _| state.release(inode));
    }

    async fn inspect<T>(
        &self,
        client: &Client,
        inode: InodeId,
        read: impl Fn(&Tree, &Caller) -> Result<T>,
    ) -> Result<Option<T>> {
        let act_as = client.context.act_as.as_deref();
        let attempt = |state: &mut State, now| state.inspect(inode, act_as, &read, now);
        self.shared.answer(attempt).await
    }

    /// Returns an inode's attributes, if the user that `client` acts as has the access in `want` (access(2) bits).
    ///
    /// # Errors
    /// `AccessDenied`, `Unreachable`.
    pub async fn attr(&self, client: &Client, inode: InodeId, want: u8) -> Result<Option<Attr>> {
        let read = |tree: &Tree, caller: &Caller| {
            let found = &tree.node(inode).inode;
            if want != 0 {
                found.check(caller, want.into())?;
            }
            Ok(found.attr.clone())
        };
        self.inspect(client, inode, read).await
    }

    /// Opens a closed file for reading, as rsync does just to set its mode. Call [`WritebackCache::hand_over`] before
    /// the first read.
    ///
    /// # Errors
    /// `AccessDenied`, `Unreachable`.
    pub async fn open_to_read(&self, inode: InodeId) -> Result<Option<Attr>> {
        let read = |tree: &Tree, caller: &Caller| {
            let node = tree.node(inode);
            node.inode.check(caller, OpenFileToken::READ.into())?;
            Ok((!node.is_open).then(|| (node.inode.attr.clone(), caller.superuser)))
        };
        let client = &self.shared.client;
        match self.inspect(client, inode, read).await?.flatten() {
            Some((attr, true)) => Ok(Some(attr)),
            // An empty change makes its batch fetch a token, which keeps the file readable if its mode changes.
            Some((_, false)) => {
                let set = SetAttr::default();
                match self.submit(client, Op::SetAttr { inode, set }, false).await {
                    // A reader is not stopped with its user's changes.
                    Err(error) if matches!(error.code, Code::ClusterFull | Code::Io) => Ok(None),
                    opened => opened,
                }
            }
            None => Ok(None),
        }
    }

    /// Looks up a name.
    ///
    /// # Errors
    /// `NotFound`, `NameTooLong`, `AccessDenied`, `Unreachable`.
    pub async fn lookup(&self, parent: InodeId, name: &[u8]) -> Result<Option<InodeId>> {
        let read = |tree: &Tree, caller: &Caller| tree.lookup(caller, (parent, name));
        self.inspect(&self.shared.client, parent, read).await
    }

    /// Returns all entries of a directory, sorted by name and without attributes. If there are more than `limit`, the
    /// delegation is returned instead.
    ///
    /// # Errors
    /// `Unreachable`.
    pub async fn list(&self, dir: InodeId, limit: usize) -> Result<Option<Vec<DirEntry>>> {
        let read = |tree: &Tree, _: &Caller| {
            let entries = &tree.node(dir).entries;
            let entry = |(name, inode): (&Vec<u8>, &InodeId)| DirEntry {
                name: name.clone(),
                inode: *inode,
                kind: tree.kind(*inode),
                attr: None,
            };
            Ok((entries.len() <= limit).then(|| entries.iter().map(entry).collect()))
        };
        match self.inspect(&self.shared.client, dir, read).await? {
            Some(None) => self.hand_over(dir, false).await.map(|()| None),
            listed => Ok(listed.flatten()),
        }
    }

    /// Returns the target of a symbolic link.
    ///
    /// # Errors
    /// `Unreachable`.
    pub async fn read_link(&self, inode: InodeId) -> Result<Option<Vec<u8>>> {
        let read = |tree: &Tree, _: &Caller| Ok(tree.node(inode).target.clone());
        self.inspect(&self.shared.client, inode, read).await
    }

    /// Returns the value of an extended attribute.
    ///
    /// # Errors
    /// `NoAttribute`, `AccessDenied`, `Unreachable`.
    pub async fn get_xattr(&self, inode: InodeId, name: &[u8]) -> Result<Option<Vec<u8>>> {
        let read = |tree: &Tree, caller: &Caller| tree.node(inode).inode.get_xattr(caller, name);
        self.inspect(&self.shared.client, inode, read).await
    }

    /// Returns the names of an inode's extended attributes.
    ///
    /// # Errors
    /// `Unreachable`.
    pub async fn list_xattrs(&self, inode: InodeId) -> Result<Option<Vec<Vec<u8>>>> {
        let read = |tree: &Tree, caller: &Caller| Ok(tree.node(inode).inode.list_xattrs(caller));
        self.inspect(&self.shared.client, inode, read).await
    }

    /// Whether an inode is in a tree, even if it was handed over. The metadata cache may then be behind.
    pub fn contains(&self, inode: InodeId) -> bool {
        self.shared.update(|state, _| state.find(inode).is_some())
    }

    /// Whether the cache holds no delegation.
    pub fn is_empty(&self) -> bool {
        self.shared.update(|state, _| state.delegations.is_empty())
    }

    /// How long a cache above this one may keep an inode's attributes and, for a directory, its names. The delegation is
    /// kept for that long. `None` if this cache does not answer for the inode.
    pub fn ttl(&self, inode: InodeId) -> Option<Duration> {
        self.shared.update(|state, now| {
            let at = state.find_local(inode)?;
            Some(state.delegations[at].lend(now.instant))
        })
    }
}
