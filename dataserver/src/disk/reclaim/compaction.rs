//! Compaction reclaims the space of segments that are mostly dead.
//!
//! Live records are appended to the active segment like any small chunk, sharing its syncs, and are
//! read back before the index points to them. The old segment moves to the trash once the durable
//! index no longer refers to it. A crash can leave a record in both segments: the index then has
//! either location, and the next start scans on and finds the other.

use crate::disk::Disk;
use crate::disk::directory::health::io_error;
use crate::disk::format::entry::Entry;
use crate::disk::format::name::ChunkName;
use crate::disk::format::segment_format::{BATCHES_AT, RecordHead, SegmentHeader, SegmentId};
use crate::disk::index::SegmentState;
use crate::disk::writes::segment::SmallWrite;
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::limits::SMALL_CHUNK_LEN_MAX;
use quarry_common::{Code, Error, Result};
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use tokio::sync::oneshot;

/// The minimum dead space that is worth compacting.
const DEAD_LEN_MIN: u64 = 1 << 20;

/// Limit on records in flight to the new segment, which bounds the delay for clients' writes.
pub(in crate::disk) const MOVES_AT_ONCE: usize = 32;

/// How much of the old segment is read at once. It holds a record of any length.
const WINDOW_LEN: usize = 1 << 20;

const _: () = assert!(WINDOW_LEN > 2 * (RecordHead::LEN + SMALL_CHUNK_LEN_MAX));

/// Segments that compaction could not empty, with their remaining live bytes. Bad and unreadable
/// copies stay in place until they are replaced or deleted.
#[derive(Default)]
pub struct Stuck(pub BTreeMap<SegmentId, u64>);

/// The outcome of copying a segment's live records.
enum Moved {
    /// All intact records were copied, except for `busy` ones that other tasks have claimed.
    All { busy: usize },
    /// Part of the segment is unreadable.
    Unreadable(Error),
}

/// The outcome of trying to move one record.
pub(in crate::disk) enum Move {
    /// The record is queued for the segment writer.
    Begun(oneshot::Receiver<Result<()>>),
    /// The chunk is being deleted or replaced.
    Busy,
    /// The record is dead or bad, and is not moved.
    No,
}

impl Disk {
    /// Compacts one segment that is mostly dead, if there is one, and returns its id. Prefers the most dead space.
    /// Blocks for as long as it takes to copy half a segment.
    ///
    /// # Errors
    /// `DiskFull` with less than 0.5 % free, `DiskFailed`, `Stopping`; IO errors from the move to the trash.
    pub fn compact(&self) -> Result<Option<SegmentId>> {
        let shared = &self.0.shared;
        shared.health.check()?;
        if self.is_held() {
            return Ok(None);
        }
        let mut stuck = self.0.stuck();
        // List the segments first, so that one that is opened between the two reads is not mistaken for a closed
        // one.
        let segments = shared.index.segments();
        let active = shared.active_segment();
        let Some((segment, live)) = choose(segments, active, &stuck.0) else {
            return Ok(None);
        };
        // Compacting a segment without live records needs no space.
        if live > 0 {
            shared.check_collect_space(live)?;
        }
        // It is read even then, because an unreadable one may hold chunks that the index has never seen. For a retired
        // one, a scrub has already searched the index and dealt with each record.
        let is_salvaged = live == 0 && shared.retired.contains(segment);
        let moved = if is_salvaged { Moved::All { busy: 0 } } else { self.move_live(segment)? };
        let left = shared.index.live_in(segment);
        match moved {
            // Another task is deleting or replacing a chunk. The next pass retries.
            Moved::All { busy } if busy > 0 => return Ok(None),
            Moved::All { .. } if left == 0 => {}
            // Bad copies are left.
            Moved::All { .. } => {
                stuck.0.insert(segment, left);
                return Ok(None);
            }
            // Keep the segment for an operator to inspect, and mark it as stuck so that others are still compacted.
            Moved::Unreadable(error) => {
                tracing::warn!("cannot compact segment {:08x}: {error}", segment.0);
                stuck.0.insert(segment, left);
                return Ok(None);
            }
        }
        // Flush the index before removing the segment. If the index still covered a missing segment after a crash,
        // recovery would have to rebuild it.
        let forgotten = shared.index.forget_segment(segment);
        forgotten.map_err(|error| shared.index_failed(&error))?;
        shared.retired.forget(segment);
        match shared.trash.put(&shared.segment_path(segment)) {
            Err(error) if is_salvaged && error.code == Code::NotFound => {}
            trashed => trashed?,
        }
        tracing::info!(
            "compacted segment {:08x} of disk {} ({live} live bytes)",
            segment.0,
            shared.identity.disk
        );
        Ok(Some(segment))
    }

    /// Compacts all segments that are mostly dead, unless `is_cancelled`. Blocks.
    pub(crate) fn compact_all(&self, is_cancelled: impl Fn() -> bool) -> Result<()> {
        // An empty group wakes the segment writer, which closes its segment after many deletions. With a full queue
        // it is awake already.
        self.small_writes()?.try_send(Vec::new()).ok();
        while !is_cancelled() && self.compact()?.is_some() {}
        Ok(())
    }

    /// Copies every live record of a segment, and points the index to the copies.
    fn move_live(&self, segment: SegmentId) -> Result<Moved> {
        let mut records = match Records::open(&self.0.shared.segment_path(segment)) {
            Ok(records) => records,
            Err(error) => return Ok(Moved::Unreadable(error)),
        };
        let mut moves = Vec::new();
        let mut busy = 0;
        loop {
            let next = records.next();
            if moves.len() >= MOVES_AT_ONCE || !matches!(next, Ok(Some(_))) {
                finish(&mut moves)?;
            }
            let (head, data) = match next {
                Ok(Some(next)) => next,
                Ok(None) => return Ok(Moved::All { busy }),
                Err(error) => return Ok(Moved::Unreadable(error)),
            };
            match self.begin_move(segment, head, data)? {
                Move::Begun(moved) => moves.push(moved),
                Move::Busy => busy += 1,
                Move::No => {}
            }
        }
    }

    /// Sends a record to the segment writer, if the index points to it and it is intact.
    pub(in crate::disk) fn begin_move(
        &self,
        segment: SegmentId,
        head: RecordHead,
        data: Bytes,
    ) -> Result<Move> {
        let shared = &self.0.shared;
        let name = ChunkName {
            pool: head.pool,
            chunk: head.chunk,
        };
        let here = Entry::Small {
            len: head.len,
            crc: head.crc,
            segment,
            at: head.at,
        };
        if shared.index.get(name)?.as_ref() != Some(&here)
            || shared.quarantine.reason(name).is_some()
        {
            return Ok(Move::No);
        }
        // The claim prevents deletion and replacement until the move ends. Readers use the old record meanwhile.
        let look = || shared.index.get(name);
        let Some(claim) = shared.open_chunks.claim_again(name, look)? else {
            return Ok(Move::Busy);
        };
        if claim.durable().as_deref() != Some(&here) {
            return Ok(Move::No);
        }
        if Crc::of(&data) != head.crc {
            let reason = "its segment record fails verification";
            shared.quarantine.put(name, reason, &shared.health)?;
            return Ok(Move::No);
        }
        let (reply, moved) = oneshot::channel();
        let write = SmallWrite {
            claim,
            data,
            crc: head.crc,
            replaces: true,
            reply,
        };
        let sent = self.small_writes()?.blocking_send(vec![write]);
        sent.map_err(|_| crate::disk::writes::segment::stopped())?;
        Ok(Move::Begun(moved))
    }
}

/// Waits until all `moves` are durable and indexed.
pub(in crate::disk) fn finish(moves: &mut Vec<oneshot::Receiver<Result<()>>>) -> Result<()> {
    moves.drain(..).try_for_each(|moved| {
        moved
            .blocking_recv()
            .unwrap_or_else(|_| Err(crate::disk::writes::segment::stopped()))
    })
}

/// Picks a segment that is mostly dead, and returns it with its live bytes. Prefers segments without live records,
/// and then the most dead space. Skips the `active` segment, and `stuck` ones whose live bytes have not changed.
fn choose(
    segments: BTreeMap<SegmentId, SegmentState>,
    active: Option<SegmentId>,
    stuck: &BTreeMap<SegmentId, u64>,
) -> Option<(SegmentId, u64)> {
    let dead = |read_until: u64, live: u64| read_until.saturating_sub(BATCHES_AT + live);
    segments
        .into_iter()
        .filter(|(segment, _)| Some(*segment) != active)
        .filter(|(segment, state)| stuck.get(segment) != Some(&state.live))
        .filter(|(_, state)| {
            let dead = dead(state.read_until, state.live);
            state.live == 0 || (dead >= state.live && dead >= DEAD_LEN_MIN)
        })
        .max_by_key(|(_, state)| (state.live == 0, dead(state.read_until, state.live)))
        .map(|(segment, state)| (segment, state.live))
}

/// Iterates over a segment's records, reading one window at a time.
pub(in crate::disk) struct Records {
    path: PathBuf,
    file: File,
    nonce: u64,
    at: u64,
    end: u64,
    window: Vec<u8>,
    window_at: u64,
}

impl Records {
    /// Opens the segment at `path`.
    ///
    /// # Errors
    /// IO errors; an invalid header.
    pub(in crate::disk) fn open(path: &Path) -> Result<Records> {
        let failed = |error| io_error("read", path, error);
        let file = File::open(path).map_err(failed)?;
        let mut front = vec![0; BATCHES_AT as usize];
        file.read_exact_at(&mut front, 0).map_err(failed)?;
        let header = SegmentHeader::decode(&front)?;
        let end = file.metadata().map_err(failed)?.len();
        Ok(Records {
            path: path.to_path_buf(),
            file,
            nonce: header.nonce,
            at: BATCHES_AT,
            end,
            window: Vec::new(),
            window_at: BATCHES_AT,
        })
    }

    /// The next record with an intact head. Its data is not verified.
    pub(in crate::disk) fn next(&mut self) -> Result<Option<(RecordHead, Bytes)>> {
        while self.at + RecordHead::LEN as u64 <= self.end {
            let filled = self.fill();
            filled.map_err(|error| io_error("read", &self.path, error))?;
            let rest = &self.window[(self.at - self.window_at) as usize..];
            let Some(head) = RecordHead::decode(rest, self.nonce, self.at) else {
                self.at += RecordHead::ALIGN as u64;
                continue;
            };
            self.at += head.record_len() as u64;
            let data = rest.get(RecordHead::LEN..RecordHead::LEN + head.len as usize);
            return Ok(data.map(|data| (head, Bytes::copy_from_slice(data))));
        }
        Ok(None)
    }

    /// Refills the window if needed, so that it holds any record at the current offset, up to the end of the file.
    fn fill(&mut self) -> std::io::Result<()> {
        let wanted_until = self
            .end
            .min(self.at + (RecordHead::LEN + SMALL_CHUNK_LEN_MAX) as u64);
        if self.window_at + self.window.len() as u64 >= wanted_until {
            return Ok(());
        }
        let len = (self.end - self.at).min(WINDOW_LEN as u64);
        self.window.resize(len as usize, 0);
        self.window_at = self.at;
        self.file.read_exact_at(&mut self.window, self.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compacting it needs no space, and a full disk has no other way to reclaim any.
    #[test]
    fn a_segment_without_live_records_is_compacted_first() {
        let state = |read_until, live| SegmentState { read_until, live };
        let segments = BTreeMap::from([
            (SegmentId(1), state(64 << 20, 5 << 20)),
            (SegmentId(2), state(1 << 20, 0)),
            (SegmentId(3), state(2 << 20, 0)),
            (SegmentId(4), state(64 << 20, 60 << 20)),
        ]);
        let chosen = |active, stuck: &[(u32, u64)]| {
            let stuck = stuck
                .iter()
                .map(|(segment, live)| (SegmentId(*segment), *live));
            choose(segments.clone(), active, &stuck.collect())
        };
        assert_eq!(chosen(None, &[]), Some((SegmentId(3), 0)));
        assert_eq!(chosen(Some(SegmentId(3)), &[]), Some((SegmentId(2), 0)));
        let tried = [(2, 0), (3, 0)];
        assert_eq!(chosen(None, &tried), Some((SegmentId(1), 5 << 20)));
        let tried = [(1, 5 << 20), (2, 0), (3, 0)];
        assert_eq!(chosen(None, &tried), None, "most of the last one is live");
    }
}
