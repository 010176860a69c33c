//! Compares this shard's remote entries and shadows with the other shards, for `quarry fsck`.

use super::{Reply, Request, call, merge};
use crate::shards::link::Host;
use quarry_common::Result;
use quarry_common::ids::ShardId;
use quarry_common::wire::meta::fsck::FsckReply;
use quarry_metaserver_state::fsck::borders::{self, Half, Shared};
use std::collections::BTreeMap;

/// Checks the page of records that begins at `from`. Records that are changing meanwhile are left out.
pub async fn check_borders(host: &dyn Host, from: Option<&[u8]>) -> Result<FsckReply> {
    let (records, next) = borders::page(&*host.read().await?, from)?;
    let mut by_shard: BTreeMap<ShardId, Vec<Shared>> = BTreeMap::new();
    for record in records {
        by_shard
            .entry(record.other_shard(host.shard()))
            .or_default()
            .push(record);
    }
    let mut wrong = Vec::new();
    for (shard, records) in by_shard {
        let suspects = differences(host, shard, records).await?;
        if suspects.is_empty() {
            continue;
        }
        // A transaction may have committed between the two reads. Then it has changed a version as well, and the second
        // comparison has another result.
        let records = suspects.iter().map(|(record, _)| record.clone()).collect();
        for difference in differences(host, shard, records).await? {
            if suspects.contains(&difference) {
                wrong.push(borders::report(&*host.view(), &difference.0)?);
            }
        }
    }
    Ok(FsckReply::Borders { wrong, next })
}

/// The records among `records` on which this shard and `other` disagree, with both halves.
async fn differences(
    host: &dyn Host,
    other: ShardId,
    records: Vec<Shared>,
) -> Result<Vec<(Shared, (Half, Half))>> {
    let here = halves(host, host.shard(), &records).await?;
    let there = halves(host, other, &records).await?;
    let all = records.into_iter().zip(here.into_iter().zip(there));
    Ok(all
        .filter(|(_, (here, there))| here.contradicts(there))
        .collect())
}

async fn halves(host: &dyn Host, shard: ShardId, records: &[Shared]) -> Result<Vec<Half>> {
    match call(host, shard, Request::Halves(records.to_vec())).await? {
        Reply::Halves(halves) if halves.len() == records.len() => Ok(halves),
        _ => Err(merge::mismatch()),
    }
}
