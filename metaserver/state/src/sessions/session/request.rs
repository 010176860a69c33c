//! A client's numbered request: its admission, and the caching of its answer.

use super::reply_cache::{Admission, admit, record, record_refusal};
use super::unknown;
use crate::engine::sharding::commit_records;
use crate::engine::txn::Txn;
use crate::format::reply::{Answer, Reply};
use bytes::Bytes;
use quarry_common::ids::{RequestNumber, SessionId};
use quarry_common::wire::meta::Op;
use quarry_common::{Code, Result, codec};
use serde::{Deserialize, Serialize};

/// Identifies a mutation, so that it is applied exactly once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The session.
    pub session: SessionId,
    /// The request's number within the session.
    pub number: RequestNumber,
    /// The client acknowledges the replies below this number.
    pub answered_below: RequestNumber,
    /// The hash of the encoded operation, to which the number is bound.
    pub body_hash: u64,
}

impl Request {
    /// The request to run `op`.
    pub fn new(
        session: SessionId,
        number: RequestNumber,
        answered_below: RequestNumber,
        op: &Op,
    ) -> Request {
        Request {
            session,
            number,
            answered_below,
            body_hash: xxhash_rust::xxh3::xxh3_64(&codec::encode(op)),
        }
    }

    /// The encoded answer to a request that must not run, or `None` if it is new. `ends_with_session` says that its
    /// effect does not outlast its session.
    pub(crate) fn earlier_answer(
        &self,
        txn: &mut Txn<'_>,
        ends_with_session: bool,
    ) -> Result<Option<Bytes>> {
        let Request {
            session,
            number,
            answered_below,
            body_hash,
        } = *self;
        let answer: Answer = match admit(txn, session, number, answered_below, body_hash)? {
            Admission::New => return Ok(None),
            Admission::AnsweredBeforeEnd(_) if ends_with_session => Err(unknown(session, number)),
            Admission::Answered(answer) | Admission::AnsweredBeforeEnd(answer) => {
                // Until every participant has applied a transaction, their clients may have the old state cached.
                if !commit_records::is_unconfirmed(txn.state(), (session, number))? {
                    return Ok(Some(answer));
                }
                Ok(Reply::Pending)
            }
            Admission::Refused(error) => Err(error),
        };
        Ok(Some(codec::encode(&answer).into()))
    }

    /// Caches the answer to a new request, and returns it encoded.
    pub(crate) fn conclude(&self, txn: &mut Txn<'_>, answer: &Answer) -> Result<Bytes> {
        let session = self.session;
        let number = self.number;
        let encoded = Bytes::from(codec::encode(answer));
        match answer {
            Ok(_) => record(txn, session, number, self.body_hash, &encoded)?,
            // The client resends the same request after `Overloaded`, and the leader proposes it again after
            // `OldReceipt`. Neither changed anything, so the request is still to be run.
            Err(error) if matches!(error.code, Code::Overloaded | Code::OldReceipt) => {}
            Err(error) => record_refusal(txn, session, number, self.body_hash, error)?,
        }
        Ok(encoded)
    }
}
