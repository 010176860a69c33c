//! The reply cache, which makes each request apply exactly once. A reply is kept until its session acknowledges it.
//!
//! All replies of a session are one record, written once per log entry however many of its requests the entry holds.
//! With one key per reply, inserting and deleting replies would be three of the five writes of a file creation.

use super::{gone, not_done, unknown};
use crate::engine::replies::{ReplyCache, weight};
use crate::engine::txn::Txn;
use crate::format::data_records::{KeptAnswer, LostAnswersRecord};
use crate::format::keys::{self, SessionKey, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::refusal::stored_text;
use crate::format::reply::Answer;
use bytes::Bytes;
use quarry_common::ids::{RequestNumber, SessionId};
use quarry_common::limits::OPEN_REQUESTS_MAX;
use quarry_common::{Code, Error, codec};
use quarry_metaserver_store::Family;

/// Once a session's unacknowledged replies have this [`weight`], only its oldest request runs. The whole record is
/// rewritten with each entry.
pub const KEPT_LEN_MAX: usize = 256 << 10;

/// Whether a request is to be run.
#[derive(Debug)]
pub enum Admission {
    /// The request was not seen before.
    New,
    /// The request is a retry, and this is the cached reply.
    Answered(Bytes),
    /// The request is a retry with a cached reply, but its session has ended since.
    AnsweredBeforeEnd(Bytes),
    /// The request must not run, and the refusal must not be cached.
    Refused(Error),
}

/// The reply cache of an open session, loaded on first use.
fn kept<'a>(txn: &'a mut Txn<'_>, session: SessionId) -> OpResult<Option<&'a mut ReplyCache>> {
    if !txn.answers.contains_key(&session) {
        let key = keys::session(session, SessionKey::Answers);
        let Some(record) = txn.get(Family::Sessions, &key)? else {
            return Ok(None);
        };
        let cache = ReplyCache::new(record, txn.level());
        txn.answers.insert(session, cache);
    }
    Ok(txn.answers.get_mut(&session))
}

/// Looks a request up in its session's reply cache, and drops the replies below `answered_below`.
///
/// If the session is not open and has no cached reply, the refusal is `SessionLost` or `UnknownOutcome`. It is
/// `NumberReused` if the number was used for another operation or its reply was acknowledged. It is `Overloaded` if the
/// session has too many outstanding requests or unacknowledged bytes: the client must acknowledge replies first.
pub fn admit(
    txn: &mut Txn<'_>,
    session: SessionId,
    number: RequestNumber,
    answered_below: RequestNumber,
    body_hash: u64,
) -> OpResult<Admission> {
    let Some(kept) = kept(txn, session)? else {
        return admit_late(txn, session, number, body_hash);
    };
    let refuse = |code, text: String| Ok(Admission::Refused(Error::new(code, text)));
    if number == RequestNumber(0) || answered_below > number {
        let text = format!(
            "request {number} of session {session} acknowledges all replies below \
             {answered_below}: request numbers start at 1, and a request cannot acknowledge its \
             own reply"
        );
        return refuse(Code::Malformed, text);
    }
    if number < kept.record.below {
        let text = format!(
            "request {number} of session {session} was already answered, and the session has \
             acknowledged all replies below {}",
            kept.record.below
        );
        return refuse(Code::NumberReused, text);
    }
    if number.0 - kept.record.below.max(answered_below).0 >= OPEN_REQUESTS_MAX {
        let text = format!(
            "session {session} has {OPEN_REQUESTS_MAX} outstanding requests: wait for replies \
             before sending request {number}"
        );
        return refuse(Code::Overloaded, text);
    }
    kept.forget_below(answered_below);
    match kept.record.answers.get(&number) {
        Some(found) if found.body_hash == body_hash => {
            return Ok(Admission::Answered(found.answer.clone().into()));
        }
        Some(_) => {
            let text = format!(
                "request number {number} of session {session} was already used for another \
                 operation: every operation needs a new number"
            );
            return refuse(Code::NumberReused, text);
        }
        None => {}
    }
    // The oldest request always runs, so that the session can make progress.
    if kept.len >= KEPT_LEN_MAX && number > kept.record.below {
        let text = format!(
            "session {session} has {} bytes of unacknowledged replies: wait for them before sending request {number}",
            kept.len
        );
        return refuse(Code::Overloaded, text);
    }
    Ok(Admission::New)
}

/// Looks up a request of an ended session, which never runs. Earlier mutations stay applied, except for effects that
/// end with the session, such as locks.
fn admit_late(
    txn: &Txn<'_>,
    session: SessionId,
    number: RequestNumber,
    body_hash: u64,
) -> OpResult<Admission> {
    let key = keys::system(SystemKey::LostAnswers(session));
    let kept: Option<LostAnswersRecord> = txn.get(Family::System, &key)?;
    let answers = kept.map(|kept| kept.answers);
    let Some(mut answers) = answers.filter(|answers| number >= answers.below) else {
        return Ok(Admission::Refused(gone(txn, session, number)?));
    };
    Ok(match answers.answers.remove(&number) {
        Some(found) if found.body_hash == body_hash => {
            Admission::AnsweredBeforeEnd(found.answer.into())
        }
        Some(_) => Admission::Refused(unknown(session, number)),
        None => Admission::Refused(not_done(session, number)),
    })
}

/// Caches the refusal of an admitted request, with the text that the feature level prescribes.
pub(super) fn record_refusal(
    txn: &mut Txn<'_>,
    session: SessionId,
    number: RequestNumber,
    body_hash: u64,
    error: &Error,
) -> OpResult<()> {
    let stored: Answer = Err(Error::new(error.code, stored_text(error, txn.level())));
    record(
        txn,
        session,
        number,
        body_hash,
        &codec::encode(&stored).into(),
    )
}

/// Caches the encoded reply to an admitted request.
pub fn record(
    txn: &mut Txn<'_>,
    session: SessionId,
    number: RequestNumber,
    body_hash: u64,
    answer: &Bytes,
) -> OpResult<()> {
    let Some(kept) = kept(txn, session)? else {
        let text = format!("request {number} ended its own session {session}");
        return Err(OpError::Broken(Error::bug(text)));
    };
    let answer = KeptAnswer {
        body_hash,
        answer: answer.to_vec(),
    };
    kept.len += weight(&answer.answer, kept.level);
    let is_first = kept.record.answers.insert(number, answer).is_none();
    kept.changed = true;
    txn.require(is_first, "a request runs only once")
}

/// Replaces or removes the cached reply to a request, unless the session has acknowledged it meanwhile.
pub(crate) fn replace(
    txn: &mut Txn<'_>,
    session: SessionId,
    number: RequestNumber,
    answer: Option<&Bytes>,
) -> OpResult<()> {
    let Some(kept) = kept(txn, session)? else {
        return Ok(());
    };
    let Some(old) = kept.record.answers.remove(&number) else {
        return Ok(());
    };
    kept.len -= weight(&old.answer, kept.level);
    kept.changed = true;
    match answer {
        Some(answer) => record(txn, session, number, old.body_hash, answer),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::replies::REFUSAL_WEIGHT;
    use crate::format::reply::Reply;
    use quarry_common::version::FeatureLevel;
    use quarry_common::wire::meta::{OpReply, Outcome, Position};

    #[test]
    fn the_wording_of_an_abort_does_not_count_in_the_reply_cache() {
        let of = |text: &str| {
            let outcome = Outcome::Aborted {
                at: Position::Step(0),
                error: Error::new(Code::Exists, text),
            };
            let answer: Answer = Ok(Reply::Op(OpReply::Transacted(outcome)));
            weight(&codec::encode(&answer), FeatureLevel::V2)
        };
        assert_eq!(
            (of("short"), of("a longer wording")),
            (REFUSAL_WEIGHT, REFUSAL_WEIGHT)
        );
    }
}
