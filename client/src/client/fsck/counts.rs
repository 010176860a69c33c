//! Has the leader recount its records, and correct the counts that are wrong.

use super::report::{CountProblem, FsckReport};
use crate::client::Client;
use crate::meta::unexpected;
use quarry_common::error::{Code, Result};
use quarry_common::wire::meta::fsck::{FsckOp, FsckReply, WrongCounts};
use std::collections::BTreeMap;

/// The limit on rounds of corrections. One round is limited in size, and one correction can make another safe.
const ROUNDS_MAX: usize = 8;

/// Returns the wrong counts, and notes in `report` what is left undone.
pub async fn check(
    client: &Client,
    repair: bool,
    report: &mut FsckReport,
) -> Result<Vec<CountProblem>> {
    let mut problems: BTreeMap<_, CountProblem> = BTreeMap::new();
    let mut rounds_left = if repair { ROUNDS_MAX } else { 0 };
    loop {
        let number = rand::random();
        let WrongCounts { found, more } = recount(client, number).await?;
        let is_done = rounds_left == 0 || !found.iter().any(|wrong| wrong.repairable);
        for problem in problems.values_mut() {
            // Those that are still wrong are replaced below.
            problem.repaired |= problem.wrong.repairable || !more;
        }
        for wrong in found {
            let (key, repaired) = ((wrong.subject, wrong.count), false);
            problems.insert(key, CountProblem { wrong, repaired });
        }
        report.more_wrong_counts = more;
        if is_done {
            break;
        }
        rounds_left -= 1;
        match client.fsck_request(FsckOp::CorrectCounts(number)).await {
            Err(error) if error.code == Code::NotSupported => {
                report.count_repair_error = Some(error);
                break;
            }
            Err(error) if error.code != Code::Stale => return Err(error),
            // After a leader change or another repair too, the next recount shows what is left to do.
            _ => {}
        }
    }
    Ok(problems.into_values().collect())
}

async fn recount(client: &Client, number: u64) -> Result<WrongCounts> {
    loop {
        match client.fsck_request(FsckOp::Recount(number)).await? {
            FsckReply::Counts(Some(wrong)) => return Ok(wrong),
            FsckReply::Counts(None) => {}
            _ => return Err(unexpected("the result of a recount")),
        }
    }
}
