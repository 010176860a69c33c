//! Confirms a chunk that was written before its placement group changed members. Such a chunk may
//! be published only with the signature of a current member.

use super::bad_copies::is_good_again;
use super::fetch::{self, ExpectedChunk, Outcome, Priority, is_held};
use crate::disk::{ChunkState, Disk};
use crate::node::Node;
use crate::node::caller::Caller;
use crate::node::membership::check_epoch;
use quarry_common::ids::DiskId;
use quarry_common::limits::CHUNK_LEN_MAX;
use quarry_common::token::MemberMac;
use quarry_common::token::receipt::Durable;
use quarry_common::{Code, Error, Result};
use std::time::Duration;

/// Limit on concurrent copies that the metaservers wait for.
pub const CONFIRMS_MAX: usize = 32;

/// How long to wait for a write of an older epoch to end. It can no longer be acknowledged.
const END_WAIT: Duration = Duration::from_secs(3);

/// The timeout of a confirmation, so that a hung disk or source cannot hold all permits.
const CONFIRM_WAIT: Duration = Duration::from_secs(30);

/// How often to check whether that write has ended.
const CHECK_EVERY: Duration = Duration::from_millis(20);

/// Answers a [`quarry_common::wire::data::DataRequest::Confirm`] with the disk's MAC that these bytes are durable on
/// it. The disk fetches them first if necessary.
///
/// # Errors
/// `WrongRole` unless the caller is a metaserver; `OldMap` if the group's epoch has changed; `NotMember`; `NoLease`;
/// `ChunkMissing` if no disk has these bytes; `Overloaded` after a transient failure; those of the disk.
pub async fn answer(
    node: &Node,
    caller: Caller,
    disk: DiskId,
    durable: Durable,
) -> Result<MemberMac> {
    let Durable {
        pool,
        chunk,
        epoch,
        len,
        crc,
    } = durable;
    if !matches!(caller, Caller::Metaserver(_)) {
        return Err(Error::new(
            Code::WrongRole,
            "only a metaserver may request the confirmation of a chunk",
        ));
    }
    if len == 0 || len > CHUNK_LEN_MAX {
        return Err(Error::malformed(format!(
            "invalid chunk length: {len} bytes"
        )));
    }
    let found = &node.disks.find(disk)?;
    // Get the map before checking the disk. It invalidates any cleanup permit from an older map in which this disk was
    // not a member, so cleanup cannot delete the chunk after the check.
    let map = node.membership.map_of(pool, chunk, epoch).await?;
    let (_, row) = map.locate(pool, chunk)?;
    check_epoch(row, epoch, chunk)?;
    if row.next_after(disk).is_err() {
        let text = format!("disk {disk} is not a member of the placement group of chunk {chunk}");
        return Err(Error::new(Code::NotMember, text));
    }
    let wanted = ExpectedChunk {
        pool,
        chunk,
        len,
        crc,
    };
    if !is_held(node, found, wanted).await? {
        let busy = |_| Error::new(Code::Overloaded, "too many chunks are being confirmed");
        let _permit = node.confirms.try_acquire().map_err(busy)?;
        let late = |_| {
            let text = format!("timed out fetching chunk {chunk}");
            Err(Error::new(Code::Overloaded, text))
        };
        let sources = row.sources();
        let getting = get(node, found, wanted, &sources);
        let got = tokio::time::timeout(CONFIRM_WAIT, getting).await;
        got.unwrap_or_else(late)?;
    }
    // The bytes are durable here. Recheck the lease and the epoch before signing, since either may have ended
    // meanwhile.
    let key = node.membership.standing(pool, chunk, epoch)?;
    Ok(durable.sign(&key, disk))
}

/// Waits for any local write of the chunk to end, and then fetches the chunk unless the disk has it. Cancel-safe: a
/// partial copy is discarded.
async fn get(node: &Node, disk: &Disk, wanted: ExpectedChunk, sources: &[DiskId]) -> Result<()> {
    wait_for_end(node, disk, wanted).await?;
    let ExpectedChunk { chunk, len, .. } = wanted;
    if is_held(node, disk, wanted).await? {
        return Ok(());
    }
    // Not throttled, because a client is waiting.
    match fetch::fetch(node, disk, wanted, sources, Priority::Now).await {
        Outcome::Stored => Ok(()),
        Outcome::Nobody if is_good_again(node, disk, wanted).await? => Ok(()),
        Outcome::Nobody => {
            let text = format!("no disk has {len} bytes of chunk {chunk} with that checksum");
            Err(Error::new(Code::ChunkMissing, text))
        }
        Outcome::Later(error) => {
            let text = format!("cannot fetch chunk {chunk} now: {error}");
            Err(Error::new(Code::Overloaded, text))
        }
    }
}

/// Waits until the chunk is no longer open on this disk.
async fn wait_for_end(node: &Node, disk: &Disk, wanted: ExpectedChunk) -> Result<()> {
    let ExpectedChunk { pool, chunk, .. } = wanted;
    let waiting = async {
        loop {
            let look = move |disk: &Disk| disk.stat(pool, chunk);
            let found = node.turns.take(disk, look).await?;
            if found.is_none_or(|info| info.state != ChunkState::Open) {
                return Ok(());
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
    };
    let late = |_| {
        let text = format!("chunk {chunk} is still being written");
        Err(Error::new(Code::Overloaded, text))
    };
    let ended = tokio::time::timeout(END_WAIT, waiting).await;
    ended.unwrap_or_else(late)
}
