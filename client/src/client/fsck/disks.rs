//! Sends check and repair requests to disks, and remembers which disks do not answer.

use crate::data::peer_of;
use crate::transport::Transport;
use quarry_common::checksum::Crc;
use quarry_common::erasure::{FragmentIndex, Scheme};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{ChunkId, DiskId, PoolId};
use quarry_common::map::ClusterMap;
use quarry_common::sync::lock;
use quarry_common::token::Capability;
use quarry_common::wire::data::inspect::{CHECK_CHUNKS_MAX, Inspect, Inspected, Verdict};
use quarry_common::wire::data::{DataReply, DataRequest};
use quarry_common::wire::meta::CommittedChunk;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// How long a disk may take for a request, including retries while it is busy. It may have to read or copy a whole chunk.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The pause before a retry.
const PAUSE: Duration = Duration::from_millis(200);

/// A disk that failed gets no such request for this long, so that it does not delay every batch.
const SKIPPED_FOR: Duration = Duration::from_secs(60);

/// The last failure of each disk.
#[derive(Default)]
struct Failures(Mutex<BTreeMap<DiskId, (Instant, Error)>>);

impl Failures {
    fn all(&self) -> MutexGuard<'_, BTreeMap<DiskId, (Instant, Error)>> {
        lock(&self.0)
    }

    fn check(&self, disk: DiskId) -> Result<()> {
        match self.all().get(&disk) {
            Some((at, error)) if at.elapsed() < SKIPPED_FOR => Err(error.clone()),
            _ => Ok(()),
        }
    }

    fn record(&self, disk: DiskId, error: &Error) {
        self.all().insert(disk, (Instant::now(), error.clone()));
    }
}

/// A pool as the leader described it for a batch of chunks.
#[derive(Clone)]
pub struct PoolAccess {
    pub pool: PoolId,
    pub capability: Capability,
    pub map: Arc<ClusterMap>,
    /// The scheme of an erasure pool.
    pub scheme: Option<Scheme>,
    /// In an erasure pool, the CRCs of each chunk's fragments.
    pub fragment_crcs: Arc<BTreeMap<ChunkId, Vec<Crc>>>,
}

impl PoolAccess {
    /// The length and CRC that a replica or a fragment of a chunk must have.
    pub fn expected(
        &self,
        chunk: CommittedChunk,
        fragment: Option<FragmentIndex>,
    ) -> Result<CommittedChunk> {
        let Some((scheme, index)) = self.scheme.zip(fragment) else {
            return Ok(chunk);
        };
        let crcs = self.fragment_crcs.get(&chunk.chunk);
        let crc = crcs.and_then(|crcs| crcs.get(index.position()));
        let unlisted = || {
            let id = chunk.chunk;
            Error::malformed(format!(
                "the leader listed no checksum for fragment {index} of chunk {id}"
            ))
        };
        Ok(CommittedChunk {
            len: scheme.fragment_len(chunk.len),
            crc: *crc.ok_or_else(unlisted)?,
            ..chunk
        })
    }
}

/// Where a chunk may be stored: a disk and, in an erasure pool, the index of a fragment.
pub type Location = (DiskId, Option<FragmentIndex>);

/// The disks of a cluster during one check.
pub struct Disks {
    transport: Arc<dyn Transport>,
    failed_checks: Failures,
    failed_repairs: Failures,
}

impl Disks {
    pub fn new(transport: Arc<dyn Transport>) -> Disks {
        Disks {
            transport,
            failed_checks: Failures::default(),
            failed_repairs: Failures::default(),
        }
    }

    /// Why a disk last failed to answer.
    pub fn failure(&self, disk: DiskId) -> Error {
        match self.failed_checks.all().get(&disk) {
            Some((_, error)) => error.clone(),
            None => Error::new(Code::Unreachable, "no reply"),
        }
    }

    /// A disk's verdicts on `chunks`. They end early if the disk fails.
    pub async fn check(
        &self,
        access: &PoolAccess,
        (disk, fragment): Location,
        chunks: &[CommittedChunk],
        deep: bool,
    ) -> Vec<Verdict> {
        let mut verdicts = Vec::with_capacity(chunks.len());
        while verdicts.len() < chunks.len() && self.failed_checks.check(disk).is_ok() {
            let rest = &chunks[verdicts.len()..];
            let asked = rest.len().min(CHECK_CHUNKS_MAX);
            let request = Inspect::Check {
                disk,
                pool: access.pool,
                capability: access.capability.clone(),
                deep,
                chunks: rest[..asked].to_vec(),
                fragment,
            };
            match self.send(&access.map, disk, request).await {
                Ok(Inspected::Checked(some)) if (1..=asked).contains(&some.len()) => {
                    verdicts.extend(some);
                }
                Ok(_) => self.failed_checks.record(disk, &unexpected_reply()),
                Err(error) => self.failed_checks.record(disk, &error),
            }
        }
        verdicts
    }

    /// Has a disk replace its replica or fragment of a chunk, and waits for that.
    pub async fn repair(
        &self,
        access: &PoolAccess,
        (disk, fragment): Location,
        chunk: ChunkId,
    ) -> Result<()> {
        self.failed_repairs.check(disk)?;
        let request = Inspect::Repair {
            disk,
            pool: access.pool,
            capability: access.capability.clone(),
            chunk,
            fragment,
        };
        let started = Instant::now();
        let result = self.send(&access.map, disk, request).await;
        if let Err(error) = &result
            && (started.elapsed() >= TIMEOUT || error.code == Code::Unreachable)
        {
            self.failed_repairs.record(disk, error);
        }
        result.map(drop)
    }

    async fn send(&self, map: &ClusterMap, disk: DiskId, request: Inspect) -> Result<Inspected> {
        let peer = peer_of(map, disk)?;
        let request = DataRequest::Inspect(request);
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let error = match self.transport.data(&peer, &request, TIMEOUT).await {
                Ok(DataReply::Inspected(reply)) => return Ok(reply),
                Ok(_) => return Err(unexpected_reply()),
                Err(error) => error,
            };
            let is_passing = matches!(
                error.code,
                Code::Overloaded | Code::Busy | Code::Disconnected
            );
            if !is_passing || Instant::now() >= deadline {
                return Err(error);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

fn unexpected_reply() -> Error {
    Error::malformed("unexpected reply from a dataserver")
}
