//! Batches the writes and reads of small chunks, so that concurrent callers share messages, wake-ups and syncs.
//!
//! Each disk has its own [`Lane`], so a slow disk does not delay the others of its server. A write *fans out*: the client
//! sends the chunk to every member of the placement group, and collects the receipt itself.

mod lane;
mod queue;
mod readiness;

use self::lane::{Lane, Submitted};
use crate::data::chunk_range::ChunkRange;
use crate::data::link::SharedLink;
use crate::data::{Target, peer_of};
use crate::transport::{Peer, Transport};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::DiskId;
use quarry_common::limits::{BLOCK_LEN, SMALL_CHUNK_LEN_MAX};
use quarry_common::map::ClusterMap;
use quarry_common::sync::lock;
use quarry_common::token::MemberMac;
use quarry_common::wire::data::batch::{NewChunk, StoredChunk, WantedChunk};
use quarry_common::wire::data::slice::{SLICE_LEN_MAX, Slice, WantedSlice};
use quarry_common::wire::data::{DataReply, DataRequest, ReadChunk};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Fan-out sends a chunk over the client's link once per replica. Up to this length, that is always worth it.
const SHORT_LEN_MAX: usize = 8 << 10;

/// Limit on the bytes of longer chunks that fan out at once. When the link is the bottleneck, chunks pile up beyond this
/// limit, and those take the pipeline, which crosses the link once.
const LONG_LEN_IN_FLIGHT_MAX: usize = 512 << 10;

/// A read asks for a slice if whole blocks would add more than this many bytes.
const EXCESS_LEN_MAX: u64 = 8 << 10;

/// The lanes of one user of a client. Their number is bounded by the disks of the cluster.
pub struct Batches {
    transport: Arc<dyn Transport>,
    link: Weak<SharedLink>,
    lanes: Mutex<HashMap<DiskId, Arc<Lane>>>,
    long_chunks: Arc<Semaphore>,
}

/// A chunk on its way to all members of its placement group.
pub struct FanOut<'a> {
    members: Vec<(DiskId, Submitted<NewChunk>)>,
    _long: Option<SemaphorePermit<'a>>,
}

impl FanOut<'_> {
    /// Waits for the MACs of all members.
    ///
    /// # Errors
    /// The first member that failed, and its error. Other members may have the chunk, so its id is spent.
    pub async fn macs(self) -> Result<Vec<MemberMac>, (DiskId, Error)> {
        let mut macs = Vec::with_capacity(self.members.len());
        for (disk, submitted) in self.members {
            let error = match submitted.answer().await {
                Ok(Ok(mac)) if mac.disk == disk => {
                    macs.push(mac);
                    continue;
                }
                Ok(Ok(_)) => Error::malformed("the acknowledgement is for another disk"),
                Ok(Err(error)) | Err(error) => error,
            };
            return Err((disk, error.context(format_args!("disk {disk}"))));
        }
        Ok(macs)
    }
}

impl Batches {
    /// Creates the batcher of a client.
    pub fn new(transport: Arc<dyn Transport>, link: Weak<SharedLink>) -> Batches {
        Batches {
            transport,
            link,
            lanes: Mutex::default(),
            long_chunks: Arc::new(Semaphore::new(LONG_LEN_IN_FLIGHT_MAX)),
        }
    }

    /// Creates the batcher of a further user, whose chunks do not wait behind those of others.
    pub fn with_own_lanes(&self, transport: Arc<dyn Transport>) -> Batches {
        Batches {
            long_chunks: Arc::clone(&self.long_chunks),
            ..Batches::new(transport, self.link.clone())
        }
    }

    fn lane(&self, disk: DiskId) -> Arc<Lane> {
        let new = || {
            Arc::new(Lane::new(
                disk,
                Arc::clone(&self.transport),
                self.link.clone(),
            ))
        };
        Arc::clone(lock(&self.lanes).entry(disk).or_insert_with(new))
    }

    /// Returns the disk's lane if it takes batches now.
    fn ready_lane(&self, disk: DiskId, server: &Peer) -> Option<Arc<Lane>> {
        let lane = self.lane(disk);
        lane.takes_batches(server).then_some(lane)
    }

    /// Sends a small chunk to all members. Returns `None`, with nothing sent, if the chunk must take the pipeline.
    pub fn fan_out(
        &self,
        map: &ClusterMap,
        target: &Target,
        data: &Bytes,
        crc: Crc,
    ) -> Option<FanOut<'_>> {
        let ready = |disk: &DiskId| {
            let server = peer_of(map, *disk).ok()?;
            Some((*disk, self.ready_lane(*disk, &server)?, server))
        };
        // Ask every lane, so that all of them get ready together.
        let lanes: Vec<_> = target.members.iter().filter_map(ready).collect();
        if lanes.len() < target.members.len() {
            return None;
        }
        let long = if data.len() > SHORT_LEN_MAX {
            Some(self.long_chunks.try_acquire_many(data.len() as u32).ok()?)
        } else {
            None
        };
        let chunk = NewChunk {
            pool: target.chunk.pool,
            chunk: target.chunk.chunk,
            pg_epoch: target.pg_epoch,
            capability: target.chunk.capability.clone(),
            crc,
            data: data.clone(),
        };
        let members = lanes
            .into_iter()
            .map(|(disk, lane, server)| (disk, lane.submit(&server, chunk.clone())));
        Some(FanOut {
            members: members.collect(),
            _long: long,
        })
    }

    /// Performs `read`, which is a part of `range`, without the rest of its blocks. Returns `None` if that saves little
    /// or the disk cannot do it; [`Batches::read`] then returns the data or the reason.
    ///
    /// # Errors
    /// Those of the dataserver and the transport.
    pub async fn read_slice(
        &self,
        server: &Peer,
        read: &ReadChunk,
        range: &ChunkRange,
        timeout: Duration,
    ) -> Result<Option<Slice>> {
        let start = u64::from(read.offset);
        let block = BLOCK_LEN as u64;
        let end = start + u64::from(read.len);
        let blocks_end = end.next_multiple_of(block).min(range.chunk_len.into());
        let excess = start % block + blocks_end.saturating_sub(end);
        if excess <= EXCESS_LEN_MAX || !(1..=SLICE_LEN_MAX).contains(&(read.len as usize)) {
            return Ok(None);
        }
        let lane = self.lane(read.disk);
        if !lane.takes_slices(server) {
            return Ok(None);
        }
        let wanted = WantedSlice {
            pool: read.pool,
            chunk: read.chunk,
            offset: read.offset,
            len: read.len,
            capability: read.capability.clone(),
        };
        // A disk reads a batch in sequence, so independent reads go alone.
        let answer = if range.is_batched && lane.takes_batches(server) {
            lane.submit(server, wanted).answer().await
        } else {
            let answers = lane.exchange(server, vec![wanted], timeout).await;
            answers.map(|mut answers| answers.pop().flatten())
        };
        match answer {
            // The server was rolled back to a release without slices.
            Err(error) if error.code == Code::NotSupported => Ok(None),
            answer => answer,
        }
    }

    /// Performs a [`DataRequest::Read`] of a chunk whose committed length is `chunk_len`, in a batch where possible.
    /// `timeout` applies to a single request.
    ///
    /// # Errors
    /// Those of the dataserver and the transport.
    pub async fn read(
        &self,
        server: &Peer,
        read: ReadChunk,
        chunk_len: u32,
        timeout: Duration,
    ) -> Result<DataReply> {
        if (1..=SMALL_CHUNK_LEN_MAX).contains(&(chunk_len as usize))
            && let Some(lane) = self.ready_lane(read.disk, server)
        {
            let wanted = WantedChunk {
                pool: read.pool,
                chunk: read.chunk,
                len: chunk_len,
                capability: read.capability.clone(),
            };
            match lane.submit(server, wanted).answer().await {
                Ok(Some(StoredChunk { crc, data })) => {
                    return Ok(DataReply::Data {
                        start: 0,
                        chunk_len: data.len() as u32,
                        crcs: vec![crc],
                        data,
                    });
                }
                // The single request returns the reason, and has a bad replica repaired.
                Ok(None) => {}
                // The server was rolled back to a release without batches.
                Err(error) if error.code == Code::NotSupported => {}
                Err(error) => return Err(error),
            }
        }
        let request = DataRequest::Read(read);
        self.transport.data(server, &request, timeout).await
    }
}
