//! Answers the reads that depend on other shards.
//!
//! A read first waits until no prepared transaction changes what it would show. If other shards shadow its directory,
//! the leader then asks each for its [part] and merges the answers. A shard that is silent
//! fails the read, because a partial answer would look complete.

mod borders;
mod merge;
mod older_clients;
#[cfg(test)]
mod tests;

pub use borders::check_borders;
pub use older_clients::{for_older_client, upgrade};

use crate::shards::link::{self, Host, back_off, join_all};
use quarry_common::ids::{ChunkId, InodeId, PoolId, ShardId};
use quarry_common::token::Capability;
use quarry_common::wire::meta::{Caller, Read, ReadReply, View};
use quarry_common::{Code, Error, Kind, Result};
use quarry_metaserver_state::fsck::borders::{self as shared, Half, Shared};
use quarry_metaserver_state::read::{self, part};
use quarry_metaserver_state::shards::prepared;
use quarry_metaserver_store::KvRead;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long a read waits for prepared transactions. It is shorter than a call between leaders may take.
const LOCK_WAIT: Duration = Duration::from_secs(2);

/// A question to the leader of another shard. None changes anything.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// The shard's part of a read by this caller. → `Part`
    Part(Caller, Box<Read>),
    /// The shard's halves of records that two shards share. → `Halves`
    Halves(Vec<Shared>),
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// `None` if the shard does not have the snapshot.
    Part(Option<Box<ReadReply>>),
    /// One for each record.
    Halves(Vec<Half>),
}

/// The directory whose latest changes a read lists, including those that a write-back mount has queued.
pub(crate) fn compared_with_present(read: &Read) -> Option<InodeId> {
    match read {
        Read::Touched {
            dir, newer: None, ..
        } => Some(*dir),
        _ => None,
    }
}

/// Answers another leader.
pub async fn handle(host: &dyn Host, request: Request) -> Result<Reply> {
    match request {
        Request::Part(caller, read) => {
            if let Some(dir) = compared_with_present(&read) {
                link::recall_below(host, dir).await?;
            }
            let part = when_unlocked(host, |state| {
                let mut is_missing = false;
                let reply = prepared::read(state, &read, |state| {
                    let reply = part::answer(state, &caller, &read)?;
                    is_missing = reply.is_none();
                    reply.ok_or_else(snapshot_deleted)
                });
                match reply {
                    Err(_) if is_missing => Ok(Some(None)),
                    reply => Ok(reply?.map(Some)),
                }
            });
            Ok(Reply::Part(part.await?.map(Box::new)))
        }
        Request::Halves(records) => {
            let state = host.read().await?;
            let halves = records.iter().map(|record| shared::half(&*state, record));
            halves.collect::<Result<_>>().map(Reply::Halves)
        }
    }
}

/// Answers a client's read, like a server without caches, delegations and queues.
pub async fn read(
    host: &dyn Host,
    caller: &Caller,
    read: &Read,
    capability: &(dyn Fn(PoolId, ChunkId) -> Capability + Sync),
) -> Result<ReadReply> {
    let own = when_unlocked(host, |state| {
        own_part(state, read, |state| {
            read::read(state, caller, read, capability)
        })
    });
    complete(host, caller, read, own.await?).await
}

/// Like [`read`], for a read of which every shard has a [part]. It does not wait for prepared transactions here.
pub(crate) async fn without_data(
    host: &dyn Host,
    caller: &Caller,
    read: &Read,
) -> Result<ReadReply> {
    let own = {
        let state = host.view();
        let reply = part::answer(&*state, caller, read)?.ok_or_else(snapshot_deleted)?;
        let others = part::other_shards(&*state, read)?;
        OwnPart { reply, others }
    };
    complete(host, caller, read, own).await
}

/// This shard's answer to a read.
pub struct OwnPart {
    /// The whole answer if `others` is empty.
    pub reply: ReadReply,
    /// The shards that have further parts.
    pub others: Vec<ShardId>,
}

/// Calls `answer`, which answers `read` from `state`. Returns `None` if a prepared transaction changes the answer.
pub fn own_part(
    state: &dyn KvRead,
    read: &Read,
    answer: impl FnOnce(&dyn KvRead) -> Result<ReadReply>,
) -> Result<Option<OwnPart>> {
    let Some(reply) = prepared::read(state, read, answer)? else {
        return Ok(None);
    };
    let others = part::other_shards(state, read)?;
    Ok(Some(OwnPart { reply, others }))
}

/// Adds the parts of the other shards to an answer.
///
/// # Errors
/// `Overloaded` if a shard does not answer, so that the client tries again here.
pub async fn complete(
    host: &dyn Host,
    caller: &Caller,
    read: &Read,
    own: OwnPart,
) -> Result<ReadReply> {
    let OwnPart { mut reply, others } = own;
    if let Read::Touched { .. } = read {
        return touched_page(host, caller, read, reply, &others).await;
    }
    let asked = others
        .iter()
        .map(|shard| ask(host, *shard, caller, read.clone()));
    let asked: Vec<_> = asked.collect();
    let mut is_any_missing = false;
    for part in join_all(asked).await {
        match part? {
            Some(part) => merge::add(&mut reply, part)?,
            None => is_any_missing = true,
        }
    }
    if is_any_missing {
        confirm_snapshot(host, caller, read).await?;
    }
    Ok(reply)
}

/// Pages through this shard's changes, and then through those of each other shard.
async fn touched_page(
    host: &dyn Host,
    caller: &Caller,
    read: &Read,
    mut page: ReadReply,
    others: &[ShardId],
) -> Result<ReadReply> {
    let mut asked = read.clone();
    let mut current = None;
    if let Read::Touched { after, .. } = &mut asked
        && let Some(cursor) = after.take()
        && let Some((shard, inner)) = part::parse_cursor(&cursor)
    {
        (current, *after) = (Some(shard), inner.map(<[u8]>::to_vec));
    }
    if let Some(shard) = current {
        if !others.contains(&shard) {
            return Err(Error::new(
                Code::Invalid,
                "invalid cursor in a list of changes",
            ));
        }
        match ask(host, shard, caller, asked).await? {
            Some(part) => page = part,
            None => confirm_snapshot(host, caller, read).await?,
        }
    }
    let ReadReply::Touched { touched, next } = page else {
        return Err(merge::mismatch());
    };
    let next = match (current, next) {
        (None, Some(next)) => Some(next),
        (Some(shard), Some(next)) => Some(part::cursor_in(shard, Some(&next))),
        (_, None) => {
            let following = others.iter().find(|shard| Some(**shard) > current);
            following.map(|shard| part::cursor_in(*shard, None))
        }
    };
    Ok(ReadReply::Touched { touched, next })
}

/// Proves that a shard without the snapshot never had it. A deletion is prepared here before any shard applies it, so
/// this read waits for it and then fails.
async fn confirm_snapshot(host: &dyn Host, caller: &Caller, read: &Read) -> Result<()> {
    let view = part::snapshot_of(read);
    let View::Snapshot { dir, .. } = view else {
        return Err(merge::mismatch());
    };
    match ask(host, host.shard(), caller, Read::Usage { view, dir }).await? {
        Some(_) => Ok(()),
        None => Err(snapshot_deleted()),
    }
}

fn snapshot_deleted() -> Error {
    Error::new(Code::Stale, "the snapshot was deleted")
}

async fn ask(
    host: &dyn Host,
    shard: ShardId,
    caller: &Caller,
    read: Read,
) -> Result<Option<ReadReply>> {
    match call(host, shard, Request::Part(caller.clone(), Box::new(read))).await? {
        Reply::Part(part) => Ok(part.map(|part| *part)),
        Reply::Halves(_) => Err(merge::mismatch()),
    }
}

async fn call(host: &dyn Host, shard: ShardId, request: Request) -> Result<Reply> {
    let reply = link::call(host, shard, link::Request::Gather(request)).await;
    reply.map_err(|error| match (error.kind(), error.code) {
        // With these codes, the client would suspect this metaserver and look for another leader.
        (Kind::Unavailable, _) | (_, Code::Disconnected) => {
            Error::new(Code::Overloaded, error.text)
        }
        _ => error,
    })
}

/// The pauses of a read that waits for prepared transactions.
#[derive(Default)]
pub struct LockWait {
    since: Option<Duration>,
    attempts: u32,
}

impl LockWait {
    /// Sleeps before the next attempt. Fails with `Overloaded` if the read has waited too long.
    pub async fn pause(&mut self, host: &dyn Host) -> Result<()> {
        let now = host.now();
        if now >= *self.since.get_or_insert(now) + LOCK_WAIT {
            return Err(prepared::locked());
        }
        self.attempts += 1;
        back_off(host, self.attempts).await;
        Ok(())
    }
}

/// Passes the read barrier, and calls `attempt` with ever newer views until it has a result.
async fn when_unlocked<T>(
    host: &dyn Host,
    attempt: impl Fn(&dyn KvRead) -> Result<Option<T>>,
) -> Result<T> {
    let (mut state, mut wait) = (host.read().await?, LockWait::default());
    loop {
        if let Some(result) = attempt(&*state)? {
            return Ok(result);
        }
        drop(state);
        wait.pause(host).await?;
        state = host.view();
    }
}
