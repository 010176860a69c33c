//! Advisory locks in requests and replies.

use crate::ids::{InodeId, LockOwner, SessionId};
use crate::locks::{Held, LockKind, LockMode};
use crate::wire::bounds;
use serde::{Deserialize, Serialize};

/// A requested or held advisory lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// `flock` or `fcntl`. Locks of different kinds never conflict.
    pub kind: LockKind,
    /// The owner within the session.
    pub owner: LockOwner,
    /// The offset of the first locked byte; 0 for [`LockKind::Whole`].
    pub start: u64,
    /// The byte after its last one; 2^63 is beyond every file.
    pub end: u64,
    /// Shared or exclusive.
    pub mode: LockMode,
    /// The process that requested the lock, for diagnostics.
    pub pid: u32,
}

impl Lock {
    /// The locked range, without its owner.
    pub fn held(&self) -> Held {
        Held {
            start: self.start,
            end: self.end,
            mode: self.mode,
            pid: self.pid,
        }
    }
}

/// A lock and the session that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldLock {
    /// The client.
    pub session: SessionId,
    /// The lock.
    pub lock: Lock,
}

/// A request to wait for a lock. Repeating it keeps the waiter's place in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockWait {
    /// The client.
    pub session: SessionId,
    /// The file.
    pub inode: InodeId,
    /// The requested lock.
    pub lock: Lock,
    /// Cancels the wait.
    pub gives_up: bool,
}

/// Asks the holder of a lock to finish the closes of the file that have already returned.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contention {
    pub id: u64,
    pub inode: InodeId,
}

/// The limit on the contentions in one message.
#[doc(hidden)]
pub const CONTENTIONS_MAX: usize = 1_024;

/// A lock holder's request for contentions.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentionPoll {
    pub session: SessionId,
    /// The contentions of the last reply, which the holder has handled.
    #[serde(deserialize_with = "bounds::at_most::<_, _, CONTENTIONS_MAX>")]
    pub handled: Vec<Contention>,
    /// Whether to wait for one, as long as for a recall.
    pub waits: bool,
}
