//! Short-circuit reads: a dataserver on this host passes the client the files of its chunks, which the client reads and
//! verifies itself.
//!
//! If that is not possible, the replica is read over the network, so this path adds no failures. Only a checksum
//! mismatch counts against a replica, as it does on the network.

use crate::data::chunk_range::ChunkRange;
use crate::transport::{Peer, Transport};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::error::{Code, Error, Kind, Result};
use quarry_common::ids::{ChunkId, DiskId, PoolId, ServerId};
use quarry_common::limits::{
    BLOCK_LEN, FILE_KEPT_FOR, FRAME_LEN_MAX, KEPT_FILES_MAX, SMALL_CHUNK_LEN_MAX,
};
use quarry_common::map::Server;
use quarry_common::net::LinkProfile;
use quarry_common::read_buffers::ReadBuffers;
use quarry_common::task;
use quarry_common::wire::data::ticket::FileTicket;
use quarry_common::wire::data::{DataReply, DataRequest, SMALL_READ_LEN_MAX};
use rustix::io::{ReadWriteFlags, preadv2};
use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// After a failure to obtain or read a file, its server is read over the network for this long.
const PAUSE: Duration = Duration::from_secs(10);

/// Interval at which expired files are closed.
const SWEEP_EVERY: Duration = Duration::from_secs(10);

/// Bytes read and verified at a time, so that they are still in the CPU cache.
const STEP_LEN: usize = 4 * BLOCK_LEN;

/// A small read obtains its file if this many of the recent ones were for the same replica.
const SMALL_READS_MIN: usize = 4;
const SMALL_READS_KEPT: usize = 2 * KEPT_FILES_MAX;

/// Fills a buffer from an offset of a file.
type ReadAt = fn(&File, &mut [u8], u64) -> io::Result<()>;

/// A replica on this host.
type Replica = (DiskId, PoolId, ChunkId);

/// The cache of open chunk files.
pub struct SameHost {
    enabled: bool,
    kept: Mutex<Kept>,
    buffers: Arc<ReadBuffers>,
    read_len: AtomicU64,
}

#[derive(Default)]
struct Kept {
    /// Most recently used first.
    files: VecDeque<KeptFile>,
    /// The replicas of the latest small reads that had no file.
    small_reads: VecDeque<Replica>,
    paused: HashMap<ServerId, Instant>,
    /// Whether each server address belongs to this host.
    here: HashMap<String, bool>,
}

impl Kept {
    /// Records a small read, and returns whether its replica is read often enough to obtain the file.
    fn is_popular(&mut self, replica: Replica) -> bool {
        self.small_reads.push_front(replica);
        self.small_reads.truncate(SMALL_READS_KEPT);
        self.small_reads
            .iter()
            .filter(|other| **other == replica)
            .count()
            >= SMALL_READS_MIN
    }
}

struct KeptFile {
    replica: Replica,
    until: Instant,
    file: Place,
}

/// Empty while the file is being obtained. Concurrent readers wait for the same result.
type Place = Arc<OnceCell<Result<Arc<ChunkFile>>>>;

/// The file of a chunk, open for reading.
pub struct ChunkFile {
    server: ServerId,
    replica: Replica,
    file: File,
    ticket: FileTicket,
}

impl SameHost {
    /// Creates an empty cache, which stays empty unless `enabled`. Requires a Tokio runtime.
    pub fn new(enabled: bool) -> Arc<SameHost> {
        let same_host = Arc::new(SameHost {
            enabled,
            kept: Mutex::default(),
            buffers: Arc::default(),
            read_len: AtomicU64::new(0),
        });
        if enabled {
            let weak = Arc::downgrade(&same_host);
            task::spawn(async move {
                while let Some(same_host) = weak.upgrade() {
                    same_host.sweep(Instant::now());
                    drop(same_host);
                    tokio::time::sleep(SWEEP_EVERY).await;
                }
            });
        }
        same_host
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().expect("no holder of this lock panics")
    }

    /// Returns the number of bytes read through this path.
    pub fn read_len(&self) -> u64 {
        self.read_len.load(Ordering::Relaxed)
    }

    /// Returns whether a server runs on `host`, judging by its host label or its address.
    pub fn is_here(&self, server: &Server, host: &str) -> bool {
        if server.host == host {
            return true;
        }
        let mut kept = self.kept();
        if let Some(here) = kept.here.get(&server.address) {
            return *here;
        }
        let here = is_own_address(&server.address);
        kept.here.insert(server.address.clone(), here);
        here
    }

    /// Closes all files, because a deleted chunk keeps its space while it is open.
    pub(super) fn close_files(&self) {
        self.kept().files.clear();
    }

    /// Closes expired files.
    fn sweep(&self, now: Instant) {
        let mut kept = self.kept();
        kept.files.retain(|kept| kept.until > now);
        if kept.files.is_empty() {
            self.buffers.clear();
        }
    }

    /// Returns whether a range can be read from a file of `server`, which is on this host.
    pub fn may_serve(&self, range: &ChunkRange, server: ServerId, now: Instant) -> bool {
        let has_file = range.chunk_len as usize > SMALL_CHUNK_LEN_MAX;
        self.enabled && has_file && !self.is_paused(server, now)
    }

    fn is_paused(&self, server: ServerId, now: Instant) -> bool {
        let kept = self.kept();
        kept.paused.get(&server).is_some_and(|until| *until > now)
    }

    /// Closes a file, and reads its server over the network for a while.
    fn pause(&self, server: ServerId, replica: Replica, now: Instant) {
        self.kept().paused.insert(server, now + PAUSE);
        self.forget(replica);
    }

    /// Lets the failure to obtain one file expire early.
    fn retry_later(&self, replica: Replica, now: Instant) {
        if let Some(kept) = self
            .kept()
            .files
            .iter_mut()
            .find(|kept| kept.replica == replica)
        {
            kept.until = now + PAUSE;
        }
    }

    fn forget(&self, replica: Replica) {
        self.kept().files.retain(|kept| kept.replica != replica);
    }

    /// Returns the slot of a file, creating it if `fetch` is set or the replica is popular.
    fn place(&self, replica: Replica, fetch: bool, now: Instant) -> Option<Place> {
        let mut kept = self.kept();
        let found = kept.files.iter().position(|kept| kept.replica == replica);
        let kept_file = found.and_then(|at| kept.files.remove(at));
        let kept_file = kept_file.filter(|kept| kept.until > now).or_else(|| {
            (fetch || kept.is_popular(replica)).then(|| KeptFile {
                replica,
                until: now + FILE_KEPT_FOR,
                file: Arc::default(),
            })
        })?;
        let file = kept_file.file.clone();
        kept.files.push_front(kept_file);
        kept.files.truncate(KEPT_FILES_MAX);
        Some(file)
    }

    /// Returns the file of a replica, if available. A single small read does not obtain it, because that takes as long
    /// as a read over the network.
    ///
    /// # Errors
    /// Only those that mean that the replica is bad, which a network read would return too.
    pub async fn file(
        &self,
        transport: &dyn Transport,
        range: &ChunkRange,
        (disk, peer): (DiskId, &Peer),
        (small, stall_timeout): (bool, Duration),
    ) -> Result<Option<Arc<ChunkFile>>> {
        let now = Instant::now();
        if !self.may_serve(range, peer.server, now) {
            return Ok(None);
        }
        let replica = (disk, range.pool, range.chunk);
        let Some(place) = self.place(replica, !small, now) else {
            return Ok(None);
        };
        let fetching = || async {
            let fetched = fetch(transport, range, replica, peer, stall_timeout).await;
            match &fetched {
                Ok(_) => {}
                // The replica itself is bad.
                Err(error) if error.kind() == Kind::Corrupt => self.forget(replica),
                // Other chunks of this server may have files.
                Err(error) if error.code == Code::NotYet => self.retry_later(replica, now),
                Err(_) => self.pause(peer.server, replica, now),
            }
            fetched
        };
        match place.get_or_init(fetching).await {
            Ok(file) if file.covers(range) => Ok(Some(file.clone())),
            // The network read will report the cause.
            Ok(_) => Ok(None),
            Err(error) if error.kind() == Kind::Corrupt => Err(error.clone()),
            Err(error) => {
                tracing::debug!(%error, %disk, chunk = %range.chunk, "falling back to a network read");
                Ok(None)
            }
        }
    }

    /// Reads and verifies bytes `from` to `to` of a chunk file. On failure, also returns the data verified so far.
    pub async fn read(
        &self,
        file: Arc<ChunkFile>,
        (from, to): (u32, u32),
        stall_timeout: Duration,
    ) -> (Vec<Bytes>, Result<()>) {
        // A short read from the page cache takes less time than a change of threads.
        let mut pieces = Vec::new();
        if to - from <= SMALL_READ_LEN_MAX
            && file
                .read(read_cached, &self.buffers, (from, to), &mut pieces)
                .is_ok()
        {
            self.read_len
                .fetch_add(u64::from(to - from), Ordering::Relaxed);
            return (pieces, Ok(()));
        }
        let (server, replica) = (file.server, file.replica);
        let buffers = self.buffers.clone();
        let reading = task::spawn_blocking(move || {
            let mut pieces = Vec::new();
            let done = file.read(File::read_exact_at, &buffers, (from, to), &mut pieces);
            (pieces, done)
        });
        let (pieces, done) = match tokio::time::timeout(stall_timeout, reading).await {
            Ok(Ok(read)) => read,
            Ok(Err(error)) => {
                let error = Error::bug("the task reading a chunk file failed").with_source(error);
                (Vec::new(), Err(error))
            }
            Err(_) => {
                let error = Error::new(Code::Disconnected, "timed out reading the disk");
                (Vec::new(), Err(error))
            }
        };
        let len = pieces.iter().map(Bytes::len).sum::<usize>() as u64;
        self.read_len.fetch_add(len, Ordering::Relaxed);
        if done.is_err() {
            self.pause(server, replica, Instant::now());
        }
        (pieces, done)
    }
}

/// A [`ReadAt`] that fails instead of waiting for the disk.
fn read_cached(file: &File, bytes: &mut [u8], at: u64) -> io::Result<()> {
    match preadv2(
        file,
        &mut [IoSliceMut::new(bytes)],
        at,
        ReadWriteFlags::NOWAIT,
    )? {
        len if len == bytes.len() => Ok(()),
        _ => Err(io::ErrorKind::WouldBlock.into()),
    }
}

/// Returns whether `host:port` is an address of this host.
fn is_own_address(address: &str) -> bool {
    if let Ok(address) = address.parse::<SocketAddr>() {
        return LinkProfile::of(address) == LinkProfile::Loopback;
    }
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let own = rustix::system::uname();
    host == "localhost" || host.as_bytes() == own.nodename().to_bytes()
}

/// Requests a ticket from the dataserver, and redeems it for the file.
async fn fetch(
    transport: &dyn Transport,
    range: &ChunkRange,
    replica: Replica,
    peer: &Peer,
    stall_timeout: Duration,
) -> Result<Arc<ChunkFile>> {
    let (disk, pool, chunk) = replica;
    let request = DataRequest::FileTicket {
        disk,
        pool,
        chunk,
        capability: (*range.capability).clone(),
    };
    let ticket = match transport.data(peer, &request, stall_timeout).await? {
        DataReply::FileTicket(Some(ticket)) => ticket,
        DataReply::FileTicket(None) => {
            let text = "the dataserver issued no ticket: the chunk may still be open";
            return Err(Error::new(Code::NotYet, text));
        }
        _ => return Err(Error::malformed("unexpected reply from a dataserver")),
    };
    ticket.check()?;
    // A replica can be internally consistent but have the wrong contents.
    if ticket.len == range.chunk_len && ticket.crc != range.chunk_crc {
        let text = "the replica does not match the committed checksum";
        return Err(Error::new(Code::ChecksumMismatch, text));
    }
    let file = transport.redeem(&ticket).await?;
    Ok(Arc::new(ChunkFile {
        server: peer.server,
        replica,
        file,
        ticket,
    }))
}

impl ChunkFile {
    /// Returns whether the file contains the committed data and the range.
    fn covers(&self, range: &ChunkRange) -> bool {
        let end = u64::from(range.offset) + u64::from(range.len);
        self.ticket.len >= range.chunk_len && end <= u64::from(self.ticket.len)
    }

    /// Reads and verifies whole blocks, and keeps the requested part.
    fn read(
        &self,
        read_at: ReadAt,
        buffers: &Arc<ReadBuffers>,
        (from, to): (u32, u32),
        pieces: &mut Vec<Bytes>,
    ) -> Result<()> {
        let mut at = from - from % BLOCK_LEN as u32;
        while at < to {
            // The blocks around an unaligned frame fit one buffer, so the caller need not join two pieces.
            let len = (self.ticket.len - at).min((FRAME_LEN_MAX + BLOCK_LEN) as u32);
            let len = len.min((to - at).next_multiple_of(BLOCK_LEN as u32));
            let bytes = if len <= SMALL_READ_LEN_MAX {
                // Allocate only the remaining length, so that a short result does not pin a frame-sized buffer.
                let mut bytes = vec![0; len as usize];
                self.fill(read_at, at, &mut bytes)?;
                Bytes::from(bytes)
            } else {
                let mut buffer = ReadBuffers::take(buffers, len as usize);
                self.fill(read_at, at, buffer.bytes_mut())?;
                Bytes::from_owner(buffer)
            };
            let first = from.saturating_sub(at) as usize;
            let last = len.min(to - at) as usize;
            pieces.push(bytes.slice(first..last));
            at += len;
        }
        Ok(())
    }

    /// Reads and checks the blocks from `at` on.
    fn fill(&self, read_at: ReadAt, at: u32, bytes: &mut [u8]) -> Result<()> {
        let mut block = at as usize / BLOCK_LEN;
        for step in bytes.chunks_mut(STEP_LEN) {
            self.read_exact(read_at, (block * BLOCK_LEN) as u32, step)
                .map_err(|error| {
                    let text = format!("cannot read the chunk file: {error}");
                    Error::new(Code::ChecksumMismatch, text)
                })?;
            for bytes in step.chunks(BLOCK_LEN) {
                if self.ticket.crcs.get(block) != Some(&Crc::of(bytes)) {
                    let text = format!("checksum mismatch in block {block} of the chunk file");
                    return Err(Error::new(Code::ChecksumMismatch, text));
                }
                block += 1;
            }
        }
        Ok(())
    }

    /// Reads the bytes of the chunk from `at` on.
    fn read_exact(&self, read_at: ReadAt, at: u32, mut bytes: &mut [u8]) -> io::Result<()> {
        let mut at = u64::from(at);
        let mut run_at = 0;
        for run in &self.ticket.runs {
            let run_end = run_at + u64::from(run.len);
            if at < run_end && !bytes.is_empty() {
                let now = bytes.len().min((run_end - at) as usize);
                let (part, rest) = bytes.split_at_mut(now);
                read_at(&self.file, part, run.file_at + (at - run_at))?;
                at += now as u64;
                bytes = rest;
            }
            run_at = run_end;
        }
        Ok(())
    }
}
