//! The state machine that writes one range of a file, at most 64 MiB, into chunks. It performs no IO: it takes data and
//! acknowledgements, and returns the frames to send.
//!
//! Normally a range becomes one chunk. When a pipeline member fails, the chunk is abandoned at its last acknowledged
//! length and becomes one part of the range; the remaining data goes into a new chunk. The invariant is `acknowledged
//! <= sent <= received`.
//!
//! The caller can request a flush, to commit the data so far. The chunk stays open unless it has used up its flushes.
//!
//! Data is held until it is acknowledged, so flushes are frequent enough to bound it. After a chunk that made no
//! progress the first flush comes sooner, so that data advances in small steps when one chunk after another fails.

use crate::transport::{DataFrame, WriteFrame};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::error::{Error, Result};
use quarry_common::limits::{
    BLOCK_LEN, CHUNK_LEN_MAX, FLUSHES_MAX, FRAME_LEN_MAX, SMALL_CHUNK_LEN_MAX,
};
use quarry_common::token::MemberMac;
use quarry_common::wire::data::frame::compute_crcs;
use std::collections::VecDeque;

/// Bytes between flushes. At most about twice as many are held.
pub const FLUSH_EVERY: u32 = 16 << 20;

/// The caller waits while this many bytes are unacknowledged.
pub const HELD_MAX: u64 = 2 * FLUSH_EVERY as u64;

/// Minimum number of bytes before the first flush of a chunk.
const FLUSH_FIRST_MIN: u32 = 2 * BLOCK_LEN as u32;

/// Maximum number of flushes per chunk. Each interval is twice the previous one, up to [`FLUSH_EVERY`].
const STEPS_MAX: u32 = (FLUSH_EVERY / FLUSH_FIRST_MIN).ilog2() + CHUNK_LEN_MAX / FLUSH_EVERY;

const _: () = assert!(STEPS_MAX <= FLUSHES_MAX);

/// The state of one range. Offsets are from the start of the range.
#[derive(Debug)]
pub struct Core {
    /// Bytes from `acknowledged` on.
    held: VecDeque<Bytes>,
    acknowledged: u64,
    received: u64,
    ended: bool,
    /// The offsets of requested flushes that are not acknowledged, in ascending order.
    requested: VecDeque<u64>,
    /// Bytes before the first flush of the next chunk.
    flush_first: u32,
    attempt: Option<Attempt>,
}

impl Default for Core {
    fn default() -> Core {
        Core {
            held: VecDeque::new(),
            acknowledged: 0,
            received: 0,
            ended: false,
            requested: VecDeque::new(),
            flush_first: FLUSH_EVERY,
            attempt: None,
        }
    }
}

/// One chunk that is being written.
#[derive(Debug)]
struct Attempt {
    /// Where the chunk starts in the range.
    start: u64,
    sent: u32,
    /// The CRC of the data sent so far.
    crc: Crc,
    /// The index in `held` of the next piece to send, and how much of it was sent.
    cursor: (usize, usize),
    flushed: u32,
    flushes_left: u32,
    /// Whether a requested flush leaves the chunk open.
    stays_open: bool,
    /// Bytes between the last flush and the next.
    step: u32,
    /// The lengths and CRCs that await acknowledgement.
    awaited: VecDeque<(u32, Crc)>,
    acknowledged: Option<Durable>,
    sealing: bool,
}

/// The prefix of a chunk that all members have acknowledged.
#[derive(Clone, Debug, PartialEq)]
pub struct Durable {
    /// Bytes from the start of the chunk.
    pub len: u32,
    /// The CRC of the first `len` bytes.
    pub crc: Crc,
    /// The members' MACs, which form the receipt.
    pub macs: Vec<MemberMac>,
}

/// A piece of the range that is durable in a chunk.
#[derive(Clone, Debug, PartialEq)]
pub struct Part {
    /// Where it starts in the range.
    pub offset: u64,
    /// The acknowledged prefix of the chunk.
    pub durable: Durable,
}

/// The next step while no chunk is being written.
#[derive(Debug, PartialEq)]
pub enum Plan {
    /// Wait for more data or the end of the range.
    Wait,
    /// Write these last bytes in one message.
    Small(Bytes),
    /// Open a stream for a new chunk.
    Stream {
        /// An upper bound of the chunk's length.
        capacity: u32,
    },
    /// Everything is durable.
    Done,
}

impl Core {
    /// Bytes that are held because they are not acknowledged.
    pub fn held_len(&self) -> u64 {
        self.received - self.acknowledged
    }

    /// Bytes that have not been sent in the current attempt.
    pub fn unsent_len(&self) -> u64 {
        self.received
            - self.attempt.as_ref().map_or(self.acknowledged, |attempt| {
                attempt.start + u64::from(attempt.sent)
            })
    }

    /// Bytes acknowledged so far; grows whenever there is progress.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// Appends data to the range.
    pub fn handle_bytes(&mut self, bytes: Bytes) {
        if !bytes.is_empty() {
            self.received += bytes.len() as u64;
            self.held.push_back(bytes);
        }
    }

    /// Returns the length of the range so far.
    pub fn received(&self) -> u64 {
        self.received
    }

    /// Requests that all data so far becomes durable.
    pub fn handle_flush(&mut self) {
        if self.held_len() > 0 {
            self.requested.push_back(self.received);
        }
    }

    /// Requests a flush, unless an acknowledgement will come anyway.
    pub fn free_memory(&mut self) {
        if self.requested.is_empty() && !self.awaits_reply() {
            self.handle_flush();
        }
    }

    /// Makes the open chunk end with the next requested flush, or at once if everything is acknowledged.
    pub fn stop_growing(&mut self) {
        if let Some(attempt) = &mut self.attempt {
            attempt.stays_open = false;
        }
    }

    /// Returns the acknowledged prefix of the open chunk.
    pub fn open_part(&self) -> Option<Part> {
        let attempt = self.attempt.as_ref()?;
        Some(Part {
            offset: attempt.start,
            durable: attempt.acknowledged.clone()?,
        })
    }

    /// Marks the end of the range.
    pub fn handle_end(&mut self) {
        self.ended = true;
    }

    /// Returns the next step. Call this only while no chunk is being written.
    pub fn plan(&self) -> Plan {
        let left = self.held_len();
        let is_due = self.ended || !self.requested.is_empty();
        match (self.ended, left) {
            (true, 0) => Plan::Done,
            (_, left) if is_due && left <= SMALL_CHUNK_LEN_MAX as u64 => Plan::Small(self.rest()),
            (false, left) if left <= SMALL_CHUNK_LEN_MAX as u64 => Plan::Wait,
            (true, left) => Plan::Stream {
                capacity: left.min(u64::from(CHUNK_LEN_MAX)) as u32,
            },
            (false, _) => Plan::Stream {
                capacity: (u64::from(CHUNK_LEN_MAX) - self.acknowledged) as u32,
            },
        }
    }

    /// Returns all held data as one buffer.
    fn rest(&self) -> Bytes {
        if let [one] = self.held.as_slices().0
            && self.held.len() == 1
        {
            return one.clone();
        }
        let mut rest = Vec::with_capacity(self.held_len() as usize);
        self.held
            .iter()
            .for_each(|piece| rest.extend_from_slice(piece));
        rest.into()
    }

    /// The bytes of a [`Plan::Small`] are durable.
    pub fn handle_small_written(&mut self, len: u32, crc: Crc, macs: Vec<MemberMac>) -> Part {
        let part = Part {
            offset: self.acknowledged,
            durable: Durable { len, crc, macs },
        };
        self.forget(u64::from(len));
        part
    }

    /// A stream for a new chunk is open.
    pub fn handle_opened(&mut self) {
        self.attempt = Some(Attempt {
            start: self.acknowledged,
            sent: 0,
            crc: Crc::default(),
            cursor: (0, 0),
            flushed: 0,
            flushes_left: FLUSHES_MAX,
            stays_open: true,
            step: self.flush_first,
            awaited: VecDeque::new(),
            acknowledged: None,
            sealing: false,
        });
    }

    /// The next frame to send; `None` until there are more bytes or replies.
    pub fn next_frame(&mut self) -> Option<WriteFrame> {
        let attempt = self.attempt.as_mut()?;
        if attempt.sealing {
            return None;
        }
        let here = attempt.start + u64::from(attempt.sent);
        let len = attempt.sent;
        let flushed_at = attempt.start + u64::from(attempt.flushed);
        let requested = self.requested.iter().copied().find(|at| *at > flushed_at);
        let available = requested.unwrap_or(self.received) - here;
        let is_flush_due = requested == Some(here) || len - attempt.flushed >= attempt.step;
        let is_between_commits = requested == Some(here) || self.acknowledged == self.received;
        if (self.ended && here == self.received)
            || (is_flush_due && attempt.flushes_left == 0)
            || (is_between_commits && !attempt.stays_open)
        {
            attempt.sealing = true;
            attempt.awaited.push_back((len, attempt.crc));
            let crc = attempt.crc;
            return Some(WriteFrame::Seal { len, crc });
        }
        if is_flush_due {
            attempt.flushes_left -= 1;
            attempt.flushed = len;
            attempt.step = FLUSH_EVERY.min(2 * attempt.step);
            attempt.awaited.push_back((len, attempt.crc));
            let crc = attempt.crc;
            return Some(WriteFrame::Flush { len, crc });
        }
        let wanted = attempt.wanted();
        if available == 0 || (available < wanted && !self.ended && requested.is_none()) {
            return None;
        }
        let pieces = attempt.take(&self.held, available.min(wanted) as usize);
        let crcs = compute_crcs(len, &pieces);
        let frame = DataFrame {
            offset: len,
            pieces,
            crcs,
        };
        attempt.handle_sent(&frame);
        Some(WriteFrame::Data(frame))
    }

    /// Handles an acknowledgement. If it acknowledges the seal, returns the completed part.
    ///
    /// # Errors
    /// `Malformed` if the acknowledgement was not requested.
    pub fn handle_ack(&mut self, durable: Durable, sealed: bool) -> Result<Option<Part>> {
        let unasked = || Error::malformed("received an acknowledgement for data that was not sent");
        let attempt = self.attempt.as_mut().ok_or_else(unasked)?;
        let awaited = attempt.awaited.pop_front();
        let last = attempt.awaited.is_empty() && attempt.sealing;
        if awaited != Some((durable.len, durable.crc)) || sealed != last {
            return Err(unasked());
        }
        let before = attempt.acknowledged.as_ref().map_or(0, |known| known.len);
        let start = attempt.start;
        let more = durable.len - before;
        attempt.acknowledged = Some(durable.clone());
        self.forget(u64::from(more));
        if !sealed {
            return Ok(None);
        }
        self.attempt = None;
        Ok(Some(Part {
            offset: start,
            durable,
        }))
    }

    /// Abandons the current chunk, and returns its acknowledged prefix, if any. `broke` means that the pipeline failed
    /// or stalled.
    pub fn give_up(&mut self, broke: bool) -> Option<Part> {
        let part = self.open_part();
        let attempt = self.attempt.take()?;
        if broke && attempt.acknowledged.is_none() && attempt.sent > 0 {
            let tried = self.flush_first.min(attempt.sent) / 4;
            self.flush_first = FLUSH_FIRST_MIN.max(tried - tried % BLOCK_LEN as u32);
        }
        part
    }

    /// Whether an acknowledgement is awaited.
    pub fn awaits_reply(&self) -> bool {
        self.attempt
            .as_ref()
            .is_some_and(|attempt| !attempt.awaited.is_empty())
    }

    /// Returns the number of bytes sent if the open chunk is idle: all full frames are sent, all flushes are
    /// acknowledged, and more data is expected.
    pub fn idle_after(&self) -> Option<u64> {
        let attempt = self.attempt.as_ref()?;
        let sent = attempt.start + u64::from(attempt.sent);
        let fills_no_frame = self.received - sent < attempt.wanted();
        let idle = !self.ended
            && self.requested.is_empty()
            && fills_no_frame
            && attempt.awaited.is_empty();
        idle.then_some(sent)
    }

    /// Drops `len` bytes from the front of the held data.
    fn forget(&mut self, len: u64) {
        self.acknowledged += len;
        self.requested.retain(|at| *at > self.acknowledged);
        let mut left = len as usize;
        while let Some(front) = self.held.front_mut() {
            if left < front.len() {
                let _acknowledged = front.split_to(left);
                if let Some(attempt) = &mut self.attempt
                    && attempt.cursor.0 == 0
                {
                    attempt.cursor.1 -= left;
                }
                break;
            }
            left -= front.len();
            self.held.pop_front();
            if let Some(attempt) = &mut self.attempt {
                // Only sent data can be acknowledged, so the cursor is past this piece.
                attempt.cursor.0 -= 1;
            }
        }
        debug_assert!(self.acknowledged <= self.received);
    }
}

impl Attempt {
    /// The length of the next frame, if there are as many bytes. Frames end at multiples of their greatest length and
    /// where a flush is due, so that each but the last is full.
    fn wanted(&self) -> u64 {
        let frame = FRAME_LEN_MAX - self.sent as usize % FRAME_LEN_MAX;
        let step = self.step.saturating_sub(self.sent - self.flushed);
        (frame as u64).min(u64::from(step))
    }

    /// The next `len` bytes, of which there are as many.
    fn take(&mut self, held: &VecDeque<Bytes>, len: usize) -> Vec<Bytes> {
        let mut pieces = Vec::new();
        let mut left = len;
        while left > 0 {
            let piece = &held[self.cursor.0];
            let end = piece.len().min(self.cursor.1 + left);
            pieces.push(piece.slice(self.cursor.1..end));
            left -= end - self.cursor.1;
            self.cursor.1 = end;
            if end == piece.len() {
                self.cursor = (self.cursor.0 + 1, 0);
            }
        }
        pieces
    }

    fn handle_sent(&mut self, frame: &DataFrame) {
        let mut left = frame.len() as usize;
        let mut place = frame.offset as usize;
        for crc in &frame.crcs {
            let len = left.min(BLOCK_LEN - place % BLOCK_LEN);
            self.crc = self.crc.then(*crc, len as u64);
            left -= len;
            place += len;
        }
        self.sent += frame.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn bytes(len: usize, seed: usize) -> Bytes {
        (0..len).map(|at| (((at + seed) * 31) >> 3) as u8).collect()
    }

    fn drain(core: &mut Core) -> Vec<WriteFrame> {
        std::iter::from_fn(|| core.next_frame()).collect()
    }

    fn durable(len: usize, crc: Crc) -> Durable {
        Durable {
            len: len as u32,
            crc,
            macs: Vec::new(),
        }
    }

    #[test]
    fn a_short_range_goes_in_one_message_and_only_when_its_end_is_known() {
        let mut core = Core::default();
        core.handle_bytes(bytes(1000, 0));
        assert_eq!(core.plan(), Plan::Wait);
        core.handle_bytes(bytes(500, 1000));
        core.handle_end();
        assert_eq!(core.plan(), Plan::Small(bytes(1500, 0)));
        let part = core.handle_small_written(1500, Crc(1), Vec::new());
        assert_eq!((part.offset, part.durable.len), (0, 1500));
        assert_eq!(core.plan(), Plan::Done);
    }

    #[test]
    fn frames_are_full_but_the_last_and_the_seal_covers_everything() {
        let mut core = Core::default();
        let all = bytes(2 * MIB + 100, 0);
        for piece in [0..10, 10..MIB + 5, MIB + 5..2 * MIB + 100] {
            core.handle_bytes(all.slice(piece));
        }
        assert_eq!(core.plan(), Plan::Stream { capacity: 64 << 20 });
        core.handle_opened();
        let frames = drain(&mut core);
        assert_eq!(frames.len(), 2, "the last bytes wait for more");
        core.handle_end();
        let frames = [frames, drain(&mut core)].concat();
        let mut sent = Vec::new();
        for frame in &frames[..3] {
            let WriteFrame::Data(frame) = frame else {
                panic!("{frame:?}")
            };
            assert_eq!(frame.offset as usize, sent.len());
            frame
                .pieces
                .iter()
                .for_each(|piece| sent.extend_from_slice(piece));
        }
        assert_eq!(sent, all);
        let crc = Crc::of(&all);
        let len = all.len() as u32;
        assert_eq!(frames[3..], [WriteFrame::Seal { len, crc }]);
        let part = core
            .handle_ack(durable(all.len(), crc), true)
            .unwrap()
            .unwrap();
        assert_eq!((part.offset, part.durable.len), (0, len));
        assert_eq!((core.held_len(), core.plan()), (0, Plan::Done));
    }

    #[test]
    fn after_a_failure_the_acknowledged_prefix_is_kept_and_the_rest_goes_to_a_new_chunk() {
        let mut core = Core::default();
        let all = bytes(20 * MIB, 3);
        // Pieces that end within frames.
        for at in (0..all.len()).step_by(300_000) {
            core.handle_bytes(all.slice(at..all.len().min(at + 300_000)));
        }
        core.handle_opened();
        let frames = drain(&mut core);
        let crc = Crc::of(&all[..16 * MIB]);
        assert!(frames.contains(&WriteFrame::Flush { len: 16 << 20, crc }));
        assert_eq!(core.handle_ack(durable(16 * MIB, crc), false), Ok(None));
        let part = core.give_up(true).unwrap();
        assert_eq!((part.offset, part.durable.len), (0, 16 << 20));
        core.handle_end();
        assert_eq!(core.plan(), Plan::Stream { capacity: 4 << 20 });
        core.handle_opened();
        let frames = drain(&mut core);
        let crc = Crc::of(&all[16 * MIB..]);
        assert_eq!(frames.last(), Some(&WriteFrame::Seal { len: 4 << 20, crc }));
        let part = core
            .handle_ack(durable(4 * MIB, crc), true)
            .unwrap()
            .unwrap();
        assert_eq!(part.offset, 16 << 20);
        assert_eq!(core.plan(), Plan::Done);
    }

    #[test]
    fn a_failure_before_any_acknowledgement_loses_no_byte() {
        let mut core = Core::default();
        core.handle_bytes(bytes(3 * MIB, 0));
        core.handle_opened();
        drain(&mut core);
        assert_eq!(core.give_up(true), None);
        assert_eq!(core.held_len(), 3 << 20);
    }

    /// Returns the flush offsets of a chunk that receives this many bytes and no acknowledgement.
    fn flushes(core: &mut Core) -> Vec<u32> {
        core.handle_opened();
        let frames = drain(core);
        let flushes = frames.iter().filter_map(|frame| match frame {
            WriteFrame::Flush { len, .. } => Some(*len),
            WriteFrame::Data(frame) => {
                assert!(frame.len() as usize <= FRAME_LEN_MAX);
                None
            }
            WriteFrame::Seal { .. } => None,
        });
        flushes.collect()
    }

    #[test]
    fn flush_intervals_shrink_when_chunks_make_no_progress() {
        const KIB: u32 = 1 << 10;
        let mut core = Core::default();
        core.handle_bytes(bytes(3 * MIB, 0));
        core.handle_end();
        assert!(flushes(&mut core).is_empty());
        core.give_up(false);
        assert!(flushes(&mut core).is_empty());
        core.give_up(true);
        assert_eq!(flushes(&mut core), [768 * KIB, 2_304 * KIB]);
        core.give_up(true);
        assert_eq!(
            flushes(&mut core),
            [192, 576, 1_344, 2_880].map(|k| k * KIB)
        );
        core.give_up(true);
        let shortest = [128, 384, 896, 1_920].map(|k| k * KIB);
        assert_eq!(flushes(&mut core), shortest);
        core.give_up(true);
        assert_eq!(flushes(&mut core), shortest);
        // The acknowledged prefix is kept.
        let crc = Crc::of(&bytes(128 << 10, 0));
        core.handle_ack(durable(128 << 10, crc), false).unwrap();
        let part = core.give_up(true).unwrap();
        assert_eq!((part.offset, part.durable.len), (0, 128 << 10));
        assert_eq!(core.held_len(), (3 << 20) - (128 << 10));
        assert_eq!(flushes(&mut core), shortest);
    }

    #[test]
    fn a_chunk_of_the_shortest_steps_is_flushed_no_more_often_than_it_may_be() {
        let mut core = Core {
            flush_first: FLUSH_FIRST_MIN,
            ..Core::default()
        };
        core.handle_bytes(bytes(CHUNK_LEN_MAX as usize, 0));
        core.handle_end();
        let count = flushes(&mut core).len() as u32;
        assert!(count > 8 && count <= STEPS_MAX, "{count}");
    }

    #[test]
    fn requested_flushes_keep_a_chunk_open_until_it_has_no_more() {
        let mut core = Core::default();
        for _ in 0..20 {
            core.handle_bytes(bytes(100_001, 0));
            core.handle_flush();
        }
        let steps = |count| Vec::from_iter((1..=count).map(|step| step * 100_001));
        assert_eq!(flushes(&mut core), steps(FLUSHES_MAX));
        let acknowledge = |core: &mut Core, count: usize, sealed| {
            let data = bytes(100_001, 0).repeat(count);
            core.handle_ack(durable(data.len(), Crc::of(&data)), sealed)
                .unwrap()
        };
        for count in 1..=16 {
            assert_eq!(
                acknowledge(&mut core, count, count == 16).is_some(),
                count == 16
            );
        }
        assert_eq!(flushes(&mut core), steps(4));
        for count in 1..=4 {
            acknowledge(&mut core, count, false);
        }
        core.stop_growing();
        assert!(matches!(
            drain(&mut core)[..],
            [WriteFrame::Seal { len: 400_004, .. }]
        ));
        assert_eq!(
            acknowledge(&mut core, 4, true).unwrap().offset,
            16 * 100_001
        );
        assert_eq!(core.plan(), Plan::Wait);
    }

    #[test]
    fn an_acknowledgement_of_other_bytes_is_refused() {
        let mut core = Core::default();
        core.handle_bytes(bytes(2 * MIB, 0));
        core.handle_end();
        core.handle_opened();
        drain(&mut core);
        assert!(core.handle_ack(durable(2 * MIB, Crc(1)), true).is_err());
        let mut core = Core::default();
        core.handle_bytes(bytes(2 * MIB, 0));
        core.handle_end();
        core.handle_opened();
        drain(&mut core);
        let crc = Crc::of(&bytes(2 * MIB, 0));
        assert!(core.handle_ack(durable(2 * MIB, crc), false).is_err());
    }

    #[test]
    fn flushes_bound_the_held_data() {
        let mut core = Core::default();
        core.handle_opened();
        for _ in 0..64 {
            core.handle_bytes(bytes(MIB, 0));
            for frame in drain(&mut core) {
                if let WriteFrame::Flush { len, crc } = frame {
                    core.handle_ack(durable(len as usize, crc), false).unwrap();
                }
            }
            assert!(core.held_len() <= HELD_MAX);
        }
    }
}
