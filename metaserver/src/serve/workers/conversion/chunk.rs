//! Runs one job: the dataservers write a new chunk with the same bytes, and one command switches over to it.
//!
//! Until that command the source is untouched, so a failure at any step leaves only garbage.

use super::claims::{Claims, Orders, reads_of};
use super::{Chunk, address_of, pool_of};
use crate::serve::ShardService;
use crate::serve::workers::merging::replicated_pool;
use quarry_common::ids::{DiskId, PoolId, SessionId, Version};
use quarry_common::limits::ERASURE_CHUNK_LEN_MIN;
use quarry_common::map::{ClusterMap, DiskState, Member, MemberState};
use quarry_common::net::Peer;
use quarry_common::token::{Access, Capability};
use quarry_common::wire::data::fragment::ConvertChunk;
use quarry_common::wire::data::{DataReply, DataRequest, MergePart};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::contents::conversion::{Conversion, Location, Target, locate};
use quarry_metaserver_state::contents::policies::{Candidate, Pack};
use quarry_metaserver_state::machine::command::Action;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The timeout for reading, encoding, storing and verifying one chunk.
const ENCODE_WITHIN: Duration = Duration::from_secs(120);

/// The subject of a job.
pub(super) enum Work {
    Convert(Candidate),
    Combine(Pack),
}

impl Work {
    /// The pool of the new chunk.
    pub fn pool(&self, map: &ClusterMap) -> Result<PoolId> {
        match self {
            Work::Convert(Candidate {
                scheme: Some(scheme),
                ..
            }) => pool_of(map, *scheme),
            _ => replicated_pool(map),
        }
    }

    /// Whether it encodes a short chunk.
    pub fn is_short(&self) -> bool {
        matches!(self, Work::Convert(chunk) if chunk.scheme.is_some() && chunk.location.len < ERASURE_CHUNK_LEN_MIN)
    }

    /// The chunks that it reads, and how many bytes of each.
    pub fn reads(&self) -> Vec<(Chunk, u32)> {
        match self {
            Work::Convert(chunk) => vec![(chunk.location.stored, chunk.location.len)],
            Work::Combine(pack) => reads_of(&pack.job.parts),
        }
    }

    fn name(&self) -> String {
        match self {
            Work::Convert(candidate) => {
                let (pool, chunk) = candidate.location.stored;
                format!("chunk {chunk} of pool {pool}")
            }
            Work::Combine(pack) => format!("combining short chunks of inode {}", pack.at.inode),
        }
    }
}

/// How a job has ended.
pub(super) enum Outcome {
    Done,
    /// The run was stopped before the job had written anything.
    Stopped,
    /// A member of the new chunk's group cannot take part. Nothing was written.
    Unavailable(DiskId, Error),
    /// The new chunk is garbage, unless its command was applied after all.
    Failed(Error),
}

/// The context of one job.
pub(super) struct Job {
    pub service: Arc<ShardService>,
    pub session: SessionId,
    pub new: Chunk,
    pub orders: watch::Receiver<Orders>,
    /// All jobs commit at multiples of the interval from this time on, so that Raft batches their commands.
    pub commits_from: Instant,
    pub commit_interval: Duration,
}

impl Job {
    pub async fn run(self, work: Work) -> Outcome {
        let name = work.name();
        let running = Box::pin(self.try_run(work));
        let outcome = self.service.renewing(self.session, running).await;
        outcome.unwrap_or_else(|error| Outcome::Failed(error.context(name)))
    }

    async fn try_run(&self, work: Work) -> Result<Outcome> {
        let service = &self.service;
        let session = self.session;
        let claims = Claims::of(&service.map(), &work.reads(), self.new)?;
        if let Err((disk, error)) = claims.wait(service, &self.orders).await {
            let error = error.context(format!("{}: disk {disk}", work.name()));
            return Ok(Outcome::Unavailable(disk, error));
        }
        if self.orders.borrow().pace == 0 {
            return Ok(Outcome::Stopped);
        }
        let action = match work {
            Work::Convert(candidate) => {
                // It may have been deleted while it waited.
                let found = locate(&*service.kv.view(), candidate.source)?;
                if found.is_none_or(|found| found.references == 0) {
                    return Ok(Outcome::Done);
                }
                service
                    .prepare_conversion(session, &candidate, self.new)
                    .await?
            }
            Work::Combine(pack) => {
                service
                    .prepare_merge(session, self.new, pack.at.inode, pack.job)
                    .await?
            }
        };
        let interval = self.commit_interval.as_micros();
        let delay = interval - self.commits_from.elapsed().as_micros() % interval;
        tokio::time::sleep(Duration::from_micros(delay as u64)).await;
        if !service.is_first() {
            // The members may have signed with keys that this shard has not copied yet.
            service.catch_up().await?;
        }
        service.propose(Version::default(), action).await?;
        Ok(Outcome::Done)
    }
}

impl ShardService {
    /// The members of a chunk's group, if all are up and complete. Only shard 0 knows which disks are down. The other
    /// shards find out when a claim fails.
    pub(super) fn healthy_members(&self, (pool, chunk): Chunk) -> Result<Option<Vec<DiskId>>> {
        let map = self.map();
        let health = self.health();
        let is_ready = |member: Member| {
            let disk = map.topology.disks.get(&member.disk);
            member.state == MemberState::Complete
                && disk.is_some_and(|disk| {
                    disk.state != DiskState::Out && health.is_read(member.disk, disk)
                })
        };
        let (_, row) = map.locate(pool, chunk)?;
        let is_healthy = row
            .members
            .iter()
            .all(|member| member.is_some_and(is_ready));
        Ok(is_healthy.then(|| row.chain().collect()))
    }

    /// Has the new chunk written, and returns the command that switches to it.
    async fn prepare_conversion(
        self: &Arc<Self>,
        session: SessionId,
        candidate: &Candidate,
        new: Chunk,
    ) -> Result<Action> {
        let location = &candidate.location;
        let written = match candidate.scheme {
            Some(_) => self.write_fragments(location, new).await,
            None => self.write_replicas(location, new).await,
        };
        let conversion = Conversion {
            source: candidate.source,
            from: location.stored,
            len: location.len,
            crc: location.crc,
            to: written?,
        };
        Ok(Action::Convert {
            session,
            conversion,
        })
    }

    /// Has the first member of the new chunk's group encode, distribute and verify it.
    async fn write_fragments(&self, from: &Location, (pool, chunk): Chunk) -> Result<Target> {
        let map = self.map();
        let (source_pool, source) = from.stored;
        let (_, row) = map.locate(pool, chunk)?;
        let no_disks = || Error::new(Code::TooFewDisks, format!("pool {pool} has no disks yet"));
        let worker = row.chain().next().ok_or_else(no_disks)?;
        let worker = address_of(&map, worker)?;
        let epoch = row.epoch;
        drop(map);
        let request = |peer: &Peer| {
            let key = self.capability_key()?;
            let reader = peer.connection.peer_hash();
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
                epoch,
                capabilities: vec![to_read(from.stored), to_read((pool, chunk))],
            }))
        };
        match self.ask_dataserver(worker, request, ENCODE_WITHIN).await? {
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
