//! A leader's side as a participant: it logs the steps that coordinators and recoveries send.

use crate::shards::link::Host;
use quarry_common::ids::Version;
use quarry_common::{Error, Result};
use quarry_metaserver_state::engine::sharding::commit_records;
use quarry_metaserver_state::format::reply::{Reply, Response};
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::protocol::{Outcome, Step, TxnId};
use quarry_metaserver_state::shards::commit::{Command, Prepare};
use serde::{Deserialize, Serialize};

/// A message of the commit protocols. The reply is a [`Response`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Asks for a vote.
    Prepare(Box<Prepare>),
    /// Any step after the vote. A commit is confirmed only when the participant's clients have dropped its changes.
    Step(TxnId, Step),
    /// Asks for the state of a transaction.
    Query(TxnId),
    /// Asks for the horizon of the transactions that the recipient coordinates.
    Horizon,
}

/// Answers a request. A leader without a quorum answers none.
pub async fn handle(host: &dyn Host, request: Request) -> Result<Response> {
    match request {
        Request::Prepare(prepare) => {
            let header = &prepare.header;
            let shard = host.shard();
            if !header.participants.contains(&shard) {
                let text = format!("shard {shard} takes no part in transaction {}", header.id);
                return Err(Error::malformed(text));
            }
            vote(host, Version::default(), prepare).await
        }
        Request::Step(id, Step::VoteYes) => Err(Error::malformed(format!(
            "the vote in transaction {id} needs a prepare"
        ))),
        Request::Step(id, step @ Step::Decide(Outcome::Commit(_))) => {
            let record = commit_records::load(&*host.view(), id)?;
            let key = commit_records::invalidation_key(id, &record);
            let action = Action::Commit(Command::Step(id, step));
            let reply = host.propose_and_invalidate(key, Version::default(), action);
            response(reply.await?)
        }
        Request::Step(id, step) => log(host, Version::default(), Command::Step(id, step)).await,
        Request::Query(id) => {
            let state = host.read().await?;
            Ok(commit_records::load(&*state, id)?.state.status().into())
        }
        Request::Horizon => {
            let state = host.read().await?;
            commit_records::horizon(&*state, host.shard()).map(Response::Horizon)
        }
    }
}

/// Prepares this shard's part. After a yes other shards may show the transaction, so caches must not contradict it.
pub(super) async fn vote(
    host: &dyn Host,
    seen: Version,
    prepare: Box<Prepare>,
) -> Result<Response> {
    let id = prepare.header.id;
    let response = log(host, seen, Command::Prepare(prepare)).await?;
    if let Response::Voted { .. } = response {
        host.evict_prepared(id).await?;
    }
    Ok(response)
}

/// Runs a command in this shard.
pub(super) async fn log(host: &dyn Host, seen: Version, command: Command) -> Result<Response> {
    response(host.propose(seen, Action::Commit(command)).await?)
}

fn response(reply: Reply) -> Result<Response> {
    match reply {
        Reply::Commit(response) => Ok(response),
        other => Err(unexpected(&other)),
    }
}

pub(super) fn unexpected(reply: &dyn std::fmt::Debug) -> Error {
    Error::bug(format!("unexpected reply in a commit protocol: {reply:?}"))
}
