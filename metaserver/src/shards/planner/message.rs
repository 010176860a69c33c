//! The requests that a planning leader sends to the other shards, and their handlers.

use super::fetch::{self, Fetched, Want};
use crate::shards::link::{self, Host};
use quarry_common::ids::{InodeId, ShardId, Version};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::delegations::Table;
use quarry_metaserver_state::engine::sharding::shard_table;
use quarry_metaserver_state::engine::tracked::Tracked;
use quarry_metaserver_state::engine::txn::Txn;
use quarry_metaserver_state::format::op_error::OpError;
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::shards::prepared::{self, Fact, facts};
use quarry_metaserver_store::KvRead;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A request of a leader that plans a transaction. None of them locks anything.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Reads records. → `Records` or `Changing`
    Fetch(Vec<Want>),
    /// Checks the facts behind a refusal. → `Done` if they still hold, or `Changing`
    Verify(Vec<Fact>),
    /// Reserves this many inode ids. → `Inodes`
    Reserve(u32),
    /// Recalls the delegations with these roots, and waits briefly for them. → `Done`
    Recall(Vec<InodeId>),
    /// Recalls all delegations below a directory, and waits briefly for them. → `Done`
    RecallBelow(InodeId),
}

/// The reply to a [`Request`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Response {
    /// The request has succeeded.
    Done,
    /// Something has changed or is about to change, so the sender must plan again.
    Changing,
    /// The wanted records.
    Records(Fetched),
    /// The first of the reserved ids.
    Inodes(InodeId),
}

/// Answers a request.
pub async fn handle(host: &dyn Host, request: Request) -> Result<Response> {
    match request {
        Request::Fetch(wants) => {
            let view = host.read().await?;
            let read = |state: &dyn KvRead| fetch::answer(state, host.shard(), &wants);
            let fetched = prepared::unless_changing(&*view, read)?;
            Ok(fetched.map_or(Response::Changing, Response::Records))
        }
        Request::Verify(facts) => verify(host, &facts).await,
        Request::Reserve(count) => {
            let action = Action::ReserveInodes { count };
            match host.propose(Version::default(), action).await? {
                Reply::Inodes(first) => Ok(Response::Inodes(first)),
                other => Err(unexpected(&other)),
            }
        }
        Request::Recall(roots) => {
            host.recall(roots).await;
            Ok(Response::Done)
        }
        Request::RecallBelow(dir) => match link::recall_below(host, dir).await {
            Err(error) if error.code == Code::Overloaded => Ok(Response::Changing),
            recalled => recalled.map(|()| Response::Done),
        },
    }
}

async fn verify(host: &dyn Host, facts: &[Fact]) -> Result<Response> {
    let view = host.read().await?;
    // `unless_changing` ignores the counts and versions of directories, so that paths can pass through busy ones.
    for inode in facts.iter().filter_map(Fact::versioned_inode) {
        if prepared::is_changing(&*view, inode)? {
            return Ok(Response::Changing);
        }
    }
    let delegations = Arc::new(Table::load(&*view)?);
    let mut view = Tracked::new(view);
    view.track(delegations);
    let check = |state: &dyn KvRead| {
        let mut txn = Txn::new(state);
        txn.load_shard()?;
        match facts::check(&mut txn, facts) {
            Ok(()) => Ok(true),
            Err(OpError::Refused(_)) => Ok(false),
            Err(OpError::Broken(error)) => Err(error),
        }
    };
    let have_held = prepared::unless_changing(&view, check)? == Some(true);
    // A name that is missing from a delegated tree may be in the holder's queue.
    let entered = view.finish();
    if have_held && entered.is_empty() {
        return Ok(Response::Done);
    }
    host.recall(entered).await;
    Ok(Response::Changing)
}

/// Sends a request to a shard, which may be this one.
///
/// # Errors
/// `Changed` for [`Response::Changing`], `Stale` if there is no such shard, and those of [`link::call`].
pub(super) async fn call(host: &dyn Host, to: ShardId, request: Request) -> Result<Response> {
    match link::call(host, to, link::Request::Plan(request)).await {
        Ok(Response::Changing) => {
            let text = format!("concurrent operations in shard {to} change what this one uses");
            Err(Error::new(Code::Changed, text))
        }
        // The metaserver that was asked has not learned of a new shard yet.
        Err(error) if error.code == Code::Stale && to.0 < shard_table::count(&*host.view())? => {
            Err(Error::new(Code::Unreachable, error.text))
        }
        result => result,
    }
}

/// Sends requests concurrently, and returns the replies in their order.
pub(super) async fn call_all(
    host: &dyn Host,
    requests: Vec<(ShardId, Request)>,
) -> Result<Vec<Response>> {
    let mut calls = Vec::with_capacity(requests.len());
    for (to, request) in requests {
        calls.push(call(host, to, request));
    }
    link::join_all(calls).await.into_iter().collect()
}

pub(super) fn unexpected(reply: &dyn std::fmt::Debug) -> Error {
    Error::bug(format!("unexpected reply for a transaction: {reply:?}"))
}
