//! Repair in erasure pools, where the member at position i of a row must hold fragment i of every chunk.
//!
//! No other disk's listing can tell a member what it lacks, so everything here follows the metaservers' records.
//! [`backfill`] fills the positions that a disk has taken, in the order of [`schedule`]. [`replace`] repairs single
//! fragments. Both find sources with a [`survey`] and store the fragment through [`rebuild`]. [`leftovers`] deletes
//! the fragments of positions that the disk has left.

pub mod backfill;
pub mod leftovers;
mod rebuild;
pub mod replace;
mod schedule;
pub mod survey;
#[cfg(test)]
pub mod testing;

use super::core::Group;
use super::fetch::ExpectedChunk;
use crate::disk::{ChunkName, fragment_pool};
use crate::metaservers::Metaservers;
use crate::node::Node;
use quarry_common::checksum::Crc;
use quarry_common::erasure::{FragmentIndex, Scheme};
use quarry_common::ids::{ChunkId, DiskId, PoolId};
use quarry_common::map::{ClusterMap, Row};
use quarry_common::wire::meta::{CodedChunk, CommittedChunk, MetaBody, MetaReply};
use quarry_common::{Error, Result};
use std::time::Duration;

/// The timeout for a reply from the metaservers.
const META_WAIT: Duration = Duration::from_secs(5);

/// One fragment of a chunk, with what the metaservers' record says about it.
#[derive(Clone, Debug)]
pub struct ExpectedFragment {
    pool: PoolId,
    scheme: Scheme,
    record: CodedChunk,
    index: FragmentIndex,
}

impl ExpectedFragment {
    /// Selects a fragment of a record.
    ///
    /// # Errors
    /// `Malformed` if the record or the index does not fit the scheme.
    pub fn new(
        pool: PoolId,
        scheme: Scheme,
        record: CodedChunk,
        index: FragmentIndex,
    ) -> Result<ExpectedFragment> {
        let count = record.fragment_crcs.len();
        if count != scheme.fragments() || !scheme.contains(index) {
            return Err(Error::malformed(format!(
                "fragment {index} of the {count} of chunk {} does not fit the scheme {scheme}",
                record.chunk
            )));
        }
        Ok(ExpectedFragment {
            pool,
            scheme,
            record,
            index,
        })
    }

    /// The fragment's name on a disk.
    pub fn name(&self) -> ChunkName {
        ChunkName::of_fragment(self.pool, self.record.chunk, self.index.0)
    }

    /// The fragment's own length and CRC.
    pub fn committed(&self) -> CommittedChunk {
        CommittedChunk {
            chunk: self.record.chunk,
            len: self.scheme.fragment_len(self.record.len),
            crc: self.record.fragment_crcs[self.index.position()],
        }
    }

    /// The fragment as the disk layer stores it.
    fn stored(&self) -> ExpectedChunk {
        let CommittedChunk { chunk, len, crc } = self.committed();
        ExpectedChunk {
            pool: self.name().pool,
            chunk,
            len,
            crc,
        }
    }

    /// Whether the record has this length and CRC for the chunk's fragment `index`.
    fn is_recorded(&self, index: FragmentIndex, len: u32, crc: Crc) -> bool {
        len == self.scheme.fragment_len(self.record.len)
            && self.record.fragment_crcs.get(index.position()) == Some(&crc)
    }
}

/// The pool numbers under which a disk may store something, each with the pool's number of placement groups.
pub fn stored_pools(map: &ClusterMap) -> Vec<(PoolId, u32)> {
    let mut stored = Vec::new();
    for (&id, pool) in &map.topology.pools {
        match pool.redundancy.scheme() {
            Some(scheme) => {
                let pools = scheme.indexes().map(|index| fragment_pool(id, index.0));
                stored.extend(pools.map(|number| (number, pool.pg_count)));
            }
            None => stored.push((id, pool.pg_count)),
        }
    }
    stored
}

/// The fragment that a disk must hold, if it is a member of the row.
pub fn index_of(row: &Row, disk: DiskId) -> Option<FragmentIndex> {
    let mut members = row.members.iter();
    let position = members.position(|member| member.is_some_and(|member| member.disk == disk))?;
    u8::try_from(position).ok().map(FragmentIndex)
}

/// A page of the referenced chunks of a placement group, and where the next one begins.
async fn list_records(
    node: &Node,
    metaservers: &Metaservers,
    (pool, pg): Group,
    from: Option<ChunkId>,
) -> Result<(Vec<CodedChunk>, Option<ChunkId>)> {
    metaservers.learn(&node.membership.map().topology.metaservers);
    let body = MetaBody::GroupCodedChunks { pool, pg, from };
    match Box::pin(metaservers.call(body, META_WAIT)).await? {
        MetaReply::GroupCodedChunks { chunks, next } if next.is_none() || next != from => {
            Ok((chunks, next))
        }
        _ => Err(Error::malformed("unexpected reply type")),
    }
}
