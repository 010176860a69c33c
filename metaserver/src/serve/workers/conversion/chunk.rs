//! Converts chunks: the dataservers write a new chunk with the same bytes, and one command switches over to it.
//!
//! Until that command the source is untouched, so a failure at any step leaves only garbage.

use super::pool_of;
use crate::serve::ShardService;
use crate::serve::workers::merging::replicated_pool;
use crate::serve::workers::own_session::Ids;
use crate::shards::link::join_all;
use quarry_common::ids::{ChunkId, PoolId, SessionId, Version};
use quarry_common::map::{DiskState, Member, MemberState};
use quarry_common::net::Peer;
use quarry_common::token::{Access, Capability};
use quarry_common::wire::data::fragment::ConvertChunk;
use quarry_common::wire::data::{DataReply, DataRequest, MergePart};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::contents::conversion::{Conversion, Location, Target};
use quarry_metaserver_state::contents::policies::Candidate;
use quarry_metaserver_state::machine::command::Action;
use std::sync::Arc;
use std::time::Duration;

/// The timeout for reading, encoding, storing and verifying one chunk.
const ENCODE_WITHIN: Duration = Duration::from_secs(120);

/// How many ids are tried to find a healthy placement group.
const IDS_TRIED_MAX: usize = 256;

/// A chunk with its pool.
type Chunk = (PoolId, ChunkId);

impl ShardService {
    /// Converts chunks concurrently, and returns an error for each that failed.
    pub(super) async fn convert_batch(self: &Arc<Self>, candidates: &[Candidate]) -> Vec<Error> {
        let (mut ids, mut failures) = (Ids::default(), Vec::new());
        let (mut new_chunks, mut running) = (Vec::new(), Vec::new());
        for candidate in candidates {
            match Box::pin(self.new_chunk(&mut ids, candidate)).await {
                Ok((session, new)) => {
                    new_chunks.push(new);
                    let converting = Box::pin(self.convert_chunk(session, candidate, new));
                    running.push(self.renewing(session, converting));
                }
                Err(error) => failures.push(error),
            }
        }
        let outcomes = join_all(running).await;
        let left_garbage = outcomes.iter().any(Result::is_err);
        let errors = outcomes.into_iter().filter_map(Result::err);
        // A chunk that was deleted or rewritten meanwhile needs no conversion.
        failures.extend(errors.filter(|error| error.code != Code::Changed));

        let mut tidied = ids.give_back(self).await;
        if left_garbage && tidied.is_ok() {
            tidied = self.doom_unreferenced(new_chunks).await.map(drop);
        }
        if let Err(error) = tidied {
            tracing::debug!(%error, "leaving unused chunks to the disks' next garbage scan");
        }
        failures
    }

    /// Takes an id for the converted chunk, in a placement group that is at full redundancy.
    async fn new_chunk(&self, ids: &mut Ids, candidate: &Candidate) -> Result<(SessionId, Chunk)> {
        let pool = match candidate.scheme {
            Some(scheme) => pool_of(&self.map(), scheme)?,
            None => replicated_pool(&self.map())?,
        };
        for _ in 0..IDS_TRIED_MAX {
            let (session, chunk) = ids.take(self, pool).await?;
            if self.is_healthy((pool, chunk))? {
                return Ok((session, (pool, chunk)));
            }
        }
        let text = format!(
            "pool {pool} has no placement group whose disks are all up and complete: see 'quarry status'"
        );
        Err(Error::new(Code::TooFewDisks, text))
    }

    /// Only shard 0 knows which disks are down. The other shards find out when the conversion fails.
    fn is_healthy(&self, (pool, chunk): Chunk) -> Result<bool> {
        let (map, health) = (self.map(), self.health());
        let is_ready = |member: Member| {
            let disk = map.topology.disks.get(&member.disk);
            member.state == MemberState::Complete
                && disk.is_some_and(|disk| {
                    disk.state != DiskState::Out && health.is_read(member.disk, disk)
                })
        };
        let (_, row) = map.locate(pool, chunk)?;
        Ok(row
            .members
            .iter()
            .all(|member| member.is_some_and(is_ready)))
    }

    async fn convert_chunk(
        self: &Arc<Self>,
        session: SessionId,
        candidate: &Candidate,
        new: Chunk,
    ) -> Result<()> {
        let location = &candidate.location;
        let (pool, chunk) = location.stored;
        let named = |error: Error| error.context(format!("chunk {chunk} of pool {pool}"));
        let written = match candidate.scheme {
            Some(_) => self.write_fragments(location, new).await,
            None => self.write_replicas(location, new).await,
        };
        let conversion = Conversion {
            source: candidate.source,
            from: location.stored,
            len: location.len,
            crc: location.crc,
            to: written.map_err(named)?,
        };
        if !self.is_first() {
            // The members may have signed with keys that this shard has not copied yet.
            self.catch_up().await?;
        }
        let action = Action::Convert {
            session,
            conversion,
        };
        let committed = self.propose(Version::default(), action).await;
        committed.map(drop).map_err(named)
    }

    /// Has the first member of the new chunk's group encode, distribute and verify it.
    async fn write_fragments(&self, from: &Location, (pool, chunk): Chunk) -> Result<Target> {
        let (map, (source_pool, source)) = (self.map(), from.stored);
        let (_, row) = map.locate(pool, chunk)?;
        let no_disks = || Error::new(Code::TooFewDisks, format!("pool {pool} has no disks yet"));
        let worker = row.chain().next().ok_or_else(no_disks)?;
        let request = |peer: &Peer| {
            let (key, reader) = (self.capability_key()?, peer.connection.peer_hash());
            let expires_at = self.capability_expiry();
            let to_read = |(pool, chunk): Chunk| {
                Capability::issue(&key, &reader, Access::Read, pool, chunk..=chunk, expires_at)
            };
            Ok(DataRequest::Convert(ConvertChunk {
                source_pool,
                source,
                len: from.len,
                crc: from.crc,
                pool,
                chunk,
                epoch: row.epoch,
                capabilities: vec![to_read(from.stored), to_read((pool, chunk))],
            }))
        };
        match self.ask_disk(&map, worker, request, ENCODE_WITHIN).await? {
            DataReply::Converted(receipt) if (receipt.pool, receipt.chunk) == (pool, chunk) => {
                Ok(Target::Fragments(receipt))
            }
            _ => Err(Error::malformed("a dataserver sent an unexpected reply")),
        }
    }

    /// Has a replicated chunk built as extent merging does, from one part.
    async fn write_replicas(self: &Arc<Self>, from: &Location, new: Chunk) -> Result<Target> {
        let (pool, chunk) = from.stored;
        let whole = MergePart::Chunk {
            pool,
            chunk,
            offset: 0,
            len: from.len,
        };
        let receipt = self.make(&self.map(), new, vec![whole]).await?;
        if (receipt.len, receipt.crc) != (from.len, from.crc) {
            let text = "the decoded bytes do not have the committed CRC";
            return Err(Error::new(Code::ChecksumMismatch, text));
        }
        Ok(Target::Replicas(receipt))
    }
}
