//! Merges the parts of a read.

use quarry_common::wire::meta::quota::QUOTAS_PER_REPLY_MAX;
use quarry_common::wire::meta::{GatewayAnswer, ReadReply, Settled};
use quarry_common::{Error, Result};
use quarry_metaserver_state::read::part::{REMOVED_PAGE, check_settled};
use std::collections::BTreeMap;

/// The error for a reply that does not fit its request.
pub(super) fn mismatch() -> Error {
    Error::malformed("another shard answered a read with a reply of the wrong type")
}

/// Adds another shard's part to the answer of the directory's own shard.
pub(super) fn add(whole: &mut ReadReply, part: ReadReply) -> Result<()> {
    match (whole, part) {
        (
            ReadReply::Usage {
                bytes,
                files,
                directories,
                removed,
            },
            ReadReply::Usage {
                bytes: more_bytes,
                files: more_files,
                directories: more_directories,
                removed: more_removed,
            },
        ) => {
            grow(bytes, more_bytes);
            grow(files, more_files);
            grow(directories, more_directories);
            grow(removed, more_removed);
        }
        // Both lists ascend by version. Only the directory's own shard says which snapshots exist.
        (ReadReply::Snapshots(all), ReadReply::Snapshots(parts)) => {
            for part in parts {
                if let Ok(index) = all.binary_search_by_key(&part.at, |snapshot| snapshot.at) {
                    grow(&mut all[index].bytes, part.bytes);
                    grow(&mut all[index].files, part.files);
                    grow(&mut all[index].directories, part.directories);
                }
            }
        }
        (ReadReply::SnapshotUsage(usage), ReadReply::SnapshotUsage(part)) => {
            grow(&mut usage.together, part.together);
            for (at, bytes) in part.alone {
                if let Ok(index) = usage.alone.binary_search_by_key(&at, |(at, _)| *at) {
                    grow(&mut usage.alone[index].1, bytes);
                }
            }
        }
        // A full part may have more entries, but none before the end of the merged page.
        (ReadReply::Removed(all), ReadReply::Removed(part)) => {
            all.extend(part);
            all.sort_by(|a, b| (&a.name, a.at).cmp(&(&b.name, b.at)));
            all.truncate(REMOVED_PAGE);
        }
        (ReadReply::Settled(all), ReadReply::Settled(part)) => {
            let mut merged: BTreeMap<_, bool> = BTreeMap::new();
            for Settled { dir, snapshots } in all.drain(..).chain(part) {
                *merged.entry(dir).or_default() |= snapshots;
            }
            check_settled(merged.len())?;
            all.extend(
                merged
                    .into_iter()
                    .map(|(dir, snapshots)| Settled { dir, snapshots }),
            );
        }
        (ReadReply::Schedules(all), ReadReply::Schedules(part)) => all.extend(part),
        (ReadReply::Quotas(all), ReadReply::Quotas(part)) => {
            all.extend(part);
            all.sort_by_key(|status| status.dir);
            all.truncate(QUOTAS_PER_REPLY_MAX);
        }
        (
            ReadReply::Gateway(GatewayAnswer::Applied(anywhere)),
            ReadReply::Gateway(GatewayAnswer::Applied(there)),
        ) => *anywhere |= there,
        _ => return Err(mismatch()),
    }
    Ok(())
}

/// Sparse files can add up to more than 64 bits.
fn grow(sum: &mut u64, more: u64) {
    *sum = sum.saturating_add(more);
}
