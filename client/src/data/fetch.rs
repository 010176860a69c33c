//! Reads a range of a chunk and verifies its checksums. Fails over to another replica on an error, and sends a hedged
//! read when a replica is slow.

use super::disk_cache::whole_blocks;
use super::fragments::scheme_of;
use super::paths::read_queue::{DiskShare, ReadUnit};
use super::same_host::ChunkFile;
use crate::data::chunk_range::ChunkRange;
use crate::data::paths::IoKind;
use crate::data::{DataLink, peer_of};
use crate::meta::map_cache::CachedMap;
use crate::transport::stall_timeout::with_stall_timeout;
use crate::transport::{Peer, ReadStream};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::error::{Code, Error, Kind, Result};
use quarry_common::ids::DiskId;
use quarry_common::limits::BLOCK_LEN;
use quarry_common::map::MemberState;
use quarry_common::retry::Backoff;
use quarry_common::task;
use quarry_common::wire::data::frame::check_crcs;
use quarry_common::wire::data::{DataReply, DataRequest, ReadChunk, ReadReply, SMALL_READ_LEN_MAX};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Stall timeout for a small reply or the next frame from one replica. It grows with each round, and on slow links (see
/// [`with_stall_timeout`]).
const STALL_TIMEOUT: Duration = Duration::from_secs(4);

/// A unit of a long read is hedged this much later, because it queues behind another one.
const UNIT_HEDGE_DELAY: Duration = Duration::from_millis(500);

/// A replica counts as permanently bad after it was bad in this many rounds.
pub(super) const ROUNDS_OF_BAD: u32 = 2;

/// Pieces of a frame that are shorter than this on average are joined.
const PIECE_LEN_MIN: usize = 16 << 10;

/// A disk to read from.
#[derive(Clone)]
struct Source {
    disk: DiskId,
    peer: Peer,
    /// Whether it is on this host.
    here: bool,
    /// Whether it is a complete member without a recent failure.
    is_sound: bool,
}

/// The result of the first step of an attempt.
enum Answer {
    /// The complete data of a small read.
    Whole(Vec<Bytes>),
    /// A stream of frames from that server, with its block-aligned start and end.
    Frames(Peer, ReadStream, u32, u32),
    /// The chunk file of a replica on this host.
    File(Arc<ChunkFile>),
}

impl DataLink {
    /// Reads a range of a chunk, from the disk cache if possible. `file` names the file in errors.
    ///
    /// `missing` is notified whenever a disk lacks the chunk. Only the metadata shows whether the chunk was replaced or
    /// that disk has lost it, so this function keeps waiting for the disks that have not answered.
    ///
    /// # Errors
    /// `Io`, listing each replica's failure, if all replicas are bad or none was readable within the data deadline,
    /// and likewise with too few fragments;
    /// `BadCapability` if the caller must fetch the extents again; `WrongRole` if this client is revoked.
    pub async fn fetch(
        &self,
        file: &str,
        range: &ChunkRange,
        missing: &Notify,
    ) -> Result<Vec<Bytes>> {
        let Some(cache) = &self.disk_cache else {
            return self.fetch_from_replicas(file, range, missing).await;
        };
        if let Some(found) = cache.get(range).await {
            return Ok(vec![found]);
        }
        let whole = whole_blocks(range);
        let mut pieces = self.fetch_from_replicas(file, &whole, missing).await?;
        cache.put(&whole, &pieces).await?;
        cut(
            &mut pieces,
            (range.offset - whole.offset) as usize,
            range.len as usize,
        );
        Ok(pieces)
    }

    async fn fetch_from_replicas(
        &self,
        file: &str,
        range: &ChunkRange,
        missing: &Notify,
    ) -> Result<Vec<Bytes>> {
        let begun = Instant::now();
        let deadline = begun + self.deadline;
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));
        let mut faults: BTreeMap<DiskId, (u32, Error)> = BTreeMap::new();
        // Keep the data that a replica delivered before it failed.
        let mut have: Vec<Bytes> = Vec::new();
        for round in 0.. {
            let map = self.map_with(range.pool, range.chunk, deadline).await;
            let map = map.map_err(|error| error.context(file))?;
            // The map of the first round may not have the pool yet.
            if let Some(scheme) = scheme_of(&map, range.pool) {
                match Box::pin(self.fetch_from_fragments(file, range, scheme, missing)).await {
                    // Each member also serves the original bytes, like a replica.
                    Err(error) if error.code == Code::NotSupported => {}
                    done => return done,
                }
            }
            let mut sources = match self.sources(&map, range) {
                Ok(sources) => sources,
                Err(error) if Instant::now() >= deadline => return Err(error.context(file)),
                Err(error) => {
                    self.stall_warning.warn(begun, deadline, || {
                        format!("cannot locate a dataserver that has the data of {file} ({error})")
                    });
                    Vec::new()
                }
            };
            // An update has to copy a map that is in use.
            drop(map);
            sources.retain(|source| {
                let known = faults.get(&source.disk);
                known.is_none_or(|(bad_rounds, _)| *bad_rounds < ROUNDS_OF_BAD)
            });
            let stall_timeout = stall_timeout_in(round);
            let mut share = if round == 0 && range.ticket.is_some() {
                Box::pin(tokio::time::timeout_at(
                    deadline.into(),
                    self.take_share(range, &mut sources),
                ))
                .await
                .unwrap_or(None)
            } else {
                None
            };
            let mut untried = sources.into_iter();
            let mut failed: Vec<(DiskId, Error)> = Vec::new();
            while let Some(source) = untried.next() {
                let handle_failure = |disk: DiskId, error: Error| {
                    if error.code == Code::ChunkMissing {
                        missing.notify_one();
                    }
                    failed.push((disk, error));
                };
                let share = share.take();
                let asked = source.disk;
                let attempt = async {
                    let (disk, answer) = self
                        .race(
                            range,
                            &have,
                            source,
                            &mut untried,
                            stall_timeout,
                            handle_failure,
                        )
                        .await?;
                    Some((
                        disk,
                        self.drain(range, &mut have, answer, stall_timeout).await,
                    ))
                };
                let ended = tokio::select! {
                    biased;
                    ended = attempt => Ok(ended),
                    Some(faster) = async { Some(share.as_ref()?.overtaken().await) } => Err(faster),
                };
                let (disk, done) = match ended {
                    Ok(Some(ended)) => ended,
                    Ok(None) => continue,
                    Err(faster) => {
                        tracing::debug!(disk = %asked, %faster, "continuing a slow read on another replica");
                        self.recheck(asked);
                        let mut all = self.sources(&self.map.get(), range).unwrap_or_default();
                        all.retain(|source| failed.iter().all(|(disk, _)| *disk != source.disk));
                        all.sort_by_key(|source| (source.disk != faster, source.disk == asked));
                        untried = all.into_iter();
                        continue;
                    }
                };
                if let Some(share) = share.filter(|_| disk == asked && done.is_ok()) {
                    share.finish();
                }
                let done = done.and_then(|()| check_whole(range, &mut have));
                match done {
                    Ok(()) => {
                        self.handle_success(disk, IoKind::Read);
                        self.report_bad(range, &failed);
                        // Record the failures, so that the next read does not wait for these disks.
                        for (disk, error) in &failed {
                            self.note_failure(*disk, error);
                        }
                        return Ok(have);
                    }
                    Err(error) => failed.push((disk, error)),
                }
            }
            self.report_bad(range, &failed);
            // Prefer to report an unresponsive disk that has the chunk over one that never had it.
            let reported = failed.iter().rfind(|(_, error)| has_part(error));
            if let Some((disk, error)) = reported.or(failed.last()) {
                self.stall_warning.warn(begun, deadline, || {
                    format!("cannot read {file} from any dataserver yet (disk {disk}: {error})")
                });
            }
            for (disk, error) in failed {
                tracing::debug!(%disk, %error, chunk = %range.chunk, "cannot read a replica");
                if error.code == Code::BadCapability {
                    return Err(error);
                }
                // If no replica has the chunk, the extents are probably outdated and the disks are fine.
                if error.code != Code::ChunkMissing {
                    self.note_failure(disk, &error);
                }
                let bad = is_bad(&error);
                let known = faults.entry(disk).or_insert((0, error.clone()));
                *known = (known.0 + u32::from(bad), error);
            }
            if let Some(refusal) = self.refresh().await {
                return Err(refusal);
            }
            let map = self.map.get();
            let all_bad = self.sources(&map, range).is_ok_and(|sources| {
                let bad = |source: &Source| {
                    let known = faults.get(&source.disk);
                    known.is_some_and(|(rounds, _)| *rounds >= ROUNDS_OF_BAD)
                };
                !sources.is_empty() && sources.iter().all(bad)
            });
            if all_bad || Instant::now() >= deadline {
                break;
            }
            if round > 0 {
                backoff.wait(deadline).await;
            }
        }
        let faults: Vec<String> = faults
            .iter()
            .map(|(disk, (_, error))| format!("disk {disk}: {error}"))
            .collect();
        let text = format!(
            "{file}: cannot read chunk {} of pool {} from any replica ({})",
            range.chunk,
            range.pool,
            faults.join("; ")
        );
        Err(Error::new(Code::Io, text))
    }

    /// Waits until a replica has capacity for a unit of a long read, and puts it first. A distant link needs all units
    /// in flight at once.
    async fn take_share(
        &self,
        range: &ChunkRange,
        sources: &mut [Source],
    ) -> Option<DiskShare<'_>> {
        let ticket = range.ticket.filter(|_| !self.is_distant())?;
        // Work that was placed beside its data stays off the network.
        let has_local = sources.iter().any(|source| source.is_sound && source.here);
        let replicas = sources
            .iter()
            .filter(|source| source.is_sound && source.here == has_local)
            .map(|source| (source.disk, source.here))
            .collect();
        let unit = ReadUnit {
            chunk: range.chunk,
            offset: range.offset,
            len: range.len,
            replicas,
        };
        let (disk, share) = self.read_queue.wait_for_disk(ticket, unit).await?;
        sources.sort_by_key(|source| source.disk != disk);
        Some(share)
    }

    /// Records a read failure of a disk, unless the cause is an outdated cluster map or an expired capability.
    pub(super) fn note_failure(&self, disk: DiskId, error: &Error) {
        if !matches!(
            error.code,
            Code::NotYet | Code::NotMember | Code::OldMap | Code::BadCapability
        ) {
            self.handle_failure(disk, IoKind::Read, error);
        }
    }

    /// Asks disks that returned corrupt data, or lack a chunk that they should have, to verify and repair their
    /// replicas. Runs in the background.
    fn report_bad(&self, range: &ChunkRange, failed: &[(DiskId, Error)]) {
        let map = self.map.get();
        for (disk, error) in failed.iter().filter(|(_, error)| is_bad(error)) {
            // A server that was offline may not know yet that it became a holder.
            if error.code == Code::ChunkMissing && !is_complete(&map, range, *disk) {
                tracing::debug!(%disk, %error, chunk = %range.chunk, "a replica is missing the chunk");
                continue;
            }
            let Ok(peer) = peer_of(&map, *disk) else {
                continue;
            };
            // A missing chunk may just have been merged and deleted. The disk finds out.
            if error.code != Code::ChunkMissing {
                tracing::warn!(%disk, %error, chunk = %range.chunk, "a replica is bad");
            }
            let request = DataRequest::Verify {
                disk: *disk,
                pool: range.pool,
                chunk: range.chunk,
                capability: (*range.capability).clone(),
            };
            let transport = Arc::clone(&self.transport);
            task::spawn(async move {
                if let Err(error) = transport.data(&peer, &request, STALL_TIMEOUT).await {
                    tracing::debug!(%error, "cannot report a bad replica");
                }
            });
        }
    }

    /// Reads from one replica, and sends a hedged read to another if the first is slow.
    async fn race(
        &self,
        range: &ChunkRange,
        have: &[Bytes],
        source: Source,
        untried: &mut impl Iterator<Item = Source>,
        stall_timeout: Duration,
        mut handle_failure: impl FnMut(DiskId, Error),
    ) -> Option<(DiskId, Answer)> {
        let hedge_after = self.paths().hedge_after();
        let late = tokio::time::sleep(
            hedge_after + range.ticket.map_or(Duration::ZERO, |_| UNIT_HEDGE_DELAY),
        );
        let first = self.ask(range, have, &source, stall_timeout);
        tokio::pin!(first);
        let mut settle = |disk: DiskId, outcome: Result<Answer>| match outcome {
            Ok(answer) => Some((disk, answer)),
            Err(error) => {
                handle_failure(disk, error);
                None
            }
        };
        tokio::select! {
            outcome = &mut first => return settle(source.disk, outcome),
            () = late => {}
        }
        let Some(other) = untried.next() else {
            let outcome = first.await;
            return settle(source.disk, outcome);
        };
        tracing::debug!(disk = %source.disk, other = %other.disk, "slow reply, sending a hedged read to another replica");
        let second = self.ask(range, have, &other, stall_timeout);
        tokio::pin!(second);
        tokio::select! {
            outcome = &mut first => match settle(source.disk, outcome) {
                Some(answer) => Some(answer),
                None => settle(other.disk, second.await),
            },
            outcome = &mut second => match settle(other.disk, outcome) {
                Some(answer) => {
                    // Avoid the slow disk, or it would delay every read. It may be alive, so do not report it.
                    self.paths().handle_failure(source.disk, IoKind::Read, Instant::now());
                    self.recheck(source.disk);
                    Some(answer)
                }
                None => settle(source.disk, first.await),
            },
        }
    }

    /// Requests the part of the range that is still missing from one replica.
    async fn ask(
        &self,
        range: &ChunkRange,
        have: &[Bytes],
        source: &Source,
        stall_timeout: Duration,
    ) -> Result<Answer> {
        let have_len = total(have);
        let offset = range.offset + have_len;
        let len = range.len - have_len;
        // Whole blocks are transferred, so the range may grow by one block at each end.
        let small = len.saturating_add(2 * BLOCK_LEN as u32) <= SMALL_READ_LEN_MAX;
        if source.here {
            let transport = &*self.transport;
            let from = (source.disk, &source.peer);
            let file = self
                .same_host
                .file(transport, range, from, (small, stall_timeout));
            if let Some(file) = file.await? {
                return Ok(Answer::File(file));
            }
        }
        let asked_at = Instant::now();
        let request = ReadChunk {
            disk: source.disk,
            pool: range.pool,
            chunk: range.chunk,
            capability: (*range.capability).clone(),
            offset,
            len,
        };
        let slice = self
            .batches
            .read_slice(&source.peer, &request, range, stall_timeout);
        let answer = if let Some(slice) = slice.await? {
            check_len(range, slice.chunk_len)?;
            Answer::Whole(vec![slice.verified(offset, len)?])
        } else if small {
            let reply = self
                .batches
                .read(&source.peer, request, range.chunk_len, stall_timeout);
            let DataReply::Data {
                start,
                chunk_len,
                crcs,
                data,
            } = reply.await?
            else {
                return Err(Error::malformed("unexpected reply from a dataserver"));
            };
            let end = start.saturating_add(data.len() as u32);
            check_bounds(range, (offset, len), (start, end), chunk_len)?;
            check_crcs(start, std::slice::from_ref(&data), &crcs)?;
            let skip = (offset - start) as usize;
            Answer::Whole(vec![data.slice(skip..skip + len as usize)])
        } else {
            let opening = self.transport.read(&source.peer, request);
            let opened = tokio::time::timeout(stall_timeout, opening).await;
            let stream = opened.unwrap_or_else(|_| Err(too_late()))?;
            match stream.reply {
                ReadReply::Failed(error) => return Err(error),
                ReadReply::Data {
                    start,
                    end,
                    chunk_len,
                } => {
                    check_bounds(range, (offset, len), (start, end), chunk_len)?;
                    Answer::Frames(source.peer.clone(), stream, start, end)
                }
            }
        };
        self.paths()
            .handle_answer(source.peer.server, asked_at.elapsed());
        Ok(answer)
    }

    /// Receives and verifies the frames, and keeps the requested part.
    async fn drain(
        &self,
        range: &ChunkRange,
        have: &mut Vec<Bytes>,
        answer: Answer,
        stall_timeout: Duration,
    ) -> Result<()> {
        let (peer, mut stream, start, end) = match answer {
            Answer::Whole(pieces) => {
                have.extend(pieces);
                return Ok(());
            }
            Answer::Frames(peer, stream, start, end) => (peer, stream, start, end),
            Answer::File(file) => {
                let wanted = (range.offset + total(have), range.offset + range.len);
                let (pieces, done) = self.same_host.read(file, wanted, stall_timeout).await;
                have.extend(pieces);
                return done;
            }
        };
        let wanted_end = range.offset + range.len;
        let moved = || self.transport.moved(&peer);
        let mut at = start;
        while at < end {
            let next = with_stall_timeout(stall_timeout, moved, stream.frames.next()).await;
            let Some(frame) = next.unwrap_or_else(|| Err(too_late()))? else {
                return Err(Error::malformed("the chunk data ended early"));
            };
            if frame.offset != at || frame.is_empty() || frame.len() > end - at {
                return Err(Error::malformed("the chunk data arrived out of order"));
            }
            let pieces = join_if_short(frame.pieces);
            check_crcs(frame.offset, &pieces, &frame.crcs)?;
            for piece in pieces {
                let from = (range.offset + total(have)).max(at);
                let to = wanted_end.min(at + piece.len() as u32);
                if from < to {
                    have.push(piece.slice((from - at) as usize..(to - at) as usize));
                }
                at += piece.len() as u32;
            }
        }
        Ok(())
    }

    /// Returns the disks to read from, best first.
    fn sources(&self, map: &CachedMap, range: &ChunkRange) -> Result<Vec<Source>> {
        let (_, row) = map.locate(range.pool, range.chunk)?;
        let now = Instant::now();
        let rack = map
            .topology
            .servers
            .values()
            .find(|server| server.host == self.host)
            .map(|server| server.rack.as_str());
        let mut ranked = Vec::new();
        for disk in row.sources() {
            let Ok(peer) = peer_of(map, disk) else {
                continue;
            };
            let Some(server) = map.topology.servers.get(&peer.server) else {
                continue;
            };
            let member = row
                .members
                .iter()
                .flatten()
                .find(|member| member.disk == disk);
            let state = member.map(|member| member.state);
            let here = self.same_host.is_here(server, &self.host);
            // Short-circuit reads ignore the server's latency, so that all clients of a host cache the same replica.
            let is_direct = here && self.same_host.may_serve(range, peer.server, now);
            let cost = self.path_cost(map, disk, now);
            let usual = cost.latency.filter(|_| !is_direct);
            // Compare latencies by powers of two, so that similar servers share the load by chunk ID.
            let speed = usual.map_or(0, |usual| {
                (usual.as_micros() as u64 / 256)
                    .checked_ilog2()
                    .map_or(0, |log| log + 1)
            });
            let share = (range.chunk.0 ^ u64::from(disk.0)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
            let rank = (
                state == Some(MemberState::Filling),
                cost.is_failing || cost.is_relayed,
                // A holder may never have had the chunk.
                state.is_none(),
                !here,
                rack != Some(server.rack.as_str()),
                speed,
                share,
            );
            ranked.push((
                rank,
                Source {
                    disk,
                    peer,
                    here,
                    is_sound: !(rank.0 || rank.1 || rank.2),
                },
            ));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        Ok(ranked.into_iter().map(|(_, source)| source).collect())
    }
}

/// Returns the stall timeout after `round` failed rounds.
pub(super) fn stall_timeout_in(round: u32) -> Duration {
    STALL_TIMEOUT * 2u32.pow(round.min(3))
}

/// Returns whether a disk should have every chunk of the range's placement group.
fn is_complete(map: &CachedMap, range: &ChunkRange, disk: DiskId) -> bool {
    let Ok((_, row)) = map.locate(range.pool, range.chunk) else {
        return false;
    };
    let mut members = row.members.iter().flatten();
    members.any(|member| member.disk == disk && member.state == MemberState::Complete)
}

/// Returns whether the disk may have the chunk despite this error.
pub(super) fn has_part(error: &Error) -> bool {
    !matches!(
        error.code,
        Code::ChunkMissing | Code::NotYet | Code::NotMember
    )
}

/// Returns whether an error means that the replica is corrupt or missing.
pub(super) fn is_bad(error: &Error) -> bool {
    error.kind() == Kind::Corrupt || error.code == Code::DamagedOnTheWay
}

/// Keeps `len` bytes starting at `from`.
fn cut(pieces: &mut Vec<Bytes>, mut from: usize, mut len: usize) {
    for piece in pieces.iter_mut() {
        let skipped = from.min(piece.len());
        let kept = len.min(piece.len() - skipped);
        *piece = piece.slice(skipped..skipped + kept);
        (from, len) = (from - skipped, len - kept);
    }
    pieces.retain(|piece| !piece.is_empty());
}

/// QUIC delivers one piece per packet, over 700 per MiB on Ethernet. One copy costs less than a write for each of them.
fn join_if_short(pieces: Vec<Bytes>) -> Vec<Bytes> {
    if pieces.len() > 1 && (total(&pieces) as usize) < pieces.len() * PIECE_LEN_MIN {
        vec![Bytes::from(pieces.concat())]
    } else {
        pieces
    }
}

fn total(pieces: &[Bytes]) -> u32 {
    pieces.iter().map(Bytes::len).sum::<usize>() as u32
}

pub(super) fn too_late() -> Error {
    Error::new(Code::Disconnected, "timed out waiting for a reply")
}

/// Checks a completely read chunk against its committed CRC. This detects a replica that is internally consistent but
/// has the wrong contents.
fn check_whole(range: &ChunkRange, have: &mut Vec<Bytes>) -> Result<()> {
    let whole = range.offset == 0 && range.len == range.chunk_len;
    if !whole || Crc::of_pieces(have.iter().map(|piece| &piece[..])) == range.chunk_crc {
        return Ok(());
    }
    have.clear();
    let text = "the replica does not match the committed checksum";
    Err(Error::new(Code::ChecksumMismatch, text))
}

/// Checks the length of a replica against the committed one.
fn check_len(range: &ChunkRange, chunk_len: u32) -> Result<()> {
    if chunk_len < range.chunk_len {
        let text = format!(
            "the replica has {chunk_len} bytes, but {} were committed",
            range.chunk_len
        );
        return Err(Error::new(Code::ChunkMissing, text));
    }
    Ok(())
}

/// Checks the range that a replica announces against the request and the committed length.
fn check_bounds(
    range: &ChunkRange,
    (offset, len): (u32, u32),
    (start, end): (u32, u32),
    chunk_len: u32,
) -> Result<()> {
    check_len(range, chunk_len)?;
    let aligned = (start as usize).is_multiple_of(BLOCK_LEN);
    if !aligned || start > offset || u64::from(end) < u64::from(offset) + u64::from(len) {
        return Err(Error::malformed(format!(
            "received bytes {start} to {end}, expected {len} bytes at offset {offset}"
        )));
    }
    Ok(())
}
