//! Stores the advisory locks on each file.
//!
//! Each session also lists the files on which it holds locks, so that ending it releases them. A released lock leaves
//! no record.

use crate::engine::txn::Txn;
use crate::format::data_records::{LockRecord, Present};
use crate::format::held_lock::{HeldBy, Holder};
use crate::format::keys::{self, SessionKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{NumberRecord, Record};
use crate::format::refusal::Refusal;
use quarry_common::Result;
use quarry_common::ids::{InodeId, SessionId};
use quarry_common::limits::{LOCKS_PER_FILE_MAX, LOCKS_PER_SESSION_MAX};
use quarry_common::locks::{Held, LockKind, Ranges};
use quarry_metaserver_store::{Family, KvRead, read_all};

/// All locks of one kind on a file, ordered by start offset.
pub fn held(state: &dyn KvRead, inode: InodeId, kind: LockKind) -> Result<Vec<HeldBy>> {
    let prefix = keys::locks(inode, kind);
    read_all(state, Family::Locks, &prefix, |key, value| {
        let (_, kind, start, holder) = keys::parse_lock(key)?;
        let LockRecord { end, mode, pid } = LockRecord::from_bytes(value)?;
        let held = Held {
            start,
            end,
            mode,
            pid,
        };
        Ok(HeldBy { kind, holder, held })
    })
}

/// Whether a session has any locks.
pub fn has_any(state: &dyn KvRead, session: SessionId) -> Result<bool> {
    let key = keys::session(session, SessionKey::LockCount);
    Ok(state.get(Family::Sessions, &key)?.is_some())
}

/// The first lock of another holder that conflicts with `wanted`.
pub fn blocker<'a>(all: &'a [HeldBy], holder: Holder, wanted: &Held) -> Option<&'a HeldBy> {
    all.iter()
        .find(|lock| lock.holder != holder && lock.held.excludes(wanted))
}

/// The ranges that `holder` has locked.
fn of(all: &[HeldBy], holder: Holder) -> Ranges {
    let own = all.iter().filter(|lock| lock.holder == holder);
    own.map(|lock| lock.held).collect()
}

/// Changes a holder's locks on a file. `all` are the file's current locks of that kind.
///
/// # Errors
/// `TooManyLocks`.
pub fn change(
    txn: &mut Txn<'_>,
    (inode, kind): (InodeId, LockKind),
    all: &[HeldBy],
    holder: Holder,
    change: impl FnOnce(&mut Ranges),
) -> OpResult<()> {
    let before = of(all, holder);
    let mut after = before.clone();
    change(&mut after);
    if after == before {
        return Ok(());
    }
    if after.len() > before.len() && all.len() - before.len() + after.len() > LOCKS_PER_FILE_MAX {
        let count = all.len();
        return Err(Refusal::TooManyLocksOnFile { inode, count }.into());
    }
    for held in before.iter() {
        txn.delete(Family::Locks, keys::lock(inode, kind, held.start, holder));
    }
    for held in after.iter() {
        let record = LockRecord {
            end: held.end,
            mode: held.mode,
            pid: held.pid,
        };
        let key = keys::lock(inode, kind, held.start, holder);
        txn.put(Family::Locks, key, &record);
    }
    let (session, _) = holder;
    count(txn, session, before.len(), after.len())?;
    let of_session = |lock: &&HeldBy| lock.holder.0 == session;
    let others = all.iter().filter(of_session).count() - before.len();
    let key = keys::session(session, SessionKey::Locked(inode, kind));
    match (others + before.len(), others + after.len()) {
        (0, _) => txn.put(Family::Sessions, key, &Present),
        (_, 0) => txn.delete(Family::Sessions, key),
        _ => {}
    }
    Ok(())
}

/// Gives a session's locks on a file to another session, which must have none there.
pub(super) fn transfer(
    txn: &mut Txn<'_>,
    (inode, kind): (InodeId, LockKind),
    from: SessionId,
    to: SessionId,
) -> OpResult<()> {
    let mut all = held(txn.state(), inode, kind).map_err(OpError::Broken)?;
    if let Some(by) = all.iter().find(|lock| lock.holder.0 == to) {
        return Err(Refusal::Locked { inode, by: *by }.into());
    }
    all.retain(|lock| lock.holder.0 == from);
    for lock in &all {
        let Held {
            start,
            end,
            mode,
            pid,
        } = lock.held;
        txn.delete(Family::Locks, keys::lock(inode, kind, start, lock.holder));
        let key = keys::lock(inode, kind, start, (to, lock.holder.1));
        txn.put(Family::Locks, key, &LockRecord { end, mode, pid });
    }
    txn.put(
        Family::Sessions,
        keys::session(to, SessionKey::Locked(inode, kind)),
        &Present,
    );
    count(txn, to, 0, all.len())
}

/// Adjusts a session's lock count, and enforces its limit.
fn count(txn: &mut Txn<'_>, session: SessionId, less: usize, more: usize) -> OpResult<()> {
    let key = keys::session(session, SessionKey::LockCount);
    let before: NumberRecord = txn.get(Family::Sessions, &key)?.unwrap_or_default();
    let after = (before.0 + more as u64).saturating_sub(less as u64);
    if after > before.0 && after > LOCKS_PER_SESSION_MAX {
        let count = before.0;
        return Err(Refusal::TooManyLocksInSession { count }.into());
    }
    match after {
        after if after == before.0 => {}
        0 => txn.delete(Family::Sessions, key),
        after => txn.put(Family::Sessions, key, &NumberRecord(after)),
    }
    Ok(())
}

/// Releases an ended session's locks on a file. The caller removes the keys in `sessions`.
pub fn forget(
    txn: &mut Txn<'_>,
    session: SessionId,
    inode: InodeId,
    kind: LockKind,
) -> OpResult<()> {
    let all = held(txn.state(), inode, kind).map_err(OpError::Broken)?;
    for lock in all.iter().filter(|lock| lock.holder.0 == session) {
        let key = keys::lock(inode, kind, lock.held.start, lock.holder);
        txn.delete(Family::Locks, key);
    }
    Ok(())
}
