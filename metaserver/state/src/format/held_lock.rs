//! An advisory lock with its holder, as replies and refusals report it.

use quarry_common::ids::{LockOwner, SessionId};
use quarry_common::locks::{Held, LockKind};
use quarry_common::wire::meta::{HeldLock, Lock};

/// The holder or requester of a lock: an owner within a session.
pub type Holder = (SessionId, LockOwner);

/// A held lock and its holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldBy {
    /// The kind of lock.
    pub kind: LockKind,
    /// The holder.
    pub holder: Holder,
    /// The range.
    pub held: Held,
}

impl HeldBy {
    /// The lock as it is reported to clients.
    pub fn told(&self) -> HeldLock {
        let (session, owner) = self.holder;
        let Held {
            start,
            end,
            mode,
            pid,
        } = self.held;
        let lock = Lock {
            kind: self.kind,
            owner,
            start,
            end,
            mode,
            pid,
        };
        HeldLock { session, lock }
    }
}
