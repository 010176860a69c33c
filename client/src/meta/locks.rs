//! The locks that this client holds, by file. Tracking them makes closing an unlocked file free, and allows reacquiring
//! them in a new session.

use crate::meta::tokens::OpenFileTokens;
use quarry_common::error::Error;
use quarry_common::ids::{InodeId, LockOwner, SessionId, Version};
use quarry_common::locks::{LockKind, Ranges};
use quarry_common::sync::lock;
use quarry_common::wire::meta::op::OpFlag;
use quarry_common::wire::meta::{Caller, Lock, Op, OpReply};
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::{Semaphore, SemaphorePermit, watch};

/// Maximum number of concurrent lock waits: a quarter of a connection's request limit, so that unlock requests can
/// still be sent. Further waiters queue.
const WAITS_MAX: usize = 256;

/// The locks of a client.
pub(crate) struct Locks {
    files: Arc<Mutex<Files>>,
    waits: Semaphore,
}

type Files = HashMap<InodeId, Arc<Locked>>;

impl Default for Locks {
    fn default() -> Locks {
        Locks {
            files: Arc::default(),
            waits: Semaphore::new(WAITS_MAX),
        }
    }
}

/// The locks in one file.
struct Locked {
    /// Held while the locks change, so that the recorded state follows the order of the replies.
    turn: tokio::sync::Mutex<()>,
    state: Mutex<State>,
    /// The number of closes in progress.
    closing: watch::Sender<u32>,
    /// The number of writes in progress.
    changing: watch::Sender<u32>,
}

#[derive(Default)]
struct State {
    /// The session that holds the locks.
    session: SessionId,
    /// The data version at the last time the locks were known to be held.
    version: Version,
    owners: BTreeMap<(LockKind, LockOwner), Ranges>,
    /// The credentials with which each of `owners` last acquired a lock.
    lockers: BTreeMap<(LockKind, LockOwner), Locker>,
    /// Lock attempts in progress, and how often their owner has closed the file since.
    attempts: BTreeMap<(LockKind, LockOwner), Attempts>,
    /// Why the locks were lost. Writes are rejected until the open file has been failed.
    lost: Option<Error>,
}

/// The credentials with which a lock was acquired, and is reacquired in a new session.
#[derive(Clone, Default)]
pub(crate) struct Locker {
    pub act_as: Option<Arc<Caller>>,
    pub tokens: OpenFileTokens,
}

#[derive(Default)]
struct Attempts {
    count: u32,
    closes: u32,
}

impl State {
    fn is_needed(&self) -> bool {
        !self.owners.is_empty() || !self.attempts.is_empty() || self.lost.is_some()
    }
}

/// A reference to a file's lock state. The state is removed with the last reference if it holds no locks.
pub(crate) struct InUse {
    files: Arc<Mutex<Files>>,
    inode: InodeId,
    locked: Arc<Locked>,
    /// The attempt that this reference belongs to, and its owner's close count when it began.
    attempt: Option<((LockKind, LockOwner), u32)>,
}

/// Marks a close as in progress until it is dropped.
pub(crate) struct Closing(InUse);

impl Closing {
    /// Returns whether the owner holds no more locks.
    pub fn is_done(&self, kind: LockKind, owner: LockOwner) -> bool {
        !self.0.has(kind, owner)
    }
}

/// Marks a write as in progress until it is dropped.
pub(crate) struct Changing<'a>(&'a watch::Sender<u32>);

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl Drop for Closing {
    fn drop(&mut self) {
        self.0.locked.closing.send_modify(|count| *count -= 1);
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        let mut files = lock(&self.files);
        let mut state = self.locked.state();
        if let Some((of, _)) = self.attempt
            && let Some(attempts) = state.attempts.get_mut(&of)
        {
            attempts.count -= 1;
            if attempts.count == 0 {
                state.attempts.remove(&of);
            }
        }
        // Only the map and this reference remain, and none can be added while the map is locked.
        if !state.is_needed() && Arc::strong_count(&self.locked) == 2 {
            files.remove(&self.inode);
        }
    }
}

/// Returns the file whose contents an operation changes.
pub(crate) fn written_by(op: &Op) -> Option<InodeId> {
    match op {
        // No batch changes the contents of two files.
        Op::List { ops, .. } => ops.iter().find_map(written_by),
        _ => op.main_inode_if(OpFlag::Writes),
    }
}

impl Locks {
    fn in_use(&self, files: &mut Files, inode: InodeId) -> Option<InUse> {
        files.get(&inode).map(|locked| InUse {
            files: self.files.clone(),
            inode,
            locked: locked.clone(),
            attempt: None,
        })
    }

    /// The locks in a file, if there are any.
    pub fn find(&self, inode: InodeId) -> Option<InUse> {
        self.in_use(&mut lock(&self.files), inode)
    }

    /// All files with locks.
    pub fn all(&self) -> Vec<InUse> {
        let mut files = lock(&self.files);
        let inodes: Vec<InodeId> = files.keys().copied().collect();
        let all = inodes.into_iter();
        all.filter_map(|inode| self.in_use(&mut files, inode))
            .collect()
    }

    /// Whether a request that depends on any file's locks is in progress.
    pub fn is_any_in_use(&self) -> bool {
        lock(&self.files)
            .values()
            .any(|locked| Arc::strong_count(locked) > 1)
    }

    /// Registers a lock attempt.
    pub fn begin(&self, inode: InodeId, wanted: &Lock) -> InUse {
        let mut files = lock(&self.files);
        let locked = files.entry(inode).or_insert_with(|| {
            Arc::new(Locked {
                turn: tokio::sync::Mutex::default(),
                state: Mutex::default(),
                closing: watch::Sender::new(0),
                changing: watch::Sender::new(0),
            })
        });
        let of = (wanted.kind, wanted.owner);
        let closes = {
            let mut state = locked.state();
            let attempts = state.attempts.entry(of).or_default();
            attempts.count += 1;
            attempts.closes
        };
        InUse {
            files: self.files.clone(),
            inode,
            locked: locked.clone(),
            attempt: Some((of, closes)),
        }
    }

    /// Waits for a slot for one lock wait request.
    pub async fn place(&self) -> SemaphorePermit<'_> {
        self.waits
            .acquire()
            .await
            .expect("the semaphore is never closed")
    }
}

impl Locked {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl InUse {
    fn state(&self) -> MutexGuard<'_, State> {
        self.locked.state()
    }

    pub fn inode(&self) -> InodeId {
        self.inode
    }

    /// Waits for exclusive access to change this file's locks.
    pub async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.locked.turn.lock().await
    }

    /// Waits until earlier closes have released their locks.
    pub async fn none_closes(&self) {
        let mut closing = self.locked.closing.subscribe();
        // This cannot fail, because `self` holds the sender.
        closing.wait_for(|count| *count == 0).await.ok();
    }

    /// Records that an owner closed the file. Returns `None` if it holds no locks and has no attempt in progress.
    pub fn close(self, kind: LockKind, owner: LockOwner) -> Option<Closing> {
        let of = (kind, owner);
        {
            let mut state = self.state();
            if let Some(attempts) = state.attempts.get_mut(&of) {
                attempts.closes += 1;
            }
            if !state.owners.contains_key(&of) {
                return None;
            }
        }
        self.locked.closing.send_modify(|count| *count += 1);
        Some(Closing(self))
    }

    /// Whether the owner has closed the file since this attempt began.
    pub fn was_closed(&self) -> bool {
        let state = self.state();
        self.attempt.is_some_and(|(of, before)| {
            let attempts = state.attempts.get(&of);
            attempts.is_some_and(|attempts| attempts.closes != before)
        })
    }

    /// Whether an owner has locks.
    pub fn has(&self, kind: LockKind, owner: LockOwner) -> bool {
        self.state().owners.contains_key(&(kind, owner))
    }

    /// Returns the session that holds an owner's locks.
    pub fn holds(&self, kind: LockKind, owner: LockOwner) -> Option<SessionId> {
        let state = self.state();
        state
            .owners
            .contains_key(&(kind, owner))
            .then_some(state.session)
    }

    /// Returns the session that holds the locks, or `None` if there are none.
    ///
    /// # Errors
    /// The reason that the locks were lost.
    pub fn session(&self) -> Result<Option<SessionId>, Error> {
        let state = self.state();
        match &state.lost {
            Some(why) => Err(why.clone()),
            None => Ok((!state.owners.is_empty()).then_some(state.session)),
        }
    }

    /// Returns the data version at the last time the locks were known to be held, and the locks.
    pub fn all(&self) -> (Version, Vec<Lock>) {
        let state = self.state();
        let all = state.owners.iter().flat_map(|((kind, owner), ranges)| {
            ranges.iter().map(|held| Lock {
                kind: *kind,
                owner: *owner,
                start: held.start,
                end: held.end,
                mode: held.mode,
                pid: held.pid,
            })
        });
        (state.version, all.collect())
    }

    /// Records that a lock was granted.
    pub fn handle_locked(&self, session: SessionId, lock: Lock, version: Version) {
        self.handle_doubted(session, lock);
        let mut state = self.state();
        // A commit may be in flight, and its reply may arrive before this one or never.
        state.version = state.version.max(version);
    }

    /// Records the credentials with which a lock was, or may have been, granted.
    pub fn set_locker(&self, lock: &Lock, locker: Locker) {
        self.state().lockers.insert((lock.kind, lock.owner), locker);
    }

    /// Returns the credentials with which a lock was granted.
    pub fn locker(&self, lock: &Lock) -> Locker {
        let state = self.state();
        let locker = state.lockers.get(&(lock.kind, lock.owner));
        locker.cloned().unwrap_or_default()
    }

    /// Registers a write in the session that holds the locks.
    pub fn begin_change(&self) -> Changing<'_> {
        self.locked.changing.send_modify(|count| *count += 1);
        Changing(&self.locked.changing)
    }

    /// Waits until all writes in progress have ended.
    pub async fn none_changes(&self) {
        let mut changing = self.locked.changing.subscribe();
        // This cannot fail, because `self` holds the sender.
        changing.wait_for(|count| *count == 0).await.ok();
    }

    /// Records that a lock may have been granted.
    pub fn handle_doubted(&self, session: SessionId, lock: Lock) {
        let mut state = self.state();
        state.session = session;
        let ranges = state.owners.entry((lock.kind, lock.owner)).or_default();
        ranges.lock(lock.held());
    }

    /// Records that an owner released a range.
    pub fn handle_unlocked(&self, kind: LockKind, owner: LockOwner, range: &Range<u64>) {
        let mut state = self.state();
        if let Some(ranges) = state.owners.get_mut(&(kind, owner)) {
            ranges.unlock(range.start, range.end);
            if ranges.is_empty() {
                state.owners.remove(&(kind, owner));
                state.lockers.remove(&(kind, owner));
            }
        }
    }

    /// Records a write by the session that holds the locks.
    pub fn handle_written(&self, reply: &OpReply) {
        match reply {
            OpReply::Attr(attr) | OpReply::Appended { attr, .. } if attr.inode == self.inode => {
                let mut state = self.state();
                // Replies can arrive in any order.
                state.version = state.version.max(attr.data_version);
            }
            OpReply::List(replies) => replies.iter().for_each(|reply| self.handle_written(reply)),
            _ => {}
        }
    }

    /// Records that all locks were reacquired in a new session.
    pub fn handle_moved(&self, session: SessionId) {
        self.state().session = session;
    }

    /// Records that the locks were lost. Writes are rejected until [`InUse::forget`].
    pub fn handle_lost(&self, why: Error) {
        let mut state = self.state();
        state.owners.clear();
        state.lockers.clear();
        state.lost = Some(why);
    }

    /// Records that the locks have ended together with their open files.
    pub fn clear(&self) {
        let mut state = self.state();
        state.owners.clear();
        state.lockers.clear();
    }

    /// Clears the loss, once the open file has been failed.
    pub fn forget(&self) {
        self.state().lost = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::wire::meta::SetAttr;

    #[test]
    fn a_write_inside_a_list_is_covered_by_the_locks() {
        let inode = InodeId(7);
        let bytes = Op::CommitExtents {
            inode,
            extents: Vec::new(),
            receipts: Vec::new(),
            size: None,
            mtime: None,
        };
        let times = Op::SetAttr {
            inode,
            set: SetAttr::default(),
        };
        assert_eq!(written_by(&times), None);
        let both = Op::List {
            expectations: Vec::new(),
            ops: vec![times, bytes],
        };
        assert_eq!(written_by(&both), Some(inode));
    }
}
