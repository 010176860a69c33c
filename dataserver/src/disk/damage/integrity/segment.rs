//! Verifies a segment with one sequential read, and salvages a damaged one.
//!
//! The index knows how many bytes of each segment are live. The segment is intact if the records that verify, and that
//! the index points to, add up to that number. This also notices records that were erased without a trace.
//!
//! A damaged segment is *retired*: nothing more is written to it, its good records move to another segment, and its bad
//! ones are quarantined. Compaction removes it once those are repaired.

use super::device::{DeviceReader, WINDOW_LEN};
use super::{Findings, chunk};
use crate::disk::format::entry::Entry;
use crate::disk::format::layout::sector_end;
use crate::disk::format::name::ChunkName;
use crate::disk::format::segment_format::{BATCHES_AT, RecordHead, SegmentHeader, SegmentId};
use crate::disk::reads::reading::bad;
use crate::disk::reclaim::compaction::{MOVES_AT_ONCE, Move, finish};
use crate::disk::{Disk, is_of_chunk};
use quarry_common::checksum::Crc;
use quarry_common::sync::lock;
use quarry_common::{Code, Result};
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};

/// The limit on searches of the index for the records of one damaged segment.
const SALVAGE_ROUNDS_MAX: usize = 3;

/// The segments in which a scrub has found damage since the disk was opened.
#[derive(Default)]
pub struct RetiredSegments(Mutex<BTreeSet<SegmentId>>);

impl RetiredSegments {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<SegmentId>> {
        lock(&self.0)
    }

    /// Whether a segment is retired.
    pub fn contains(&self, segment: SegmentId) -> bool {
        self.lock().contains(&segment)
    }

    /// Forgets a segment that was removed.
    pub fn forget(&self, segment: SegmentId) {
        self.lock().remove(&segment);
    }
}

impl Disk {
    /// Verifies the header and the live records of a segment, and retires it if it is damaged. Blocks.
    ///
    /// # Errors
    /// As [`Disk::scrub_chunk`].
    pub(crate) fn scrub_segment(
        &self,
        segment: SegmentId,
        reader: &mut DeviceReader<'_>,
        findings: &mut Findings,
    ) -> Result<()> {
        let shared = &self.0.shared;
        let damage = match self.scan(segment, reader) {
            Err(error) if is_of_chunk(&error) => error,
            scanned => return scanned.map(|chunks| findings.chunks += chunks),
        };
        // Compaction may have emptied and removed it meanwhile.
        if shared.index.live_in(segment) == 0 {
            return Ok(());
        }
        shared.check_in_place()?;
        let disk = shared.identity.disk;
        tracing::warn!("disk {disk}: {damage}; moving its intact chunks to another segment");
        shared.retired.lock().insert(segment);
        // A batch that was being written may still arrive in it. The first round's moves are queued behind that batch.
        for _ in 0..SALVAGE_ROUNDS_MAX {
            if !self.salvage(segment, findings)? || shared.index.live_in(segment) == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Reads a segment through, and returns how many live records it has.
    fn scan(&self, segment: SegmentId, reader: &mut DeviceReader<'_>) -> Result<u64> {
        let shared = &self.0.shared;
        // Deletions and new records during the scan must not upset the sum.
        let index = shared.index.snapshot();
        let Some(state) = index.segment(segment)?.filter(|state| state.live > 0) else {
            return Ok(0);
        };
        let path = shared.segment_path(segment);
        let mut file = reader.open(&path, shared.direct_io, label(segment))?;
        file.limit_read_ahead(state.read_until);
        let front = file.get(0, BATCHES_AT as usize)?;
        let header = SegmentHeader::decode(front).ok().filter(|header| {
            header.is(shared.identity.cluster, shared.identity.disk, segment)
                && header.encode() == front
        });
        let header = header.ok_or_else(|| bad(label(segment), "has a damaged header".into()))?;
        let mut at = BATCHES_AT;
        let mut live = 0;
        let mut chunks = 0;
        while at + RecordHead::LEN as u64 <= state.read_until {
            let bytes = file.get(at, RecordHead::LEN)?;
            let Some(head) = RecordHead::decode(bytes, header.nonce, at) else {
                // The padding of a batch, which ends with its sector.
                at = sector_end(at + 1);
                continue;
            };
            let pool = head.pool;
            let chunk = head.chunk;
            let len = head.len;
            let crc = head.crc;
            let here = Entry::Small {
                len,
                crc,
                segment,
                at: head.at,
            };
            if index.small(ChunkName { pool, chunk })? == Some(here)
                && Crc::of(file.get(at + RecordHead::LEN as u64, len as usize)?) == crc
            {
                live += head.record_len() as u64;
                chunks += 1;
            }
            at += head.record_len() as u64;
        }
        if file.file_len() < state.read_until {
            return Err(bad(label(segment), "is truncated".into()));
        }
        if live == state.live {
            Ok(chunks)
        } else {
            Err(bad(label(segment), "has damaged records".into()))
        }
    }

    /// Moves the good records of a segment and quarantines the bad ones. Returns whether another round may find more.
    ///
    /// It is not paced: the records are at risk, and the work is that of one compaction.
    fn salvage(&self, segment: SegmentId, findings: &mut Findings) -> Result<bool> {
        let shared = &self.0.shared;
        let path = shared.segment_path(segment);
        let records = shared.index.records_in(segment)?;
        // A full disk cannot move records, but still finds the bad ones.
        let has_room = match shared.check_collect_space(shared.index.live_in(segment)) {
            Err(error) if error.code == Code::DiskFull => false,
            checked => checked.map(|()| true)?,
        };
        let mut reader = DeviceReader::unpaced();
        let mut file = reader.open(&path, shared.direct_io, label(segment));
        let mut failed_until = 0;
        let mut moves = Vec::new();
        let mut goes_on = false;
        for (name, entry) in records {
            let Entry::Small { len, crc, at, .. } = entry else {
                continue;
            };
            if shared.is_bad(name) {
                continue;
            }
            findings.chunks += 1;
            let opened = file.as_mut().map_err(|error| error.clone());
            let read = opened.and_then(|file| {
                // One bad sector fails a large read, so the records near a failure are read one by one.
                if u64::from(at) >= failed_until {
                    file.limit_read_ahead(file.file_len());
                    match chunk::read_record(file, name, len, crc, at) {
                        Err(_) => failed_until = u64::from(at) + WINDOW_LEN as u64,
                        read => return read,
                    }
                }
                file.limit_read_ahead(0);
                chunk::read_record(file, name, len, crc, at)
            });
            match read {
                Ok((head, data)) if has_room => {
                    goes_on = true;
                    if let Move::Begun(moved) = self.begin_move(segment, head, data)? {
                        moves.push(moved);
                    }
                }
                Ok(_) => {}
                Err(error) if is_of_chunk(&error) => self.confirm_damage(name, findings)?,
                Err(error) => return Err(error),
            }
            if moves.len() >= MOVES_AT_ONCE {
                finish(&mut moves)?;
            }
        }
        finish(&mut moves)?;
        Ok(goes_on)
    }
}

fn label(segment: SegmentId) -> String {
    format!("segment {:08x}", segment.0)
}
