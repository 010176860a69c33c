//! Writes a chunk of at most 64 KiB: directly to all members where possible, and otherwise through their pipeline.

use super::Failure;
use crate::data::{DataLink, Target};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::error::{Code, Error, Kind};
use quarry_common::ids::{DiskId, ShardId};
use quarry_common::token::MemberMac;
use quarry_common::wire::data::{DataReply, DataRequest};
use std::time::{Duration, Instant};

/// Timeout of a small write through the pipeline.
const PIPELINE_TIMEOUT: Duration = Duration::from_secs(10);

/// Writes `data` as a new chunk, and returns the chunk with the MACs of its members.
pub(super) async fn write(
    link: &DataLink,
    shard: ShardId,
    data: Bytes,
    crc: Crc,
    deadline: Instant,
) -> Result<(Target, Vec<MemberMac>), Failure> {
    let mut target = link.target(shard, None, deadline).await?;
    let fan_out = link.batches.fan_out(&link.map.get(), &target, &data, crc);
    if let Some(fan_out) = fan_out {
        match unless_superseded(link, &target, fan_out.macs()).await? {
            Ok(macs) => return Ok((target, macs)),
            // A member was rolled back to a release without batches. The others may have the chunk, so its id is spent.
            Err((_, error)) if error.code == Code::NotSupported => {
                target = link.target(shard, None, deadline).await?;
            }
            Err((disk, error)) => return Err(Failure::of(Some(disk), error)),
        }
    }
    let request = DataRequest::WriteSmall {
        target: target.wire(),
        data,
        crc,
    };
    let reply = link
        .transport
        .data(&target.head, &request, PIPELINE_TIMEOUT);
    match unless_superseded(link, &target, reply).await? {
        Ok(DataReply::Written { macs }) => Ok((target, macs)),
        Ok(_) => Err(Error::malformed("unexpected reply from a dataserver").into()),
        Err(error) => {
            let named = disk_named(&error.text, &target.members);
            // If no disk is named, suspect the head, but not of being full.
            let head = (error.kind() != Kind::NoSpace).then_some(target.disk);
            Err(Failure {
                is_rotated: target.is_rotated,
                ..Failure::of(named.or(head), error).among(&target.members)
            })
        }
    }
}

async fn unless_superseded<T>(
    link: &DataLink,
    target: &Target,
    write: impl Future<Output = T>,
) -> Result<T, Error> {
    tokio::select! {
        biased;
        written = write => Ok(written),
        error = link.superseded(target, || Some(0)) => Err(error),
    }
}

/// Returns the disk that the error of a small write blames. Each member prefixes its own name to the error it received,
/// so that is the last disk named.
fn disk_named(text: &str, members: &[DiskId]) -> Option<DiskId> {
    let named = text.rmatch_indices("disk ").find_map(|(at, word)| {
        let after = &text[at + word.len()..];
        let digits = after.split(|c: char| !c.is_ascii_digit()).next()?;
        digits.parse().ok()
    });
    let disk = DiskId(named?);
    members.contains(&disk).then_some(disk)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_disk_that_is_named_is_blamed() {
        let members = [DiskId(1), DiskId(5), DiskId(12)];
        let text = "disk 5 of dataserver 2: disk 12 of dataserver 3: the disk is full";
        assert_eq!(disk_named(text, &members), Some(DiskId(12)));
        assert_eq!(disk_named("disk 7: it is full", &members), None);
        assert_eq!(disk_named("the disk is full", &members), None);
    }
}
