//! Moves the fragments of erasure-coded chunks between disks.
//!
//! - [`fetch`] reads a range of one fragment from a disk of this or another dataserver.
//! - [`GroupSource`] finds each fragment of a chunk in its placement group, for [`quarry_common::erasure`]'s reader.
//! - [`store`] makes a new fragment durable on its member, and returns the member's MAC.

mod fetching;
mod source;
mod storing;

pub use fetching::fetch;
pub use source::{GroupSource, SuspectDisks};
pub use storing::{receive, store};

use crate::disk::{ChunkName, is_storable};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::erasure::{FragmentIndex, Scheme};
use quarry_common::ids::{ChunkId, PoolId};
use quarry_common::map::ClusterMap;
use quarry_common::net::BulkReader;
use quarry_common::wire::data::frame::{self, Head};
use quarry_common::{Code, Error, Result};
use std::time::Duration;

/// How long another dataserver may take for one frame or reply.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// The alignment of received data, with which a disk writes it without another copy.
const FRAME_ALIGNMENT: usize = 4096;

/// The scheme of an erasure pool.
///
/// # Errors
/// `Malformed` for a replicated pool; those of [`ClusterMap::pool`].
fn scheme_of(map: &ClusterMap, pool: PoolId) -> Result<Scheme> {
    let found = map.pool(pool)?;
    let replicated = || Error::malformed(format!("pool {} is not an erasure pool", found.name));
    found.redundancy.scheme().ok_or_else(replicated)
}

/// The name of a fragment on a disk. The pool may be missing from the map, as it is until the first heartbeat.
///
/// # Errors
/// `Malformed` if the pool cannot have such a fragment.
pub fn name_of(
    map: &ClusterMap,
    (pool, chunk): (PoolId, ChunkId),
    index: FragmentIndex,
) -> Result<ChunkName> {
    let is_known = map.topology.pools.contains_key(&pool);
    if !is_storable(pool, index.0) || (is_known && !scheme_of(map, pool)?.contains(index)) {
        let text = format!("the chunks of pool {pool} have no fragment {index}");
        return Err(Error::malformed(text));
    }
    Ok(ChunkName::of_fragment(pool, chunk, index.0))
}

/// Reads the data frame at `offset`, which has at most `len_max` bytes, and verifies it.
///
/// # Errors
/// `Malformed` for any other frame; `DamagedOnTheWay`; `Disconnected`.
async fn read_frame(
    reader: &mut BulkReader,
    offset: u32,
    len_max: u32,
) -> Result<(Bytes, Vec<Crc>)> {
    let mut head = [0; frame::HEAD_LEN];
    head.copy_from_slice(&reader.read_small(frame::HEAD_LEN).await?);
    let len = match Head::decode(&head)? {
        Head::Data { offset: at, len } if at == offset && len <= len_max => len,
        other => {
            return Err(Error::malformed(format!(
                "expected at most {len_max} bytes of a fragment at offset {offset}, but received {other:?}"
            )));
        }
    };
    let crcs = frame::decode_crcs(&reader.read_small(4 * frame::crcs_of(offset, len)).await?);
    let data = reader.read_aligned(len as usize, FRAME_ALIGNMENT).await?;
    frame::check_crcs(offset, std::slice::from_ref(&data), &crcs)?;
    Ok((data, crcs))
}

async fn in_time<T>(timeout: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    let late = |_| {
        let seconds = timeout.as_secs();
        let text = format!("the transfer of a fragment made no progress for {seconds} s");
        Err(Error::new(Code::Disconnected, text))
    };
    let done = tokio::time::timeout(timeout, work).await;
    done.unwrap_or_else(late)
}
