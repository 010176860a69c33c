//! Runs one transaction, from its prepares to the confirmation of its outcome.

use super::exchange::{Exchange, Sender, call};
use super::participant::{Request, unexpected, vote};
use super::{Driver, FaultPoint};
use crate::shards::link::{Host, join_all, timeout};
use bytes::Bytes;
use quarry_common::ids::{RequestNumber, SessionId, ShardId, Version};
use quarry_common::time::Nanos;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::sharding::commit_records;
use quarry_metaserver_state::format::reply::{Response, Veto};
use quarry_metaserver_state::protocol::{Header, Outcome, Round, State, TxnId};
use quarry_metaserver_state::shards::commit::Prepare;
use quarry_metaserver_state::shards::prepared::Part;
use std::collections::BTreeMap;
use std::time::Duration;

/// The greatest difference between the participants' clocks. A commit moves all their versions to the latest clock,
/// so one wrong clock would otherwise end undelete periods and retention locks in every shard.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

/// How long the coordinator waits for the participants to confirm an abort. One that misses it asks later.
const ABORT_WAIT: Duration = Duration::from_millis(500);

/// A transaction that is ready to be committed.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The highest version that the client has seen in the coordinator's shard.
    pub seen: Version,
    /// The client's request, whose session is in the coordinator's shard.
    pub request: Option<(SessionId, RequestNumber)>,
    /// The part of each participant, including the coordinator.
    pub parts: BTreeMap<ShardId, Part>,
}

/// The known outcome of a transaction.
#[derive(Clone, Debug, PartialEq)]
pub enum Completion {
    /// Every participant has applied its part, and the clients of the other shards have dropped the changes.
    Committed {
        /// The commit version.
        version: Version,
        /// The encoded answer to the client. Empty if the plan has no request.
        answer: Bytes,
    },
    /// These participants voted no, and nothing has changed.
    Vetoed(Vec<(ShardId, Veto)>),
    /// Nothing has changed, for this reason. After `Overloaded` a new attempt may succeed at once.
    Aborted(Error),
}

/// The replies to the prepares.
#[derive(Default)]
struct Votes {
    /// For each participant, its version if it voted yes.
    versions: Vec<Option<Version>>,
    times: Vec<(Nanos, ShardId)>,
    vetoes: Vec<(ShardId, Veto)>,
    failure: Option<Error>,
}

impl Driver {
    /// Commits a plan in all its participants or in none. If the future is dropped, recovery finishes the transaction.
    ///
    /// # Errors
    /// `Disconnected` if the transaction may have committed. The client then resends its request, which finds the
    /// recorded answer or runs again.
    pub async fn coordinate(&self, host: &dyn Host, plan: Plan) -> Result<Completion> {
        if !plan.parts.contains_key(&host.shard()) {
            return Err(Error::bug("a transaction lacks its coordinator's part"));
        }
        let running = match self.begin(host).await {
            Ok(running) => running,
            Err(error) => return Ok(Completion::Aborted(error)),
        };
        let participants = plan.parts.keys().copied().collect();
        let header = Header::new(running.id, participants, self.protocol);
        let votes = self.collect_votes(host, &header, plan).await;
        let mut exchange = Exchange::new(host, &header, Sender::Coordinator);
        for (shard, _) in &votes.vetoes {
            exchange.skip(*shard);
        }
        let round = Round::after_votes(&header, &votes.versions);
        let outcome = exchange.decide(round).await;
        let unknown = |error: Error| unfinished(header.id, &error.text);
        let Outcome::Commit(version) = outcome.map_err(unknown)? else {
            timeout(host, ABORT_WAIT, exchange.announce(Outcome::Abort)).await;
            return aborted(host, header.id, votes);
        };
        let announced = exchange.announce(Outcome::Commit(version)).await;
        announced.map_err(unknown)?;
        self.numbers().confirm(header.id.number);
        host.reach(FaultPoint::Answer).await;
        match exchange.into_answer() {
            Some(answer) => Ok(Completion::Committed { version, answer }),
            None => Err(unfinished(header.id, "a recovery has taken over")),
        }
    }

    /// Prepares all participants concurrently.
    async fn collect_votes(&self, host: &dyn Host, header: &Header, plan: Plan) -> Votes {
        let mut prepares = Vec::with_capacity(plan.parts.len());
        for (shard, part) in plan.parts {
            let prepare = Box::new(Prepare {
                header: header.clone(),
                request: plan.request.filter(|_| shard == host.shard()),
                part,
            });
            prepares.push(send_prepare(host, shard, plan.seen, prepare));
        }
        let responses = join_all(prepares).await;
        let mut votes = Votes::default();
        for (shard, response) in header.participants.iter().copied().zip(responses) {
            let mut vote = None;
            match response {
                Ok(Response::Voted { version, time }) => {
                    vote = Some(version);
                    votes.times.push((time, shard));
                }
                Ok(Response::Vetoed(veto)) => votes.vetoes.push((shard, veto)),
                // A duplicate, or a recovery came first.
                Ok(Response::Status { status, .. }) if status.state != State::Forgotten => {}
                Ok(Response::Status { .. }) => self.numbers().discard_block(),
                Ok(other) => votes.failure = Some(unexpected(&other)),
                Err(error) => votes.failure = Some(error),
            }
            votes.versions.push(vote);
        }
        if let Err(error) = check_clocks(&votes.times) {
            votes.versions.fill(None);
            votes.failure = Some(error);
        }
        votes
    }
}

async fn send_prepare(
    host: &dyn Host,
    to: ShardId,
    seen: Version,
    prepare: Box<Prepare>,
) -> Result<Response> {
    host.reach(FaultPoint::Prepare(to)).await;
    if to == host.shard() {
        vote(host, seen, prepare).await
    } else {
        call(host, to, Request::Prepare(prepare)).await
    }
}

fn check_clocks(times: &[(Nanos, ShardId)]) -> Result<()> {
    let (Some((earliest, behind)), Some((latest, ahead))) =
        (times.iter().min(), times.iter().max())
    else {
        return Ok(());
    };
    let skew = Duration::from_nanos(latest.0.abs_diff(earliest.0));
    if skew <= CLOCK_SKEW_MAX {
        return Ok(());
    }
    let text = format!(
        "the clock of shard {ahead} is {} s ahead of that of shard {behind}, and an operation across shards \
         allows {} s: synchronize the metaservers' clocks",
        skew.as_secs(),
        CLOCK_SKEW_MAX.as_secs()
    );
    Err(Error::new(Code::Configuration, text))
}

/// Why a transaction was aborted.
fn aborted(host: &dyn Host, id: TxnId, votes: Votes) -> Result<Completion> {
    if let Some(error) = votes.failure {
        return Ok(Completion::Aborted(error));
    }
    if !votes.vetoes.is_empty() {
        return Ok(Completion::Vetoed(votes.vetoes));
    }
    // With all votes in favour, a deposed leader may have presumed the abort of a forgotten commit.
    if votes.versions.iter().all(Option::is_some) {
        let state = commit_records::load(&*host.view(), id)?.state;
        if state != State::Decided(Outcome::Abort) {
            return Err(unfinished(id, "a recovery has taken over"));
        }
    }
    let text = format!("transaction {id} was aborted after a delay or a change of leader");
    Ok(Completion::Aborted(Error::new(Code::Overloaded, text)))
}

fn unfinished(id: TxnId, cause: &str) -> Error {
    let text = format!("transaction {id} has not finished: {cause}");
    Error::new(Code::Disconnected, text)
}
