//! `quarry txn list`: shows the transactions across shards that have not finished.

use crate::context::Context;
use crate::error::Failures;
use crate::output::format::joined;
use crate::output::table::Table;
use anyhow::{Result, anyhow};
use quarry_client::Client;
use quarry_common::ids::ShardId;
use quarry_common::time::rounded;
use quarry_common::wire::meta::txn::InDoubt;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::task::JoinSet;

/// How long a shard has to answer. Its leader first waits for the participants that it cannot reach.
const SHARD_TIMEOUT: Duration = Duration::from_secs(6);

/// Prints the transactions of the shards that answer, and an error for each of the others.
pub(super) async fn run(context: &Context) -> Result<()> {
    let replies = context.ask(ask_all).await?;
    let mut listed = Vec::new();
    let mut failures = Failures::new(context.command);
    for (shard, reply) in replies {
        match reply {
            Ok(own) => listed.extend(own.into_iter().map(|transaction| (shard, transaction))),
            Err(error) => failures.report(&error),
        }
    }
    listed.sort_by_key(|(shard, one)| (one.coordinator, one.number, *shard));
    if context.json {
        context.print_json(&listed.iter().map(to_json).collect())?
    } else {
        context.print(&text(&listed))?
    }
    failures.end()
}

async fn ask_all(client: &Client) -> Result<Vec<(ShardId, Result<Vec<InDoubt>>)>> {
    let mut asking = JoinSet::new();
    for shard in (0..client.shard_count().await?).map(ShardId) {
        let client = client.clone();
        asking.spawn(async move {
            let asked = Box::pin(client.transactions_in_doubt(shard));
            let reply = match tokio::time::timeout(SHARD_TIMEOUT, asked).await {
                Ok(reply) => reply.map_err(|error| anyhow!("shard {shard}: {error}")),
                Err(_) => Err(anyhow!(
                    "shard {shard} did not answer, so its transactions are not listed"
                )),
            };
            (shard, reply)
        });
    }
    let mut replies = asking.join_all().await;
    replies.sort_by_key(|(shard, _)| *shard);
    Ok(replies)
}

fn id(transaction: &InDoubt) -> String {
    format!("{}.{}", transaction.coordinator, transaction.number)
}

fn protocol(transaction: &InDoubt) -> &'static str {
    if transaction.is_three_phase { "three-phase" } else { "two-phase" }
}

fn to_json((shard, transaction): &(ShardId, InDoubt)) -> Value {
    json!({
        "id": id(transaction),
        "shard": shard,
        "coordinator": transaction.coordinator,
        "participants": transaction.participants,
        "protocol": protocol(transaction),
        "phase": transaction.phase.as_str(),
        "age_ms": transaction.age_ms,
        "waits_for": transaction.waits_for,
    })
}

fn text(listed: &[(ShardId, InDoubt)]) -> String {
    if listed.is_empty() {
        return "no transaction is in doubt\n".to_owned();
    }
    let head = [
        "transaction",
        "shard",
        "participants",
        "protocol",
        "phase",
        "age",
        "waits for",
    ];
    let mut table = Table::new(&head, &[1]);
    for (shard, transaction) in listed {
        table.row(vec![
            id(transaction),
            shard.to_string(),
            joined(&transaction.participants),
            protocol(transaction).to_owned(),
            transaction.phase.as_str().to_owned(),
            rounded(Duration::from_millis(transaction.age_ms)),
            match transaction.waits_for.as_slice() {
                [] => "-".to_owned(),
                [one] => format!("shard {one}"),
                several => format!("shards {}", joined(several)),
            },
        ]);
    }
    table.text()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::wire::meta::txn::Phase;

    #[test]
    fn a_blocked_transaction_names_the_shard_that_it_waits_for() {
        let blocked = InDoubt {
            coordinator: ShardId(1),
            number: 17,
            participants: vec![ShardId(1), ShardId(2)],
            is_three_phase: false,
            phase: Phase::Prepared,
            age_ms: 9_000,
            waits_for: vec![ShardId(1)],
        };
        let listed = [(ShardId(2), blocked)];
        let text = text(&listed);
        for part in [
            "1.17",
            "1,2",
            "two-phase",
            "prepared",
            "9 seconds",
            "shard 1",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
        assert_eq!(to_json(&listed[0])["waits_for"], json!([1]));
    }
}
