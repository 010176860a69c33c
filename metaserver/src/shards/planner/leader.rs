//! A leader's path from a mutation to its answer: it tries its own shard first, then a transaction, and retries either
//! on conflicts.

use super::ids::Pool;
use super::message::{self, Request, unexpected};
use super::plan::{Job, Planned, plan, system_part};
use super::{quotas, reply};
use crate::shards::commit::{Completion, Driver, Plan};
use crate::shards::link::{BoxFuture, Host, back_off};
use quarry_common::ids::{InodeId, RequestNumber, SessionId, ShardId, Version};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{Caller, Op, OpReply, Transaction};
use quarry_common::{Code, Error, Result, codec};
use quarry_metaserver_state::engine::level;
use quarry_metaserver_state::engine::sharding::crossing::shadowing_shards;
use quarry_metaserver_state::format::quota_demand::Demand;
use quarry_metaserver_state::format::reply::{Answer, Reply, Veto};
use quarry_metaserver_state::format::step;
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_state::sessions::session;
use quarry_metaserver_state::shards::prepared;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::Semaphore;

/// No retry starts after this long. A client's attempt lasts five seconds, and then it resends the request.
const RETRY_FOR: Duration = Duration::from_secs(2);

/// The limit on the transactions that a leader plans or commits at once. Each holds its plan in memory.
const TRANSACTIONS_MAX: usize = 256;

/// A leader's memory between transactions. Losing it only skips some inode ids.
#[derive(Debug)]
pub struct Planner {
    ids: Pool,
    slots: Semaphore,
    /// Held while a quota is divided. The commands that exceed a share together need only one division.
    dividing: Semaphore,
}

impl Default for Planner {
    fn default() -> Planner {
        Planner {
            ids: Pool::default(),
            slots: Semaphore::new(TRANSACTIONS_MAX),
            dividing: Semaphore::new(1),
        }
    }
}

/// A client's request to change something.
#[derive(Clone, Copy, Debug)]
pub struct Mutation<'a> {
    /// The highest version that the client has seen in this shard.
    pub seen: Version,
    /// The client's session in this shard.
    pub session: SessionId,
    /// The number of the request within the session.
    pub number: RequestNumber,
    /// Answers below this number may be forgotten.
    pub answered_below: RequestNumber,
    /// The identity for permission checks.
    pub caller: &'a Caller,
    /// The change.
    pub op: &'a Op,
}

impl Mutation<'_> {
    pub(super) fn request(&self) -> session::Request {
        session::Request::new(self.session, self.number, self.answered_below, self.op)
    }

    fn action(&self) -> Action {
        Action::Mutate {
            session: self.session,
            number: self.number,
            answered_below: self.answered_below,
            caller: self.caller.clone(),
            op: self.op.clone(),
        }
    }
}

/// The leader of a shard in a cluster that has several.
#[derive(Clone, Copy)]
pub struct Leader<'a> {
    /// The leader's log, state and network.
    pub host: &'a dyn Host,
    /// Commits its transactions.
    pub driver: &'a Driver,
    /// Plans them.
    pub planner: &'a Planner,
}

/// How one attempt at a transaction has ended.
enum Attempt {
    /// The job is done, or its request had been answered before.
    Done(Answer),
    /// The attempt has changed nothing, and this is the final result.
    Failed(Result<OpReply>),
    /// The attempt has changed nothing for this reason, and a later one may succeed.
    Blocked(Error),
    /// The attempt has prepared the next one, which follows at once, however long this one took.
    Again,
    /// Another transaction for the same request has not finished.
    Pending,
}

/// The state of a job across its attempts.
struct Retries {
    until: Duration,
    count: u32,
    /// The code with which a participant refused a step of the previous attempt.
    refused: Option<Code>,
    /// Whether a participant was short of a quota, so that the next attempt must provide shares.
    needs_shares: bool,
    /// Whether an attempt has ended with [`Attempt::Again`].
    has_repeated: bool,
}

impl Retries {
    fn new(host: &dyn Host) -> Retries {
        Retries {
            until: host.now() + RETRY_FOR,
            count: 0,
            refused: None,
            needs_shares: false,
            has_repeated: false,
        }
    }

    /// Repeats the job at once the first time, and after that only with a backoff.
    fn again(&mut self, cause: Error) -> Attempt {
        if std::mem::replace(&mut self.has_repeated, true) {
            Attempt::Blocked(cause)
        } else {
            Attempt::Again
        }
    }

    /// Waits before the next attempt. Returns false if there is no time for one.
    async fn wait(&mut self, host: &dyn Host) -> bool {
        if host.now() >= self.until {
            return false;
        }
        back_off(host, self.count).await;
        self.count += 1;
        true
    }
}

impl Leader<'_> {
    /// Applies a mutation exactly once, in however many shards it needs.
    ///
    /// # Errors
    /// The operation's own. `Overloaded` if nothing has happened and the client may resend it. `Unreachable`,
    /// `Disconnected` or `NotLeader` if it may have been applied.
    pub async fn coordinate(self, mutation: &Mutation<'_>) -> Result<Reply> {
        let propose = || self.host.propose(mutation.seen, mutation.action());
        self.coordinate_with(mutation, &propose).await
    }

    /// The released name of [`Leader::coordinate`].
    ///
    /// # Errors
    /// Those of that method.
    #[deprecated(note = "renamed to `coordinate`")]
    pub async fn mutate(self, mutation: &Mutation<'_>) -> Result<Reply> {
        self.coordinate(mutation).await
    }

    /// The released name of [`Leader::coordinate_with`].
    ///
    /// # Errors
    /// Those of that method.
    #[deprecated(note = "renamed to `coordinate_with`")]
    pub async fn mutate_with<'p>(
        self,
        mutation: &Mutation<'_>,
        propose: &(dyn Fn() -> BoxFuture<'p, Result<Reply>> + Sync),
    ) -> Result<Reply> {
        self.coordinate_with(mutation, propose).await
    }

    /// Like [`Leader::coordinate`], with the caller's way to propose the mutation as a command of this shard.
    pub async fn coordinate_with<'p>(
        self,
        mutation: &Mutation<'_>,
        propose: &(dyn Fn() -> BoxFuture<'p, Result<Reply>> + Sync),
    ) -> Result<Reply> {
        let mut retries = Retries::new(self.host);
        let mut is_local = !names_other_shard(self.host.shard(), mutation.op);
        loop {
            let attempt = if is_local {
                match propose().await {
                    Ok(Reply::NeedsQuota(demands)) => {
                        Box::pin(self.enlarge_shares(mutation.op, demands, &mut retries)).await?
                    }
                    answer => Attempt::Done(answer),
                }
            } else {
                // Boxed, because most mutations never get here.
                Box::pin(self.attempt(Job::Request(mutation), &mut retries)).await?
            };
            let answer = match attempt {
                Attempt::Done(Ok(Reply::NeedsTransaction)) => {
                    is_local = false;
                    continue;
                }
                Attempt::Done(Ok(Reply::Locked)) => {
                    self.retry(mutation, prepared::locked(), &mut retries).await
                }
                Attempt::Blocked(cause) => self.retry(mutation, cause, &mut retries).await,
                Attempt::Again => None,
                Attempt::Done(answer) => Some(answer),
                Attempt::Failed(result) => Some(self.answer(mutation, result).await),
                Attempt::Pending => Some(Ok(Reply::Pending)),
            };
            match answer.transpose()? {
                Some(Reply::Op(reply)) => return self.complete(reply, &mut retries).await,
                // The command returns the answer once there is one.
                Some(Reply::Pending) if retries.wait(self.host).await => is_local = true,
                Some(Reply::Pending) => return Err(prepared::pending()),
                Some(other) => return Ok(other),
                None => {}
            }
        }
    }

    /// Waits for the next attempt, or else gives up and returns the answer.
    async fn retry(
        self,
        mutation: &Mutation<'_>,
        cause: Error,
        retries: &mut Retries,
    ) -> Option<Answer> {
        if retries.wait(self.host).await {
            return None;
        }
        // `Overloaded` promises that the request has not been applied, and only the log can tell that of an earlier
        // attempt. It is not recorded.
        let error = Error::new(Code::Overloaded, cause.text);
        Some(self.answer(mutation, Err(error)).await)
    }

    /// Records the answer to a request, unless it has one or is pending.
    async fn answer(self, mutation: &Mutation<'_>, answer: Result<OpReply>) -> Answer {
        let request = mutation.request();
        let action = Action::Answer { request, answer };
        self.host.propose(mutation.seen, action).await
    }

    async fn complete(self, mut reply: OpReply, retries: &mut Retries) -> Result<Reply> {
        while let Err(error) = reply::complete(self.host, &mut reply).await {
            if !retries.wait(self.host).await {
                let text =
                    format!("the operation is committed, but its result cannot be read: {error}");
                return Err(Error::new(Code::Unreachable, text));
            }
        }
        Ok(Reply::Op(reply))
    }

    /// Runs a directory's schedule, in all shards that shadow it.
    ///
    /// # Errors
    /// It has not run, or may not have. The schedule is then still due, or no longer.
    pub async fn run_schedule(self, dir: InodeId, number: Version, run: step::Run) -> Result<()> {
        let action = Action::RunSchedule {
            dir,
            number,
            run: run.clone(),
        };
        if self.host.propose(Version::default(), action).await? != Reply::NeedsTransaction {
            return Ok(());
        }
        self.run_job(Job::Schedule(dir, number, &run)).await
    }

    /// Commits a transaction that no client has requested, and retries on conflicts.
    pub(super) async fn run_job(self, job: Job<'_>) -> Result<()> {
        let mut retries = Retries::new(self.host);
        loop {
            let cause = match self.attempt(job, &mut retries).await? {
                Attempt::Done(answer) => return answer.map(drop),
                Attempt::Failed(result) => return result.map(drop),
                Attempt::Blocked(cause) => cause,
                Attempt::Again => continue,
                Attempt::Pending => prepared::pending(),
            };
            if !retries.wait(self.host).await {
                return Err(cause);
            }
        }
    }

    /// Plans a transaction and tries to commit it.
    ///
    /// # Errors
    /// The outcome is unknown, or this server no longer leads.
    async fn attempt(self, job: Job<'_>, retries: &mut Retries) -> Result<Attempt> {
        let Ok(_slot) = self.planner.slots.try_acquire() else {
            let text =
                format!("{TRANSACTIONS_MAX} operations across shards are running: try again");
            return Ok(Attempt::Blocked(Error::new(Code::Overloaded, text)));
        };
        let planned = match self.recall_for_snapshot(job).await {
            Ok(()) => plan(self.host, &self.planner.ids, job).await,
            Err(error) => Err(error),
        };
        let mut parts = match planned {
            Ok(Planned::Parts(parts)) => parts,
            Ok(Planned::Failed(result)) => return Ok(Attempt::Failed(result)),
            Err(error) => return not_started(error),
        };
        if let Job::Request(mutation) = job {
            let provided = if std::mem::take(&mut retries.needs_shares) {
                quotas::provide(self.host, &mut parts).await
            } else {
                Box::pin(self.check_dry_run(mutation)).await
            };
            if let Err(error) = provided {
                return without_shares(mutation.op, error);
            }
        }
        let (seen, request) = match job {
            Job::Request(mutation) => (mutation.seen, Some((mutation.session, mutation.number))),
            Job::Schedule(..) | Job::Dismantle(_) => (Version::default(), None),
        };
        let plan = Plan {
            seen,
            request,
            parts,
        };
        match self.driver.coordinate(self.host, plan).await? {
            Completion::Committed { .. } if request.is_none() => {
                Ok(Attempt::Done(Ok(Reply::Nothing)))
            }
            Completion::Committed { answer, .. } => {
                codec::decode("a transaction's answer", &answer).map(Attempt::Done)
            }
            Completion::Vetoed(vetoes) => Ok(self.after_vetoes(vetoes, retries).await),
            Completion::Aborted(error) => not_started(error),
        }
    }

    /// Obtains the shares of quotas that a command of this shard lacks, or refuses the command.
    async fn enlarge_shares(
        self,
        op: &Op,
        demands: Vec<Demand>,
        retries: &mut Retries,
    ) -> Result<Attempt> {
        let shard = self.host.shard();
        let mut parts = BTreeMap::from([(shard, system_part())]);
        if let Err(error) = quotas::divide(self.host, [(shard, demands)].into(), &mut parts).await {
            return without_shares(op, error);
        }
        let text = "other writers compete for a quota that spans shards: try again";
        let contended = Error::new(Code::Overloaded, text);
        let Ok(_dividing) = self.planner.dividing.try_acquire() else {
            return Ok(Attempt::Blocked(contended));
        };
        let plan = Plan {
            seen: Version::default(),
            request: None,
            parts,
        };
        match self.driver.coordinate(self.host, plan).await {
            Ok(Completion::Committed { .. }) => Ok(retries.again(contended)),
            Ok(Completion::Vetoed(_)) => Ok(Attempt::Blocked(contended)),
            // Whether or not the division committed, the command has not run.
            Ok(Completion::Aborted(error)) | Err(error) => not_started(error),
        }
    }

    /// Checks the quotas for the dry run of a user's transaction, which has no steps that a participant could check.
    async fn check_dry_run(self, mutation: &Mutation<'_>) -> Result<()> {
        let Op::Transact(transaction) = mutation.op else {
            return Ok(());
        };
        if !transaction.dry_run || !self.divides_quotas() {
            return Ok(());
        }
        let op = &Op::Transact(Transaction {
            dry_run: false,
            ..transaction.clone()
        });
        let real = Mutation { op, ..*mutation };
        let planned = plan(self.host, &self.planner.ids, Job::Request(&real)).await?;
        let Planned::Parts(mut parts) = planned else {
            return Ok(());
        };
        match quotas::provide(self.host, &mut parts).await {
            Err(error) if error.code.is_quota() => Err(error),
            // The votes report everything else.
            _ => Ok(()),
        }
    }

    fn divides_quotas(self) -> bool {
        level::load(&*self.host.view()).is_ok_and(|level| level >= FeatureLevel::V3)
    }

    /// Recalls the delegations in the other shards before a snapshot. A scheduled one does not wait for a stuck holder.
    async fn recall_for_snapshot(self, job: Job<'_>) -> Result<()> {
        let dir = match job {
            Job::Request(mutation) => mutation.op.snapshot_dir(),
            Job::Schedule(dir, ..) => Some(dir),
            Job::Dismantle(_) => None,
        };
        let Some(dir) = dir else { return Ok(()) };
        let shards = shadowing_shards(&*self.host.view(), dir)?;
        let mut requests = Vec::new();
        for shard in shards.iter() {
            requests.push((shard, Request::RecallBelow(dir)));
        }
        match message::call_all(self.host, requests).await {
            Err(error) if error.code == Code::Changed && matches!(job, Job::Request(_)) => {
                let text =
                    "a write-back mount has not committed its changes below that directory yet";
                Err(Error::new(Code::Overloaded, text))
            }
            Err(error) if error.code != Code::Changed => Err(error),
            _ => Ok(()),
        }
    }

    async fn after_vetoes(self, vetoes: Vec<(ShardId, Veto)>, retries: &mut Retries) -> Attempt {
        let mut recalls = Vec::new();
        let mut cause = None;
        let mut refusal = None;
        let mut shortage = None;
        for (shard, veto) in vetoes {
            match veto {
                Veto::Answered(answer) => return Attempt::Done(answer.map(Reply::Op)),
                Veto::Pending => return Attempt::Pending,
                Veto::Locked => cause = Some(prepared::locked()),
                Veto::Recall(roots) => {
                    let text = format!(
                        "a write-back mount has uncommitted changes in shard {shard}: try again when that \
                         mount responds or its session has expired"
                    );
                    cause = Some(Error::new(Code::Overloaded, text));
                    recalls.push((shard, Request::Recall(roots)));
                }
                Veto::Refused(error) if error.code == Code::Changed => cause = Some(error),
                Veto::Refused(error) if error.code.is_quota() && self.divides_quotas() => {
                    shortage = Some(error);
                }
                Veto::Refused(error) => refusal = Some(error),
            }
        }
        if let Err(error) = message::call_all(self.host, recalls).await {
            cause = Some(error);
        }
        let previous = retries.refused.take();
        retries.needs_shares = shortage.is_some() && refusal.is_none();
        match (cause, refusal) {
            (Some(cause), _) => Attempt::Blocked(cause),
            // Every fact held twice, so the step is refused for something that a dry run does not see, such as the
            // snapshots inside a tree that is to be removed.
            (None, Some(error)) if previous == Some(error.code) => Attempt::Failed(Err(error)),
            (None, Some(error)) => {
                retries.refused = Some(error.code);
                Attempt::Blocked(error)
            }
            (None, None) => retries.again(shortage.unwrap_or_else(|| unexpected(&"no veto"))),
        }
    }
}

/// Classifies the failure to obtain shares of a quota.
fn without_shares(op: &Op, error: Error) -> Result<Attempt> {
    if error.code.is_quota() {
        Ok(Attempt::Failed(quotas::refuse(op, error)))
    } else {
        not_started(error)
    }
}

/// Classifies the error of an attempt that has changed nothing.
fn not_started(error: Error) -> Result<Attempt> {
    match error.code {
        Code::NotLeader => Err(error),
        Code::TooBig | Code::Stale | Code::Configuration => Ok(Attempt::Failed(Err(error))),
        _ => Ok(Attempt::Blocked(error)),
    }
}

/// Whether an operation plainly needs a transaction, so that the log entry which would find that out can be saved.
fn names_other_shard(shard: ShardId, op: &Op) -> bool {
    match op {
        Op::Rename { to, .. } => to.shard() != shard,
        Op::MkdirInShard { shard: other, .. } => *other != shard,
        Op::List { ops, .. } | Op::Once { ops, .. } => {
            ops.iter().any(|op| names_other_shard(shard, op))
        }
        _ => false,
    }
}
