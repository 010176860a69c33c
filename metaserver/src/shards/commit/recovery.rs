//! A leader's background work: finishing abandoned transactions, and forgetting finished ones.

use super::Driver;
use super::exchange::{Exchange, Sender, call};
use super::participant::{Request, log, unexpected};
use crate::shards::link::{BoxFuture, Host, join_all};
use quarry_common::Result;
use quarry_common::ids::{ShardId, Version};
use quarry_metaserver_state::engine::sharding::commit_records;
use quarry_metaserver_state::format::reply::Response;
use quarry_metaserver_state::protocol::{Header, Horizon, Outcome, Round, State, TxnId};
use quarry_metaserver_state::shards::commit::Command;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The mean interval between two passes of each job. A random part keeps the participants' recoveries apart.
const PASS_INTERVAL: Duration = Duration::from_millis(400);

/// A participant starts a recovery when it has been in doubt for this long. That is hundreds of times the duration of
/// a commit, and leaves time for an election in the coordinator's shard.
const RECOVER_AFTER: Duration = Duration::from_secs(2);

/// The most transactions that one pass recovers.
const RECOVERED_AT_ONCE_MAX: usize = 128;

/// When this leader first saw each transaction in doubt.
type FirstSeen = BTreeMap<TxnId, Duration>;

impl Driver {
    /// Recovers and forgets transactions until it is dropped. It must run whenever this shard's leader serves.
    pub async fn run(&self, host: &dyn Host) {
        self.numbers().discard_block();
        // Separate loops, so that a wait for an unreachable shard in one does not delay the others.
        let jobs: Vec<BoxFuture<'_, ()>> = vec![
            Box::pin(async move {
                let mut first_seen = FirstSeen::new();
                loop {
                    pause(host).await;
                    report(self.recover_all(host, &mut first_seen).await);
                }
            }),
            Box::pin(async move {
                loop {
                    pause(host).await;
                    report(self.forget_own(host).await);
                }
            }),
            Box::pin(async move {
                loop {
                    pause(host).await;
                    report(forget_foreign(host).await);
                }
            }),
        ];
        join_all(jobs).await;
    }

    async fn recover_all(&self, host: &dyn Host, first_seen: &mut FirstSeen) -> Result<()> {
        let mut due = self.abandoned(host, first_seen)?;
        if due.len() > RECOVERED_AT_ONCE_MAX {
            // Those that wait for a lost shard must not starve the others.
            let start = host.random() % due.len() as u64;
            due.rotate_left(start as usize);
            due.truncate(RECOVERED_AT_ONCE_MAX);
        }
        let mut recoveries = Vec::with_capacity(due.len());
        for (header, state) in due {
            recoveries.push(self.recover(host, header, state));
        }
        join_all(recoveries).await.into_iter().collect()
    }

    /// The unfinished transactions that no coordinator seems to work on.
    fn abandoned(
        &self,
        host: &dyn Host,
        first_seen: &mut FirstSeen,
    ) -> Result<Vec<(Header, State)>> {
        let records = commit_records::unforgotten(&*host.view())?;
        let now = host.now();
        let earlier = std::mem::take(first_seen);
        let numbers = self.numbers();
        let mut due = Vec::new();
        for (id, record) in records {
            let is_due = if !record.is_in_doubt() && !record.is_unconfirmed() {
                false
            } else if id.coordinator == host.shard() {
                !numbers.is_running(id.number) && !numbers.confirmed.contains(&id.number)
            } else {
                let since = earlier.get(&id).copied().unwrap_or(now);
                first_seen.insert(id, since);
                now.saturating_sub(since) >= RECOVER_AFTER
            };
            if is_due && let Some(participation) = record.participation {
                due.push((participation.header, record.state));
            }
        }
        Ok(due)
    }

    /// Finds the outcome of a transaction, and delivers it to all participants.
    async fn recover(&self, host: &dyn Host, header: Header, state: State) -> Result<()> {
        let mut exchange = Exchange::new(host, &header, Sender::Recovery);
        let outcome = match state {
            State::Decided(outcome) => outcome,
            _ => {
                let outcome = exchange.decide(Round::recovery()).await?;
                tracing::info!(transaction = %header.id, ?outcome, "recovered a transaction");
                outcome
            }
        };
        exchange.announce(outcome).await?;
        if header.id.coordinator == host.shard() && outcome != Outcome::Abort {
            self.numbers().confirm(header.id.number);
        }
        Ok(())
    }

    /// Advances the horizon of the transactions that this shard coordinates.
    async fn forget_own(&self, host: &dyn Host) -> Result<()> {
        if commit_records::reserved(&*host.view())? == 0 {
            return Ok(());
        }
        // A new block lies above all numbers of earlier leaders, whose transactions the horizon then passes.
        let has_block = self.numbers().has_block();
        if !has_block {
            self.reserve(host).await?;
        }
        let (proposed, confirmed) = {
            let numbers = self.numbers();
            (numbers.horizon(), numbers.confirmed.clone())
        };
        let horizon = forget(host, host.shard(), proposed, confirmed).await?;
        let mut numbers = self.numbers();
        numbers.confirmed.retain(|number| !horizon.covers(*number));
        Ok(())
    }
}

/// Fetches the horizons of the other coordinators of which this shard has records.
async fn forget_foreign(host: &dyn Host) -> Result<()> {
    let records = commit_records::unforgotten(&*host.view())?;
    let mut coordinators = BTreeSet::from_iter(records.iter().map(|(id, _)| id.coordinator));
    coordinators.remove(&host.shard());
    let mut fetches = Vec::with_capacity(coordinators.len());
    for coordinator in coordinators {
        fetches.push(follow_horizon(host, coordinator));
    }
    join_all(fetches).await.into_iter().collect()
}

async fn follow_horizon(host: &dyn Host, coordinator: ShardId) -> Result<()> {
    let horizon = match call(host, coordinator, Request::Horizon).await? {
        Response::Horizon(horizon) => horizon,
        other => return Err(unexpected(&other)),
    };
    forget(host, coordinator, horizon, BTreeSet::new()).await?;
    Ok(())
}

/// Logs a horizon unless that would change nothing. Returns the horizon in the state.
async fn forget(
    host: &dyn Host,
    coordinator: ShardId,
    horizon: Horizon,
    confirmed: BTreeSet<u64>,
) -> Result<Horizon> {
    {
        let view = host.view();
        let (advanced, _) =
            commit_records::advance_horizon(&*view, coordinator, &horizon, &confirmed)?;
        if advanced == commit_records::horizon(&*view, coordinator)? {
            return Ok(advanced);
        }
    }
    let command = Command::Forget {
        coordinator,
        horizon,
        confirmed,
    };
    match log(host, Version::default(), command).await? {
        Response::Horizon(horizon) => Ok(horizon),
        other => Err(unexpected(&other)),
    }
}

async fn pause(host: &dyn Host) {
    let share = 50 + (host.random() % 101) as u32;
    host.sleep(PASS_INTERVAL * share / 100).await;
}

/// The next pass tries again, and `quarry txn list` shows what does not finish.
fn report(result: Result<()>) {
    if let Err(error) = result {
        tracing::debug!(%error, "cannot finish a transaction across shards yet");
    }
}
