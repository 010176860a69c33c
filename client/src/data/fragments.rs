//! Reads a range of an erasure-coded chunk directly from its fragments.
//!
//! [`quarry_common::erasure`] chooses the fragments, decodes and verifies. This module finds their disks, transfers the
//! cells, and retries with a newer cluster map.

use super::fetch::{ROUNDS_OF_BAD, has_part, is_bad, stall_timeout_in, too_late};
use crate::data::chunk_range::ChunkRange;
use crate::data::paths::IoKind;
use crate::data::{DataLink, peer_of};
use crate::transport::stall_timeout::with_stall_timeout;
use crate::transport::{Peer, ReadStream};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::erasure::{self, Fetched, FragmentIndex, FragmentSource, Scheme};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{DiskId, PoolId};
use quarry_common::limits::{BLOCK_LEN, FRAGMENTS_MAX, FRAME_LEN_MAX};
use quarry_common::map::backfill::predecessor;
use quarry_common::map::{ClusterMap, DiskState, MemberState, Row};
use quarry_common::retry::Backoff;
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::wire::data::fragment::{FragmentRequest, FragmentTarget};
use quarry_common::wire::data::frame::check_crcs;
use quarry_common::wire::data::{DataReply, DataRequest, ReadChunk, ReadReply};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// A longer fetch uses a bulk stream or TCP, as a read from a replica does.
const SMALL_FETCH_LEN_MAX: u32 = 128 << 10;

/// Returns the scheme of a pool, or `None` if it is replicated or not in this map.
pub(crate) fn scheme_of(map: &ClusterMap, pool: PoolId) -> Option<Scheme> {
    map.topology.pools.get(&pool)?.redundancy.scheme()
}

impl DataLink {
    /// Reads a range of a chunk in an erasure pool.
    ///
    /// # Errors
    /// Those of [`DataLink::fetch`], and `NotSupported` if the transport cannot read fragments.
    pub(super) async fn fetch_from_fragments(
        &self,
        file: &str,
        range: &ChunkRange,
        scheme: Scheme,
        missing: &Notify,
    ) -> Result<Vec<Bytes>> {
        let begun = Instant::now();
        let deadline = begun + self.deadline;
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));
        let mut round = 0;
        let mut bad_rounds = 0;
        loop {
            let error = match self.read_fragments(range, scheme, round, missing).await {
                Ok(blocks) => return Ok(join(blocks)),
                Err(error) if matches!(error.code, Code::BadCapability | Code::NotSupported) => {
                    return Err(error);
                }
                Err(error) => error,
            };
            if let Some(refusal) = self.refresh().await {
                return Err(refusal);
            }
            bad_rounds += u32::from(is_bad(&error));
            if bad_rounds >= ROUNDS_OF_BAD || Instant::now() >= deadline {
                let text = format!(
                    "{file}: cannot read chunk {} of pool {}: {error}",
                    range.chunk, range.pool
                );
                return Err(Error::new(Code::Io, text));
            }
            self.stall_warning.warn(begun, deadline, || {
                format!("cannot read {file} yet: {error}")
            });
            if round > 0 {
                backoff.wait(deadline).await;
            }
            round += 1;
        }
    }

    /// Makes one attempt with the current map.
    async fn read_fragments(
        &self,
        range: &ChunkRange,
        scheme: Scheme,
        round: u32,
        missing: &Notify,
    ) -> Result<Vec<Bytes>> {
        let deadline = Instant::now() + self.deadline;
        let map = self.map_with(range.pool, range.chunk, deadline).await?;
        let source = GroupSource {
            link: self,
            map: &map,
            row: map.locate(range.pool, range.chunk)?.1,
            range,
            scheme,
            round,
            missing,
            last_asked: Mutex::default(),
        };
        let trailer = match self.trailers.get(range) {
            Some(trailer) => trailer,
            None => {
                let committed = (range.chunk_len, range.chunk_crc);
                let first = scheme.fragment_at(range.offset);
                let trailer =
                    Arc::new(erasure::read_trailer(&source, scheme, Some(committed), first).await?);
                self.trailers.insert(range, Arc::clone(&trailer));
                trailer
            }
        };
        erasure::read(&source, &trailer, range.offset, range.len).await
    }
}

/// Joins blocks into pieces as long as a replica's frames. One copy costs less than a write for each block.
fn join(blocks: Vec<Bytes>) -> Vec<Bytes> {
    let joined = |blocks: &[Bytes]| match blocks {
        [one] => one.clone(),
        _ => Bytes::from(blocks.concat()),
    };
    blocks
        .chunks(FRAME_LEN_MAX / BLOCK_LEN)
        .map(joined)
        .collect()
}

/// The fragments of one chunk, as placed by one cluster map.
struct GroupSource<'a> {
    link: &'a DataLink,
    map: &'a ClusterMap,
    row: &'a Row,
    range: &'a ChunkRange,
    scheme: Scheme,
    /// The number of attempts that have failed.
    round: u32,
    /// Notified when a disk lacks its fragment.
    missing: &'a Notify,
    last_asked: Mutex<[Option<DiskId>; FRAGMENTS_MAX]>,
}

impl GroupSource<'_> {
    fn last_asked(&self) -> MutexGuard<'_, [Option<DiskId>; FRAGMENTS_MAX]> {
        lock(&self.last_asked)
    }

    /// Returns the member at the fragment's position, if it is in that state.
    fn member(&self, index: FragmentIndex, state: MemberState) -> Option<DiskId> {
        let member = self.row.members.get(index.position())?.as_ref()?;
        (member.state == state).then_some(member.disk)
    }

    /// Returns the disk that should have the fragment: a complete member, or the holder that a new member replaces.
    fn keeper(&self, index: FragmentIndex) -> Option<DiskId> {
        let member = self.member(index, MemberState::Complete);
        member.or_else(|| predecessor(self.row, index.position()))
    }

    fn is_avoided(&self, disk: DiskId) -> bool {
        let found = self.map.topology.disks.get(&disk);
        found.is_none_or(|found| found.state == DiskState::Out)
            || self
                .link
                .path_cost(self.map, disk, Instant::now())
                .is_failing
    }

    /// Returns the disks to ask for a fragment, best first.
    fn candidates(&self, index: FragmentIndex) -> Vec<DiskId> {
        let mut disks: Vec<DiskId> = self.keeper(index).into_iter().collect();
        disks.extend(self.member(index, MemberState::Filling));
        disks.dedup();
        // After several changes of the row, it may be on any holder, or on a member that has changed its position.
        if self.round > 0 && self.member(index, MemberState::Complete).is_none() {
            let holders = self.row.holders.iter().map(|holder| holder.disk);
            for disk in holders.chain(self.row.chain()) {
                if !disks.contains(&disk) {
                    disks.push(disk);
                }
            }
        }
        disks.sort_by_cached_key(|disk| self.is_avoided(*disk));
        disks
    }

    async fn fetch_from(
        &self,
        disk: DiskId,
        index: FragmentIndex,
        offset: u32,
        len: u32,
    ) -> Result<Fetched> {
        let transport = &self.link.transport;
        let peer = peer_of(self.map, disk)?;
        let read = ReadChunk {
            disk,
            pool: self.range.pool,
            chunk: self.range.chunk,
            capability: (*self.range.capability).clone(),
            offset,
            len,
        };
        let asked_at = Instant::now();
        let timeout = stall_timeout_in(self.round);
        if len > SMALL_FETCH_LEN_MAX {
            let opened =
                tokio::time::timeout(timeout, transport.read_fragment(&peer, read, index)).await;
            let stream = opened.unwrap_or_else(|_| Err(too_late()))?;
            self.link
                .paths()
                .handle_answer(peer.server, asked_at.elapsed());
            return self.receive(&peer, stream, index, offset, len).await;
        }
        let request = DataRequest::Fragment(FragmentRequest::Read(read, index));
        let reply = transport.data(&peer, &request, timeout).await?;
        let DataReply::Data {
            start,
            chunk_len,
            crcs,
            data,
        } = reply
        else {
            return Err(Error::malformed("unexpected reply from a dataserver"));
        };
        self.link
            .paths()
            .handle_answer(peer.server, asked_at.elapsed());
        check_range(
            (offset, len),
            start,
            start.saturating_add(data.len() as u32),
        )?;
        let pieces = vec![data];
        self.check_parity(index, start, &pieces, &crcs)?;
        Ok(Fetched {
            fragment_len: chunk_len,
            pieces,
        })
    }

    async fn receive(
        &self,
        peer: &Peer,
        mut stream: ReadStream,
        index: FragmentIndex,
        offset: u32,
        len: u32,
    ) -> Result<Fetched> {
        let (mut at, end, fragment_len) = match stream.reply {
            ReadReply::Data {
                start,
                end,
                chunk_len,
            } => (start, end, chunk_len),
            ReadReply::Failed(error) => return Err(error),
        };
        check_range((offset, len), at, end)?;
        let moved = || self.link.transport.moved(peer);
        let mut pieces = Vec::new();
        while at < end {
            let next =
                with_stall_timeout(stall_timeout_in(self.round), moved, stream.frames.next()).await;
            let Some(frame) = next.unwrap_or_else(|| Err(too_late()))? else {
                return Err(Error::malformed("the fragment data ended early"));
            };
            if frame.offset != at || frame.is_empty() || frame.len() > end - at {
                return Err(Error::malformed("the fragment data arrived out of order"));
            }
            self.check_parity(index, at, &frame.pieces, &frame.crcs)?;
            at += frame.len();
            pieces.extend(frame.pieces);
        }
        Ok(Fetched {
            fragment_len,
            pieces,
        })
    }

    /// Checks parity against its stored CRCs. Data is checked only once, against its original CRCs.
    fn check_parity(
        &self,
        index: FragmentIndex,
        offset: u32,
        pieces: &[Bytes],
        crcs: &[Crc],
    ) -> Result<()> {
        if self.scheme.is_data(index) || check_crcs(offset, pieces, crcs).is_ok() {
            return Ok(());
        }
        Err(Error::new(
            Code::ChecksumMismatch,
            "the fragment does not match its checksums",
        ))
    }

    /// Asks a disk to verify its fragment and to rebuild it if it is bad. Runs in the background.
    fn report_bad(&self, disk: DiskId, index: FragmentIndex) {
        let Ok(peer) = peer_of(self.map, disk) else {
            return;
        };
        tracing::warn!(%disk, chunk = %self.range.chunk, fragment = %index, "a fragment is missing or corrupt");
        let request = DataRequest::Fragment(FragmentRequest::Verify(FragmentTarget {
            disk,
            pool: self.range.pool,
            chunk: self.range.chunk,
            index,
            capability: (*self.range.capability).clone(),
        }));
        let transport = Arc::clone(&self.link.transport);
        task::spawn(async move {
            if let Err(error) = transport.data(&peer, &request, stall_timeout_in(0)).await {
                tracing::debug!(%error, "cannot report a bad fragment");
            }
        });
    }

    /// Avoids the disk that was last asked for a fragment, and returns it.
    fn avoid(&self, index: FragmentIndex) -> Option<DiskId> {
        let disk = self.last_asked()[index.position()]?;
        self.link
            .paths()
            .handle_failure(disk, IoKind::Read, Instant::now());
        Some(disk)
    }
}

impl FragmentSource for GroupSource<'_> {
    async fn fetch(&self, index: FragmentIndex, offset: u32, len: u32) -> Result<Fetched> {
        let mut failure: Option<Error> = None;
        for disk in self.candidates(index) {
            self.last_asked()[index.position()] = Some(disk);
            let error = match self.fetch_from(disk, index, offset, len).await {
                Ok(fetched) => {
                    self.link.handle_success(disk, IoKind::Read);
                    return Ok(fetched);
                }
                Err(error) if matches!(error.code, Code::BadCapability | Code::NotSupported) => {
                    return Err(error);
                }
                Err(error) => error,
            };
            tracing::debug!(%disk, %error, chunk = %self.range.chunk, fragment = %index, "cannot read a fragment");
            if error.code == Code::ChunkMissing {
                self.missing.notify_one();
            }
            // Only a complete member must have the fragment.
            if has_part(&error) || self.member(index, MemberState::Complete) == Some(disk) {
                self.link.note_failure(disk, &error);
                if is_bad(&error) {
                    self.report_bad(disk, index);
                }
            }
            // The fragment is lost only if no disk may still deliver it.
            if failure
                .as_ref()
                .is_none_or(|earlier| is_bad(earlier) || has_part(&error) && !is_bad(&error))
            {
                failure = Some(error.context(format_args!("disk {disk}")));
            }
        }
        Err(failure.unwrap_or_else(|| Error::new(Code::TooFewDisks, "its position has no disk")))
    }

    fn is_suspect(&self, index: FragmentIndex) -> bool {
        self.keeper(index).is_none_or(|disk| self.is_avoided(disk))
    }

    fn hedge_after(&self) -> Option<Duration> {
        Some(self.link.paths().hedge_after())
    }

    fn handle_slow(&self, index: FragmentIndex) {
        self.avoid(index);
    }

    fn handle_corrupt(&self, index: FragmentIndex) {
        if let Some(disk) = self.avoid(index) {
            self.report_bad(disk, index);
        }
    }
}

/// Checks the range that a disk announces. Requests consist of whole blocks, so only a short fragment gives less.
fn check_range((offset, len): (u32, u32), start: u32, end: u32) -> Result<()> {
    if (start, end) == (offset, offset + len) {
        return Ok(());
    }
    let text = format!(
        "received bytes {start} to {end} of the fragment, expected {len} bytes at offset {offset}"
    );
    Err(Error::new(Code::ChecksumMismatch, text))
}
