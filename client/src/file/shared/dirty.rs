//! The uncommitted writes of an open file. This module performs no IO.
//!
//! Data is *fresh* until it is sent to the dataservers, then *in flight* until it is committed, and then dropped. A
//! range can have both kinds. The fresh data wins, and is sent only after the data in flight is committed, because the
//! extents of one commit must not overlap.

use super::overlay::Overlay;
use bytes::{Bytes, BytesMut};
use std::ops::Range;

/// Consecutive small writes are coalesced up to this length.
pub const GATHER_LEN: usize = 1 << 20;

/// A write of this length is kept as it is, because copying it would cost more than tracking it.
const KEPT_LEN_MIN: usize = if cfg!(test) { 30 } else { 64 << 10 };

/// The uncommitted data of one file.
#[derive(Debug, Default)]
pub struct Dirty {
    /// Coalesced consecutive small writes. This is the newest data.
    gathered: BytesMut,
    gathered_at: u64,
    fresh: Overlay,
    in_flight: Overlay,
}

impl Dirty {
    /// Returns the number of buffered bytes.
    pub fn len(&self) -> u64 {
        self.fresh_len() + self.in_flight.len()
    }

    /// Whether everything is committed.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of fresh bytes.
    pub fn fresh_len(&self) -> u64 {
        self.fresh.len() + self.gathered.len() as u64
    }

    /// Returns the number of bytes in flight.
    pub fn in_flight_len(&self) -> u64 {
        self.in_flight.len()
    }

    /// Returns the end offset of the buffered data.
    pub fn end(&self) -> u64 {
        let gathered = match self.gathered.len() as u64 {
            0 => 0,
            len => self.gathered_at + len,
        };
        gathered.max(self.fresh.end()).max(self.in_flight.end())
    }

    /// Buffers a write.
    pub fn write(&mut self, offset: u64, bytes: Bytes) {
        if bytes.is_empty() {
            return;
        }
        let follows = self.gathered_at + self.gathered.len() as u64 == offset;
        if !follows || self.gathered.len() + bytes.len() > GATHER_LEN {
            self.flush_gathered();
        }
        if bytes.len() >= KEPT_LEN_MIN {
            self.flush_gathered();
            self.fresh.put(offset, bytes);
            return;
        }
        if self.gathered.is_empty() {
            self.gathered_at = offset;
        }
        self.gathered.extend_from_slice(&bytes);
    }

    /// Turns the coalesced writes into an ordinary fresh piece.
    fn flush_gathered(&mut self) {
        if !self.gathered.is_empty() {
            // Avoid `split`, which would keep the buffer's full capacity for as long as the file is open.
            let bytes = std::mem::take(&mut self.gathered).freeze();
            self.fresh.put(self.gathered_at, bytes);
        }
    }

    /// Returns the newest buffered data within a range, in order.
    pub fn read(&mut self, range: &Range<u64>) -> Vec<(u64, Bytes)> {
        self.flush_gathered();
        if !self.in_flight.overlaps(range) {
            return self.fresh.range(range);
        }
        let mut newest = Overlay::default();
        let in_flight = self.in_flight.range(range).into_iter();
        for (offset, bytes) in in_flight.chain(self.fresh.range(range)) {
            newest.put(offset, bytes);
        }
        newest.range(range)
    }

    /// Returns the contiguous runs of fresh data that are at least `least` bytes long.
    pub fn runs(&mut self, least: u64) -> Vec<Range<u64>> {
        self.flush_gathered();
        let mut runs = self.fresh.runs();
        runs.retain(|run| run.end - run.start >= least);
        runs
    }

    /// Returns whether any data in a range is in flight, so that fresh data there must wait.
    pub fn is_in_flight(&self, range: &Range<u64>) -> bool {
        self.in_flight.overlaps(range)
    }

    /// Marks the fresh data of a range as in flight and returns it. No data in the range may be in flight already.
    pub fn send(&mut self, range: &Range<u64>) -> Vec<(u64, Bytes)> {
        let pieces = self.fresh.range(range);
        self.fresh.remove(range);
        for (offset, bytes) in &pieces {
            self.in_flight.put(*offset, bytes.clone());
        }
        pieces
    }

    /// Returns the data in flight within a range, in order, so that it can be rewritten after a lost session.
    pub fn in_flight(&self, range: &Range<u64>) -> Vec<(u64, Bytes)> {
        self.in_flight.range(range)
    }

    /// Returns the ranges that are in flight, and the other buffered ranges.
    pub fn places(&mut self) -> (Vec<Range<u64>>, Vec<Range<u64>>) {
        self.flush_gathered();
        let in_flight = self.in_flight.runs();
        let mut others = self.fresh.clone();
        in_flight.iter().for_each(|run| others.remove(run));
        (in_flight, others.runs())
    }

    /// Drops the data in flight within a committed range.
    pub fn handle_committed(&mut self, range: &Range<u64>) {
        self.in_flight.remove(range);
    }

    /// Makes the data in flight fresh again, except where it was overwritten since. It must not have been committed.
    pub fn requeue(&mut self) {
        let newer = std::mem::replace(&mut self.fresh, std::mem::take(&mut self.in_flight));
        for (offset, bytes) in newer.range(&(0..u64::MAX)) {
            self.fresh.put(offset, bytes);
        }
    }

    /// Drops the fresh data within a range.
    pub fn discard_fresh(&mut self, range: &Range<u64>) {
        self.flush_gathered();
        self.fresh.remove(range);
    }

    /// Drops all buffered data.
    pub fn discard(&mut self) {
        *self = Dirty::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    type Sent = (Range<u64>, Vec<(u64, Bytes)>);

    /// The reference model: the file as a vector of bytes.
    #[derive(Debug, Default)]
    struct Model {
        /// The contents including all writes.
        newest: Vec<Option<u8>>,
        committed: Vec<Option<u8>>,
        /// The data in flight, in commit order.
        on_the_way: Vec<Sent>,
    }

    fn lay(over: &mut Vec<Option<u8>>, offset: u64, bytes: &[u8]) {
        let end = offset as usize + bytes.len();
        if over.len() < end {
            over.resize(end, None);
        }
        for (at, byte) in bytes.iter().enumerate() {
            over[offset as usize + at] = Some(*byte);
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        Write(u64, usize, u8),
        HandOn(u64),
        Commit,
        Requeue,
        Read(u64, u64),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            4 => (0u64..200, 1usize..40, any::<u8>()).prop_map(|(at, len, fill)| Step::Write(at, len, fill)),
            1 => (1u64..30).prop_map(Step::HandOn),
            1 => Just(Step::Commit),
            1 => Just(Step::Requeue),
            2 => (0u64..240, 1u64..80).prop_map(|(at, len)| Step::Read(at, len)),
        ];
        proptest::collection::vec(step, 1..80)
    }

    proptest! {
        #[test]
        fn the_latest_write_is_read_and_is_committed_last(steps in steps()) {
            let (mut dirty, mut model) = (Dirty::default(), Model::default());
            for (count, step) in steps.into_iter().enumerate() {
                match step {
                    Step::Write(offset, len, fill) => {
                        // Each write has distinct contents.
                        let bytes = vec![fill ^ count as u8; len];
                        lay(&mut model.newest, offset, &bytes);
                        dirty.write(offset, bytes.into());
                    }
                    Step::HandOn(least) => {
                        for run in dirty.runs(least) {
                            if !dirty.is_in_flight(&run) {
                                let pieces = dirty.send(&run);
                                model.on_the_way.push((run, pieces));
                            }
                        }
                    }
                    Step::Requeue => {
                        model.on_the_way.clear();
                        dirty.requeue();
                    }
                    Step::Commit => {
                        for (run, pieces) in model.on_the_way.drain(..) {
                            for (offset, bytes) in pieces {
                                lay(&mut model.committed, offset, &bytes);
                            }
                            dirty.handle_committed(&run);
                        }
                    }
                    Step::Read(offset, len) => {
                        let range = offset..offset + len;
                        let mut seen = model.committed.clone();
                        for (at, bytes) in dirty.read(&range) {
                            prop_assert!(at >= range.start && at + bytes.len() as u64 <= range.end);
                            lay(&mut seen, at, &bytes);
                        }
                        for at in range {
                            let of = |bytes: &Vec<Option<u8>>| bytes.get(at as usize).copied().flatten();
                            prop_assert_eq!(of(&seen), of(&model.newest), "at {}", at);
                        }
                    }
                }
                let end = model.newest.len() as u64;
                let committed = model.committed.len() as u64;
                prop_assert_eq!(dirty.end().max(committed), end.max(committed));
            }
            // Finally, commit everything, oldest first.
            while !dirty.is_empty() {
                for (run, pieces) in model.on_the_way.drain(..) {
                    for (offset, bytes) in pieces {
                        lay(&mut model.committed, offset, &bytes);
                    }
                    dirty.handle_committed(&run);
                }
                for run in dirty.runs(1) {
                    prop_assert!(!dirty.is_in_flight(&run));
                    let pieces = dirty.send(&run);
                    model.on_the_way.push((run, pieces));
                }
            }
            prop_assert_eq!(model.committed, model.newest);
        }
    }
}
