//! One shard's part of a transaction across shards, from its vote until its outcome.
//!
//! [`prepare`] checks the facts of the plan, runs the steps and rolls them back. It locks whatever they read or wrote,
//! and stores the part. [`commit`] runs the steps again, and the locks ensure that they succeed. The writes cannot be
//! stored in advance, because the keys of history and of removed names contain the version of the commit.
//!
//! Nothing here waits. A prepare or a local command that meets a lock is rolled back, and its leader tries again. The
//! commit protocols decide which of the three functions runs, and run each at most once.

pub mod facts;
mod reads;
#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use crate::namespace::quota::Share;
pub use facts::Fact;
pub use reads::{is_changing, read, unless_changing};

use super::border;
use crate::dispatch::{delegation, planning};
use crate::engine::sharding::footprint::Footprint;
use crate::engine::sharding::locks::{self, Lock, Mode, Resource};
use crate::engine::txn::{Actor, Touched, Txn, load};
use crate::format::keys::{self, SystemKey};
use crate::format::op_error::{OpError, OpResult};
use crate::format::quota_demand::Demand;
use crate::format::records::Record;
use crate::format::reply::{Answer, Reply, Veto};
use crate::format::step::Step;
use crate::namespace::quota;
use crate::protocol::TxnId;
use crate::sessions::session::{self, Request};
use bytes::Bytes;
use quarry_common::ids::{InodeId, SessionId, Version};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Caller, OpReply, Outcome};
use quarry_common::{Code, Error, Result, codec};
use quarry_metaserver_store::{Family, KvRead, read_all};
use serde::{Deserialize, Serialize};

/// The limit on an encoded [`Part`], which must fit into one message and one log entry.
pub const PART_LEN_MAX: usize = 2 << 20;

/// The checks and changes of a transaction in one shard.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Part {
    /// The client's request, the same in every part. `None` for the cluster's own transactions.
    pub request: Option<Request>,
    /// The user of the request's session, for the audit log of a shard that does not know the session.
    pub user: String,
    /// As whom the steps run.
    pub caller: Caller,
    /// The assumptions of the plan.
    pub facts: Vec<Fact>,
    /// The changes.
    pub steps: Vec<Step>,
    /// The reply to the request, only in the shard of its session. The commit fills in its version.
    pub reply: Option<OpReply>,
}

impl Part {
    /// Refuses a part that exceeds [`PART_LEN_MAX`] with `TooBig`.
    pub fn check_len(&self) -> Result<()> {
        let len = codec::encode(self).len();
        if len <= PART_LEN_MAX {
            return Ok(());
        }
        let text = format!(
            "the change spans shards and needs {len} bytes in one of them, the limit is \
             {PART_LEN_MAX}: split it"
        );
        Err(Error::new(Code::TooBig, text))
    }

    /// The request, if this shard answers it.
    fn own_request(&self) -> Option<Request> {
        self.request.filter(|_| self.reply.is_some())
    }

    fn run_steps(&self, txn: &mut Txn<'_>) -> OpResult<()> {
        let session = self.request.map(|request| request.session);
        let actor = Actor {
            caller: &self.caller,
            session: session.unwrap_or(SessionId::NONE),
            confirmed: &[],
        };
        border::run(txn, &actor, &self.steps)
    }
}

/// `system`: a part for which this shard has voted yes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PreparedRecord {
    /// The part.
    pub part: Part,
    /// The time of the vote.
    pub time: Nanos,
    /// The part's locks, one per resource.
    pub locks: Vec<Lock>,
    /// Whether it takes a snapshot, and so excludes every other change of the namespace.
    pub locks_shard: bool,
}

impl Record for PreparedRecord {
    const WHAT: &'static str = "a prepared transaction";
}

/// A transaction that is prepared in this shard.
pub fn find(state: &dyn KvRead, id: TxnId) -> Result<Option<PreparedRecord>> {
    load(state, Family::System, &key(id))
}

/// All transactions that are prepared in this shard.
pub fn all(state: &dyn KvRead) -> Result<Vec<TxnId>> {
    read_all(state, Family::System, &keys::prepared(), |key, _| {
        let (coordinator, number) = keys::parse_prepared(key)?;
        Ok(TxnId {
            coordinator,
            number,
        })
    })
}

fn key(id: TxnId) -> Vec<u8> {
    keys::system(SystemKey::Prepared(id.coordinator, id.number))
}

/// The error for a request that has waited for a lock in vain. Clients resend such a request.
pub fn locked() -> Error {
    let text = "a transaction across shards has locked what this request needs: try again, and see \
                'quarry txn list' if it persists";
    Error::new(Code::Overloaded, text)
}

/// The error for a request whose own transaction has no outcome yet. Unlike [`locked`], it does not tell the client
/// that the request was not applied.
pub fn pending() -> Error {
    let text = "the transaction across shards for this request has not finished: see 'quarry txn \
                list' if it persists";
    Error::new(Code::Unreachable, text)
}

/// Votes on a part. After a yes, [`commit`] cannot be refused.
///
/// # Errors
/// Only if the state cannot be read.
pub fn prepare(txn: &mut Txn<'_>, id: TxnId, part: Part) -> Result<Result<(), Veto>> {
    let request = part.own_request();
    if let Some(request) = request
        && let Some(answer) = request.earlier_answer(txn, false)?
    {
        return Ok(Err(match codec::decode::<Answer>("an answer", &answer)? {
            Ok(Reply::Op(reply)) => Veto::Answered(Ok(reply)),
            Ok(_) => Veto::Pending,
            Err(error) => Veto::Answered(Err(error)),
        }));
    }
    if let Err(error) = part.check_len() {
        return Ok(Err(Veto::Refused(error)));
    }
    let (footprint, entered, result) = rehearse(txn, &part)?;
    if !entered.is_empty() {
        return Ok(Err(Veto::Recall(entered)));
    }
    // Before the refusal, which may be due to a transaction that other shards have already applied.
    if !locks::admit(txn, &footprint)? {
        return Ok(Err(Veto::Locked));
    }
    if let Err(error) = result {
        return Ok(Err(Veto::Refused(error)));
    }
    let record = PreparedRecord {
        part,
        time: txn.time(),
        locks_shard: footprint.takes_snapshot(),
        locks: footprint.into_locks(),
    };
    locks::acquire(txn, &record.locks, record.locks_shard)?;
    txn.put(Family::System, key(id), &record);
    if let Some(request) = request {
        // A retry gets this answer, and so waits for the outcome.
        request.conclude(txn, &Ok(Reply::Pending))?;
    }
    Ok(Ok(()))
}

/// Runs a part in a `txn` that the caller discards, and returns its effect on quotas.
#[doc(hidden)]
pub fn demands(txn: &mut Txn<'_>, part: &Part) -> OpResult<Vec<Demand>> {
    facts::check(txn, &part.facts)?;
    part.run_steps(txn)?;
    quota::demands(txn)
}

/// The inodes and names that the commit of a prepared transaction will change. Empty if it is not prepared here.
#[doc(hidden)]
pub fn touched(state: &dyn KvRead, id: TxnId) -> Result<Vec<Touched>> {
    let mut txn = Txn::new(state);
    txn.load_level()?;
    txn.load_shard()?;
    let version = Version(txn.number(SystemKey::LastVersion)?.saturating_add(1));
    txn.begin(version);
    commit(&mut txn, id, version)?;
    Ok(txn.take_touched())
}

/// Runs a part and rolls it back. Returns what it must lock, the delegations that it entered, and its result.
fn rehearse(txn: &mut Txn<'_>, part: &Part) -> Result<(Footprint, Vec<InodeId>, Result<()>)> {
    // Snapshots and removed trees store the usage of their directory.
    txn.settle_usage()?;
    quota::begin(txn)?;
    let mark = txn.mark();
    // A cached result would hide the reads that it depends on.
    txn.forget_derived();
    txn.take_crossing();
    txn.record_reads();
    let (result, entered) = delegation::entered_by(txn, |txn| {
        facts::check(txn, &part.facts)?;
        part.run_steps(txn)?;
        quota::check_part(txn, &part.steps)
    });
    let reads = txn.take_reads();
    let result = match result {
        // A plan from another shard that does not fit this state must not stop every replica.
        Err(OpError::Broken(error)) if error.code == Code::Bug => Err(error),
        Err(OpError::Broken(error)) => return Err(error),
        _ if txn.take_crossing() => {
            let text = "the transaction now involves other shards than planned";
            Err(Error::new(Code::Changed, text))
        }
        Err(OpError::Refused(error)) => Err(error),
        Ok(()) => Ok(()),
    };
    let mut footprint = Footprint::of(txn, mark, reads)?;
    if let Some(request) = part.own_request() {
        footprint.add(Resource::Session(request.session), Mode::Read);
    }
    // A directory that moves has two paths.
    footprint.add_ancestors(txn.state())?;
    txn.roll_back(mark);
    footprint.add_ancestors(txn.state())?;
    Ok((footprint, entered, result))
}

/// Applies a prepared part, at `version` if it takes a snapshot and otherwise not before it. Returns the encoded answer
/// to the request, which is empty in the other shards. Does nothing if the transaction is not prepared here.
///
/// # Errors
/// The state cannot be read, or a step is refused although it passed under the same locks.
pub fn commit(txn: &mut Txn<'_>, id: TxnId, version: Version) -> Result<Bytes> {
    let Some(record) = remove(txn, id)? else {
        return Ok(Bytes::new());
    };
    let part = &record.part;
    txn.settle_usage()?;
    if let (Some(journal), Some(request)) = (&mut txn.journal, part.request) {
        journal.set_request(request.session, request.number, &part.caller);
        journal.set_user(&part.user);
    }
    let (own, now) = (txn.version(), txn.time());
    // The shard lock has kept every change out since the vote, so the snapshot may be older than this command.
    let at = if record.locks_shard { version } else { version.max(own) };
    // A retention lock that had expired at the vote stays expired.
    txn.jump_to(at, now.max(record.time));
    part.run_steps(txn).map_err(|error| match error {
        OpError::Refused(error) => Error::bug(format!(
            "transaction {id} is committed, but one of its steps was refused: {error}"
        )),
        OpError::Broken(error) => error,
    })?;
    txn.jump_to(txn.version().max(own), now);

    let (Some(request), Some(mut reply)) = (record.part.request, record.part.reply) else {
        return Ok(Bytes::new());
    };
    set_version(&mut reply, version);
    planning::refresh_reply(txn, &mut reply)?;
    let answer = Bytes::from(codec::encode::<Answer>(&Ok(Reply::Op(reply))));
    session::replace(txn, request.session, request.number, Some(&answer))?;
    Ok(answer)
}

/// Forgets a prepared part, so that its request can be run again. Does nothing if it is not prepared here.
///
/// # Errors
/// Only if the state cannot be read.
pub fn abort(txn: &mut Txn<'_>, id: TxnId) -> Result<()> {
    let request = remove(txn, id)?.and_then(|record| record.part.own_request());
    if let Some(request) = request {
        session::replace(txn, request.session, request.number, None)?;
    }
    Ok(())
}

/// Deletes the record of a part and releases its locks.
fn remove(txn: &mut Txn<'_>, id: TxnId) -> Result<Option<PreparedRecord>> {
    let Some(record) = find(txn.state(), id)? else {
        return Ok(None);
    };
    txn.delete(Family::System, key(id));
    locks::release(txn, &record.locks, record.locks_shard)?;
    Ok(Some(record))
}

/// Puts the version of the commit where a planned reply shows it.
fn set_version(reply: &mut OpReply, committed_at: Version) {
    match reply {
        OpReply::Transacted(Outcome::Committed { version, .. }) => *version = committed_at,
        OpReply::Snapshot(snapshot) => snapshot.at = committed_at,
        OpReply::List(replies) => {
            for reply in replies {
                set_version(reply, committed_at);
            }
        }
        _ => {}
    }
}
