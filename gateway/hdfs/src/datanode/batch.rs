//! Group commit: decides which packets of a stream are committed together.
//!
//! Each commit costs a sync, so batches should be large. But a flush has no mark on the wire: the client just stops
//! sending and waits. The length of its latest packet tells how likely that is.

use crate::proto::PacketHeader;
use std::ops::RangeInclusive;
use std::time::Duration;
use tokio::time::Instant;

/// Half of what Java's writer sends before it waits, so that it can fill one batch while another is committed.
const PACKETS_MAX: usize = 40;
pub(super) const BATCH_LEN: usize = PACKETS_MAX * (64 << 10);

/// Data in a full packet of the default size, with and without space for the header and the CRCs.
const FULL_PACKET_LENS: RangeInclusive<i32> = 64_512..=65_536;

/// The pause in the input that starts a commit after a full packet, which a flush rarely ends with.
const PAUSE_AFTER_FULL: Duration = Duration::from_millis(100);

/// The pause that starts a commit after any other packet of whole pieces: a flush, or a full packet of another size.
const PAUSE_AFTER_WHOLE_PIECES: Duration = Duration::from_millis(2);

/// The longest that a packet waits for its commit to start, however steadily others follow.
const AGE_MAX: Duration = Duration::from_secs(1);

/// A client that stops after fewer full packets is taken to be slow, not to have filled its window.
const WINDOW_MIN: usize = 4;

/// The packets since the last commit.
#[derive(Debug, Default)]
pub(super) struct Batch {
    seqnos: Vec<i64>,
    /// The bytes of their data.
    pub len: usize,
    /// Whether the latest packet ends the block.
    is_last: bool,
    began_at: Option<Instant>,
    /// When the commit starts unless another packet arrives. `None` for an empty batch.
    pub due_at: Option<Instant>,
    /// Whether that is after [`PAUSE_AFTER_FULL`].
    waits_long: bool,
    /// The number of packets after which the client last stopped. Some send only a few before they wait.
    window: Option<usize>,
}

impl Batch {
    /// Adds a packet whose checksummed pieces have `piece_len` bytes.
    pub fn add(&mut self, header: &PacketHeader, piece_len: usize, now: Instant) {
        let len = header.data_len as usize;
        self.seqnos.push(header.seqno);
        self.len += len;
        self.is_last = header.last_packet_in_block;
        let is_flush = header.sync_block == Some(true) || !len.is_multiple_of(piece_len);
        let pause = if is_flush || self.is_full() {
            Duration::ZERO
        } else if FULL_PACKET_LENS.contains(&header.data_len)
            && self.window != Some(self.seqnos.len())
        {
            PAUSE_AFTER_FULL
        } else {
            PAUSE_AFTER_WHOLE_PIECES
        };
        let latest = *self.began_at.get_or_insert(now) + AGE_MAX;
        self.due_at = Some(latest.min(now + pause));
        self.waits_long = pause == PAUSE_AFTER_FULL && now + pause <= latest;
    }

    /// Starts the next batch, and returns the sequence numbers of this one.
    pub fn finish(&mut self) -> Vec<i64> {
        let count = self.seqnos.len();
        let stopped_after = (self.waits_long && count >= WINDOW_MIN).then_some(count);
        let next = Batch {
            window: stopped_after.or(self.window),
            ..Batch::default()
        };
        std::mem::replace(self, next).seqnos
    }

    /// Whether the batch takes no more packets.
    pub fn is_full(&self) -> bool {
        self.is_last || self.seqnos.len() >= PACKETS_MAX || self.len >= BATCH_LEN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(data_len: i32, sync_block: bool) -> PacketHeader {
        PacketHeader {
            data_len,
            sync_block: Some(sync_block),
            ..PacketHeader::default()
        }
    }

    #[test]
    fn a_flush_is_committed_at_once_and_a_full_packet_waits_for_more() {
        let now = Instant::now();
        for (len, is_sync, pause) in [
            (100, false, Duration::ZERO),
            (64_512, true, Duration::ZERO),
            (1_024, false, PAUSE_AFTER_WHOLE_PIECES),
            (64_512, false, PAUSE_AFTER_FULL),
            (4 << 20, false, Duration::ZERO),
        ] {
            let mut batch = Batch::default();
            batch.add(&header(len, is_sync), 512, now);
            assert_eq!(batch.due_at, Some(now + pause), "{len}");
        }
    }

    #[test]
    fn a_client_with_a_small_window_waits_long_only_once() {
        let (mut batch, now) = (Batch::default(), Instant::now());
        let short = PAUSE_AFTER_WHOLE_PIECES;
        for pause in [PAUSE_AFTER_FULL, short, short] {
            for _ in 0..6 {
                batch.add(&header(65_536, false), 512, now);
            }
            assert_eq!(batch.due_at, Some(now + pause));
            assert_eq!(batch.finish().len(), 6);
        }
    }

    #[test]
    fn a_trickle_does_not_postpone_the_commit_for_ever() {
        let (mut batch, start) = (Batch::default(), Instant::now());
        for step in 0..20 {
            batch.add(&header(64_512, false), 512, start + step * (AGE_MAX / 20));
        }
        assert_eq!(batch.due_at, Some(start + AGE_MAX));
    }
}
