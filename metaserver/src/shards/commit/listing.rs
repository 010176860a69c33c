//! Reports a shard's unfinished transactions, for `quarry txn list`.

use super::exchange::call;
use super::participant::Request;
use crate::shards::link::{Host, join_all, timeout};
use quarry_common::Result;
use quarry_common::ids::ShardId;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::txn::{IN_DOUBT_MAX, InDoubt, Phase};
use quarry_metaserver_state::engine::sharding::commit_records::{self, Participation};
use quarry_metaserver_state::protocol::{Outcome, Protocol, State, TxnId};
use quarry_metaserver_store::KvRead;
use std::collections::BTreeSet;
use std::time::Duration;

/// A participant counts as unreachable if its leader does not answer within this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The transactions that hold locks in a shard.
pub fn in_doubt(state: &dyn KvRead) -> Result<Vec<TxnId>> {
    let records = commit_records::unforgotten(state)?.into_iter();
    let in_doubt = records.filter(|(_, record)| record.is_in_doubt());
    Ok(in_doubt.map(|(id, _)| id).collect())
}

/// The transactions that hold locks in this shard, and those that it has committed as the coordinator and cannot
/// deliver. The oldest come first. `now` is the cluster's time.
pub async fn list(host: &dyn Host, now: Nanos) -> Result<Vec<InDoubt>> {
    let state = host.read().await?;
    let unfinished = unfinished(&*state)?;
    drop(state);
    let mut others = BTreeSet::new();
    for (participation, _) in &unfinished {
        others.extend(participation.header.participants.iter().copied());
    }
    others.remove(&host.shard());
    let probes = Vec::from_iter(others.iter().map(|shard| is_silent(host, *shard)));
    let mut results = join_all(probes).await.into_iter();
    others.retain(|_| results.next() == Some(true));
    let mut listed = Vec::new();
    for (participation, phase) in unfinished {
        let entry = describe(participation, phase, &others, now);
        if phase != Phase::Committed || !entry.waits_for.is_empty() {
            listed.push(entry);
        }
    }
    listed.truncate(IN_DOUBT_MAX);
    Ok(listed)
}

fn unfinished(state: &dyn KvRead) -> Result<Vec<(Participation, Phase)>> {
    let mut unfinished = Vec::new();
    for (_, record) in commit_records::unforgotten(state)? {
        let phase = match record.state {
            State::InDoubt { attempt, .. } => match attempt.map(|attempt| attempt.outcome) {
                None => Phase::Prepared,
                Some(Outcome::Commit(_)) => Phase::PreCommitted,
                Some(Outcome::Abort) => Phase::PreAborted,
            },
            _ if record.is_unconfirmed() => Phase::Committed,
            _ => continue,
        };
        unfinished.extend(record.participation.map(|found| (found, phase)));
    }
    unfinished.sort_by_key(|(participation, _)| participation.prepared_at);
    Ok(unfinished)
}

async fn is_silent(host: &dyn Host, shard: ShardId) -> bool {
    let reply = timeout(host, PROBE_TIMEOUT, call(host, shard, Request::Horizon)).await;
    !matches!(reply, Some(Ok(_)))
}

fn describe(
    participation: Participation,
    phase: Phase,
    silent: &BTreeSet<ShardId>,
    now: Nanos,
) -> InDoubt {
    let header = participation.header;
    let mut waits_for = header.participants.clone();
    waits_for.retain(|shard| silent.contains(shard));
    if phase != Phase::Committed {
        if header.is_quorum(|shard| !silent.contains(&shard)) {
            waits_for.clear();
        } else if header.protocol == Protocol::TwoPhase {
            waits_for = vec![header.id.coordinator];
        }
    }
    let prepared_us = participation.prepared_at.micros();
    InDoubt {
        coordinator: header.id.coordinator,
        number: header.id.number,
        participants: header.participants,
        is_three_phase: header.protocol == Protocol::ThreePhase,
        phase,
        age_ms: now.micros().saturating_sub(prepared_us) / 1_000,
        waits_for,
    }
}
