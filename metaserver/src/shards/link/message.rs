//! The requests that leaders send each other, and their dispatch.

use super::{BoxFuture, Host, timeout};
use crate::shards::commit;
use crate::shards::map_copy::reply;
use bytes::Bytes;
use quarry_common::ids::ShardId;
use quarry_common::{Code, Error, Result, codec};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long a leader waits for another. It covers an election or a dead client's invalidation timeout, and is shorter
/// than a client's attempt.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// A request to the leader of a shard. Each kind defines its own reply type, and must tolerate duplicates.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// A step of a commit protocol, or a question about one.
    Commit(commit::Request),
    /// A request of a leader that plans a transaction.
    Plan(crate::shards::planner::Request),
    /// A part of a read that covers several shards.
    Gather(crate::shards::reads::Request),
    /// A request about the cluster map or about chunks.
    Plane(crate::shards::map_copy::Request),
}

/// Answers an encoded [`Request`] with its encoded reply.
pub async fn handle(host: &dyn Host, request: &[u8]) -> Result<Bytes> {
    let request = codec::decode("a request from another shard", request)?;
    dispatch(host, request).await
}

/// Boxed, because a handler may make calls itself.
fn dispatch(host: &dyn Host, request: Request) -> BoxFuture<'_, Result<Bytes>> {
    Box::pin(async move {
        match request {
            Request::Commit(request) => reply(commit::handle(host, request).await),
            Request::Plan(request) => reply(crate::shards::planner::handle(host, request).await),
            Request::Gather(request) => reply(crate::shards::reads::handle(host, request).await),
            Request::Plane(request) => host.answer_plane(request).await,
        }
    })
}

/// Sends a request to the leader of `to`, or handles it here if that is this shard.
///
/// # Errors
/// The handler's, or `Unreachable` if no leader of `to` answered within [`CALL_TIMEOUT`]. The request may then have
/// been executed or not.
pub async fn call<R: DeserializeOwned>(
    host: &dyn Host,
    to: ShardId,
    request: Request,
) -> Result<R> {
    let is_local = to == host.shard();
    let answer = if is_local {
        dispatch(host, request)
    } else {
        host.send(to, codec::encode(&request).into())
    };
    let cause = match timeout(host, CALL_TIMEOUT, answer).await {
        Some(Ok(bytes)) => return codec::decode("another shard's reply", &bytes),
        // A client would take the redirect for one within this shard.
        Some(Err(error)) if error.code == Code::NotLeader && !is_local => error.text,
        Some(Err(error)) => return Err(error),
        None => format!("no reply within {} s", CALL_TIMEOUT.as_secs()),
    };
    let text = format!("shard {to} is unavailable: {cause}");
    Err(Error::new(Code::Unreachable, text))
}
