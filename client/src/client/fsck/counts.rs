//! Has each shard's leader recount its records, correct the counts that are wrong, and compare its remote entries and
//! shadows with the other shards.

use super::report::{CountProblem, FsckReport};
use crate::client::Client;
use crate::meta::unexpected;
use quarry_common::error::{Code, Result};
use quarry_common::ids::ShardId;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::fsck::{FsckOp, FsckReply, WrongCounts};
use std::collections::BTreeMap;

/// The limit on rounds of corrections. One round is limited in size, and one correction can make another safe.
const ROUNDS_MAX: usize = 8;

/// The limit on the listed disagreements between shards.
const DISAGREEMENTS_MAX: usize = 10_000;

/// Returns the wrong counts, and records unfinished work in `report`.
#[inline(never)]
pub fn check<'a>(
    client: &'a Client,
    repair: bool,
    report: &'a mut FsckReport,
) -> BoxFuture<'a, Result<Vec<CountProblem>>> {
    Box::pin(async move {
        let shards = client.all_shards().await?;
        let mut problems = Vec::new();
        for &shard in &shards {
            problems.extend(check_shard(client, shard, repair, report).await?);
        }
        if shards.len() > 1 {
            problems.extend(check_borders(client, &shards, report).await?);
        }
        Ok(problems)
    })
}

/// Returns the remote entries and shadows on which two shards disagree. Both may report the same one.
async fn check_borders(
    client: &Client,
    shards: &[ShardId],
    report: &mut FsckReport,
) -> Result<Vec<CountProblem>> {
    let mut problems = BTreeMap::new();
    'shards: for &shard in shards {
        let mut from = None;
        loop {
            let reply = client.fsck_request(shard, FsckOp::Borders { from }).await?;
            let FsckReply::Borders { wrong, next } = reply else {
                return Err(unexpected("the result of a check of shards"));
            };
            for wrong in wrong {
                let key = (wrong.subject, wrong.count);
                let repaired = false;
                problems.insert(key, CountProblem { wrong, repaired });
            }
            if problems.len() >= DISAGREEMENTS_MAX {
                report.more_wrong_counts = true;
                break 'shards;
            }
            from = next;
            if from.is_none() {
                break;
            }
        }
    }
    Ok(problems.into_values().collect())
}

async fn check_shard(
    client: &Client,
    shard: ShardId,
    repair: bool,
    report: &mut FsckReport,
) -> Result<Vec<CountProblem>> {
    let had_more = report.more_wrong_counts;
    let mut problems: BTreeMap<_, CountProblem> = BTreeMap::new();
    let mut rounds_left = if repair { ROUNDS_MAX } else { 0 };
    loop {
        let number = rand::random();
        let WrongCounts { found, more } = recount(client, shard, number).await?;
        let is_done = rounds_left == 0 || !found.iter().any(|wrong| wrong.repairable);
        for problem in problems.values_mut() {
            // Those that are still wrong are replaced below.
            problem.repaired |= problem.wrong.repairable || !more;
        }
        for wrong in found {
            let key = (wrong.subject, wrong.count);
            let repaired = false;
            problems.insert(key, CountProblem { wrong, repaired });
        }
        report.more_wrong_counts = had_more || more;
        if is_done {
            break;
        }
        rounds_left -= 1;
        match client
            .fsck_request(shard, FsckOp::CorrectCounts(number))
            .await
        {
            Err(error) if error.code == Code::NotSupported => {
                report.count_repair_error = Some(error);
                break;
            }
            Err(error) if error.code != Code::Stale => return Err(error),
            // The next recount shows the remaining corrections, also after a leader change or another repair.
            _ => {}
        }
    }
    Ok(problems.into_values().collect())
}

async fn recount(client: &Client, shard: ShardId, number: u64) -> Result<WrongCounts> {
    loop {
        match client.fsck_request(shard, FsckOp::Recount(number)).await? {
            FsckReply::Counts(Some(wrong)) => return Ok(wrong),
            FsckReply::Counts(None) => {}
            _ => return Err(unexpected("the result of a recount")),
        }
    }
}
