//! Sessions in the replicated state. They make mutations apply exactly once, and determine which chunks a client may
//! commit.

mod ranges;
mod reply_cache;
mod request;
#[cfg(test)]
mod tests;
mod unnamed;

pub use ranges::{OpenRanges, RANGES_MAX, add_range, check_own, mark};
pub(crate) use reply_cache::replace;
pub use reply_cache::{Admission, admit, record};
pub use request::Request;
pub use unnamed::{UNNAMED_MAX, hold, holds, release};

use super::locks;
use crate::engine::callers::find;
use crate::engine::txn::{Txn, load};
use crate::engine::{delegations, replies};
use crate::format::data_records::{
    AnswersRecord, LostAnswersRecord, LostSessionRecord, SessionRecord,
};
use crate::format::keys::{self, SessionKey, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::Record;
use crate::format::refusal::Refusal;
use quarry_common::ids::{Epoch, RequestNumber, SessionId};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::{Family, KvRead, after_prefix, read_all};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The number of expired sessions that are remembered. For older ones, the outcome of every request is unknown.
pub const LOST_MAX: usize = 4_096;

/// An expired session's replies are kept only up to this [weight](crate::engine::replies::weight), 64 MiB for all
/// sessions.
const LOST_ANSWERS_LEN_MAX: usize = 16 << 10;

/// The certificate hash of an expired session whose replies are kept.
pub fn lost_certificate(state: &dyn KvRead, session: SessionId) -> Result<Option<[u8; 32]>> {
    let key = keys::system(SystemKey::LostAnswers(session));
    let kept: Option<LostAnswersRecord> = load(state, Family::System, &key)?;
    Ok(kept.map(|kept| kept.certificate))
}

/// All open sessions, for a new leader that gives each a full lease. It takes microseconds per session, so do not call
/// it on an async thread.
pub fn all(state: &dyn KvRead) -> Result<Vec<(SessionId, SessionRecord)>> {
    let mut sessions = Vec::new();
    let mut from = Vec::new();
    // A session has many keys, so seek once per session instead of visiting them all.
    loop {
        let mut found = None;
        state.scan(Family::Sessions, &from, None, &mut |key, value| {
            let parsed = keys::parse_session(key);
            found = Some(parsed.and_then(|key| Ok((key, SessionRecord::from_bytes(value)?))));
            ControlFlow::Break(())
        })?;
        let Some(found) = found else {
            return Ok(sessions);
        };
        // Its record is the first of its keys.
        let ((session, _), record) = found?;
        sessions.push((session, record));
        match after_prefix(&keys::session_prefix(session)) {
            Some(next) => from = next,
            None => return Ok(sessions),
        }
    }
}

/// Opens a session. The high bits of its id hold the shard and the cluster's incarnation, so no id is reused, even
/// after a restore.
pub fn open(txn: &mut Txn<'_>, user: String, certificate: [u8; 32]) -> OpResult<SessionId> {
    let incarnation = Epoch(txn.number(SystemKey::Epoch)?).incarnation();
    let sequence = txn.number(SystemKey::NextSession)?.max(1);
    if sequence >= 1 << 48 {
        return Err(OpError::refused(
            Code::ClusterFull,
            "all session numbers are used up",
        ));
    }
    txn.set_number(SystemKey::NextSession, sequence + 1);
    let session = SessionId::new(txn.shard(), incarnation, sequence);
    let opened = txn.version();
    let record = SessionRecord {
        user,
        certificate,
        opened,
    };
    txn.put(
        Family::Sessions,
        keys::session(session, SessionKey::Record),
        &record,
    );
    let answers = AnswersRecord {
        below: RequestNumber(1),
        answers: BTreeMap::new(),
    };
    txn.put(
        Family::Sessions,
        keys::session(session, SessionKey::Answers),
        &answers,
    );
    Ok(session)
}

fn parts(txn: &Txn<'_>, session: SessionId) -> OpResult<Vec<SessionKey>> {
    let prefix = keys::session_prefix(session);
    read_all(txn.state(), Family::Sessions, &prefix, |key, _| {
        Ok(keys::parse_session(key)?.1)
    })
    .map_err(OpError::Broken)
}

/// Ends the session of a crashed process. Its locks and unnamed inodes pass to another session in the same step, so
/// no lock is ever free.
///
/// # Errors
/// `SessionLost` unless both are open.
pub(crate) fn inherit(txn: &mut Txn<'_>, from: SessionId, to: SessionId) -> OpResult<()> {
    if check_open(txn, from)?.certificate != check_open(txn, to)?.certificate || from == to {
        return Err(Refusal::SessionNotOpen { session: from }.into());
    }
    for part in parts(txn, from)? {
        if let SessionKey::Locked(inode, kind) = part {
            locks::transfer(txn, (inode, kind), from, to)?;
        } else if let SessionKey::Unnamed(inode) = part {
            release(txn, from, inode);
            hold(txn, to, inode)?;
        }
    }
    end(txn, from, false)
}

/// Ends a session, if it is open. Its unnamed inodes become orphans, and its locks, ranges and delegations are
/// released. An expired (`lost`) session is remembered with its unacknowledged replies, so that a disconnected client's
/// retry gets the original reply and the client does not repeat the mutation in a new session.
pub fn end(txn: &mut Txn<'_>, session: SessionId, lost: bool) -> OpResult<()> {
    let Some(record) = find(txn.state(), session).map_err(OpError::Broken)? else {
        return Ok(());
    };
    let all = parts(txn, session)?;
    let key = keys::session(session, SessionKey::Answers);
    let answers: Option<AnswersRecord> = txn.get(Family::Sessions, &key)?;
    for part in all {
        match part {
            SessionKey::Unnamed(inode) => {
                let mut record = txn.referred_inode(inode)?;
                txn.make_orphan(inode, &mut record);
                txn.put_inode(inode, &mut record)?;
            }
            SessionKey::Locked(inode, kind) => locks::forget(txn, session, inode, kind)?,
            SessionKey::Record
            | SessionKey::Answers
            | SessionKey::Range(..)
            | SessionKey::OpenChunk(..)
            | SessionKey::LockCount
            | SessionKey::UnnamedBound => {}
        }
        txn.delete(Family::Sessions, keys::session(session, part));
    }
    delegations::end_all(txn, session);
    if lost {
        remember_lost(txn, session, record.certificate, answers)?;
    }
    Ok(())
}

fn remember_lost(
    txn: &mut Txn<'_>,
    session: SessionId,
    certificate: [u8; 32],
    answers: Option<AnswersRecord>,
) -> OpResult<()> {
    let remembered = read_all(
        txn.state(),
        Family::System,
        &keys::lost_sessions(),
        |key, _| keys::parse_lost_session(key),
    )
    .map_err(OpError::Broken)?;
    let too_many = (remembered.len() + 1).saturating_sub(LOST_MAX);
    for old in remembered.into_iter().take(too_many) {
        for part in [SystemKey::LostSession(old), SystemKey::LostAnswers(old)] {
            txn.delete(Family::System, keys::system(part));
        }
    }
    let last = answers
        .as_ref()
        .map_or(RequestNumber(0), AnswersRecord::last);
    let fits = |answers: &_| replies::total_weight(answers, txn.level()) <= LOST_ANSWERS_LEN_MAX;
    if let Some(answers) = answers.filter(fits) {
        let key = keys::system(SystemKey::LostAnswers(session));
        let kept = LostAnswersRecord {
            certificate,
            answers,
        };
        txn.put(Family::System, key, &kept);
    }
    txn.put(
        Family::System,
        keys::system(SystemKey::LostSession(session)),
        &LostSessionRecord { last },
    );
    Ok(())
}

/// The error for a request that has no cached reply and whose session is not open: `UnknownOutcome` if it may have been
/// applied, `SessionLost` if it certainly was not.
fn gone(txn: &Txn<'_>, session: SessionId, number: RequestNumber) -> OpResult<Error> {
    let lost: Option<LostSessionRecord> = txn.get(
        Family::System,
        &keys::system(SystemKey::LostSession(session)),
    )?;
    let incarnation = Epoch(txn.number(SystemKey::Epoch)?).incarnation();
    let sequence = txn.number(SystemKey::NextSession)?.max(1);
    let next = SessionId::new(txn.shard(), incarnation, sequence);
    let existed = session != SessionId::NONE && session < next;
    let may_be_done = match lost {
        Some(lost) => number <= lost.last,
        None => existed,
    };
    Ok(if may_be_done { unknown(session, number) } else { not_done(session, number) })
}

/// The error for a request that may have been applied in a session that has ended. Its effect may have ended with the
/// session.
pub fn unknown(session: SessionId, number: RequestNumber) -> Error {
    let text = format!(
        "session {session} has ended, and request {number} may already have been applied: check \
         the result, and continue in a new session"
    );
    Error::new(Code::UnknownOutcome, text)
}

fn not_done(session: SessionId, number: RequestNumber) -> Error {
    let text = format!(
        "session {session} is not open; request {number} was not applied: repeat it in a new session"
    );
    Error::new(Code::SessionLost, text)
}

/// Fails with `SessionLost` unless the session is open.
pub fn check_open(txn: &Txn<'_>, session: SessionId) -> OpResult<SessionRecord> {
    find(txn.state(), session)
        .map_err(OpError::Broken)?
        .ok_or_else(|| Refusal::SessionNotOpen { session }.into())
}
