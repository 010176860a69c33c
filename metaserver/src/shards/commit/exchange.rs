//! Sends the messages of [`Round`]s, for coordinators and recoveries alike.

use super::FaultPoint;
use super::participant::{Request, log, unexpected};
use crate::shards::link::{self, Host, Unordered, join_all};
use bytes::Bytes;
use quarry_common::ids::{ShardId, Version};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::format::reply::Response;
use quarry_metaserver_state::protocol::{Header, Outcome, Round, Stage, State, Status, Step};
use quarry_metaserver_state::shards::commit::Command;

/// The task that sends the messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sender {
    /// The task that serves the client's request.
    Coordinator,
    /// The background task of any participant.
    Recovery,
}

/// The messages of one transaction.
pub(super) struct Exchange<'a> {
    link: Link<'a>,
    /// The participants that have confirmed the outcome, or need not learn it.
    informed: Vec<ShardId>,
    /// The answer to the client, if one of these messages committed this shard's part.
    answer: Option<Bytes>,
}

#[derive(Clone, Copy)]
struct Link<'a> {
    host: &'a dyn Host,
    header: &'a Header,
    sender: Sender,
}

/// Sends a request of the commit protocols.
pub(super) async fn call(host: &dyn Host, to: ShardId, request: Request) -> Result<Response> {
    link::call(host, to, link::Request::Commit(request)).await
}

impl Link<'_> {
    async fn send(self, stage: Stage, to: ShardId) -> Result<(Status, Bytes)> {
        let host = self.host;
        let id = self.header.id;
        let is_coordinator = self.sender == Sender::Coordinator;
        match stage.step().filter(|_| is_coordinator) {
            Some(Step::Propose(_)) => host.reach(FaultPoint::PreCommit(to)).await,
            Some(Step::Decide(Outcome::Commit(_))) => host.reach(FaultPoint::Commit(to)).await,
            _ => {}
        }
        let response = match stage.step() {
            // The request's handler waits for this shard's clients afterwards. Waiting here would keep the other
            // participants locked, and a client may need one of them before it can acknowledge.
            Some(step) if is_coordinator && to == host.shard() => {
                log(host, Version::default(), Command::Step(id, step)).await?
            }
            Some(step) => call(host, to, Request::Step(id, step)).await?,
            None => call(host, to, Request::Query(id)).await?,
        };
        match response {
            Response::Status { status, answer } => Ok((status, answer)),
            other => Err(unexpected(&other)),
        }
    }
}

impl<'a> Exchange<'a> {
    pub fn new(host: &'a dyn Host, header: &'a Header, sender: Sender) -> Exchange<'a> {
        Exchange {
            link: Link {
                host,
                header,
                sender,
            },
            informed: Vec::new(),
            answer: None,
        }
    }

    /// Leaves a participant out of the announcement.
    pub fn skip(&mut self, shard: ShardId) {
        self.informed.push(shard);
    }

    /// Runs rounds until the outcome is final. A round ends with its quorum, and does not wait for the others.
    pub async fn decide(&mut self, mut round: Round) -> Result<Outcome> {
        loop {
            if let Stage::Announce(outcome) = round.stage() {
                return Ok(outcome);
            }
            round = self.run(round).await?;
        }
    }

    async fn run(&mut self, mut round: Round) -> Result<Round> {
        let link = self.link;
        let stage = round.stage();
        let recipients = stage.recipients(link.header);
        let sends = Vec::from_iter(recipients.iter().map(|to| link.send(stage, *to)));
        let mut replies = Unordered::new(sends);
        let mut failure = None;
        while let Some((index, reply)) = replies.completed().await {
            let from = recipients[index];
            match reply {
                Ok((status, answer)) => {
                    self.note(stage, from, status, answer);
                    if let Some(next) = round.handle_status(link.header, from, status) {
                        return Ok(next);
                    }
                }
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.unwrap_or_else(|| Error::new(Code::Overloaded, "a recovery has taken over")))
    }

    /// Delivers the outcome to the participants that have not confirmed it.
    ///
    /// # Errors
    /// That of a participant that still has not.
    pub async fn announce(&mut self, outcome: Outcome) -> Result<()> {
        let link = self.link;
        let stage = Stage::Announce(outcome);
        let mut recipients = link.header.participants.clone();
        recipients.retain(|shard| !self.informed.contains(shard));
        let sends = Vec::from_iter(recipients.iter().map(|to| link.send(stage, *to)));
        let replies = join_all(sends).await;
        let mut result = Ok(());
        for (from, reply) in recipients.into_iter().zip(replies) {
            match reply {
                Ok((status, answer)) => self.note(stage, from, status, answer),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    fn note(&mut self, stage: Stage, from: ShardId, status: Status, answer: Bytes) {
        if !matches!(stage, Stage::Arbitrate(_) | Stage::Announce(_)) {
            return;
        }
        self.informed.push(from);
        match (stage, status.state) {
            (_, State::Decided(Outcome::Commit(_)))
                if status.is_changed && from == self.link.host.shard() =>
            {
                self.answer = Some(answer);
            }
            (Stage::Announce(Outcome::Commit(_)), State::Decided(Outcome::Abort)) => {
                tracing::error!(
                    transaction = %self.link.header.id,
                    shard = %from,
                    "a participant has lost its part of a committed transaction: run 'quarry fsck'"
                );
            }
            _ => {}
        }
    }

    /// The answer to the client, unless another task has committed this shard's part.
    pub fn into_answer(self) -> Option<Bytes> {
        self.answer
    }
}
