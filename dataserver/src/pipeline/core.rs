//! The state machine of one pipeline hop, without IO.
//!
//! It tracks three positions in the chunk: *received*, *durable* on this disk, and *acknowledged*
//! to the previous hop. `durable <= received`, and `acknowledged` exceeds neither `durable` nor
//! what the next member has acknowledged. [`super::hop`] reads the streams, calls the `handle_*`
//! functions in event order and executes the actions that they return.

use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, DiskId, Epoch, PoolId};
use quarry_common::limits::FLUSHES_MAX;
use quarry_common::token::receipt::Durable;
use quarry_common::token::{Key, MemberMac};
use quarry_common::wire::data::WriteReply;
use quarry_common::wire::data::frame::{Head, parts};
use quarry_common::{Code, Error, Result, invariant};
use std::collections::VecDeque;
use std::time::Duration;

/// This hop's position in a chunk's pipeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HopPosition {
    /// The pool.
    pub pool: PoolId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The epoch of the placement group under which the chunk is written.
    pub epoch: Epoch,
    /// The local disk.
    pub disk: DiskId,
    /// The downstream members, in pipeline order.
    pub after: Vec<DiskId>,
    /// The maximum length of the chunk.
    pub capacity: u32,
}

/// A flush or seal: all data up to this point must become durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyncPoint {
    /// Bytes from the start of the chunk.
    pub len: u32,
    /// The CRC of the first `len` bytes.
    pub crc: Crc,
    /// Whether the chunk ends here.
    pub seal: bool,
}

/// An action for the IO layer. Actions must be executed in order.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Append the frame that was just verified to the chunk on disk.
    Append,
    /// Send the point to the next member.
    Forward(SyncPoint),
    /// Make everything up to the point durable, then call [`Core::handle_durable`].
    Sync(SyncPoint),
    /// Acknowledge to the previous hop that the point is durable on this disk and on all downstream members.
    Acknowledge {
        /// The acknowledged point.
        point: SyncPoint,
        /// The MACs of this member and of all downstream members.
        macs: Vec<MemberMac>,
    },
    /// Report the failure to the previous hop, and close the streams.
    Fail {
        /// The member that failed, if it is known.
        disk: Option<DiskId>,
        /// The cause.
        error: Error,
    },
    /// Close the stream, because the seal has been acknowledged.
    Finish,
}

/// The right to acknowledge at this moment. It holds the signing key if the dataserver has a lease
/// and knows no newer epoch of the chunk's placement group, and otherwise the reason for refusing.
pub type AckPermit = Result<Key>;

/// A sync point in progress.
#[derive(Debug)]
struct Pending {
    point: SyncPoint,
    durable: bool,
    /// The MACs of the downstream members, once they have acknowledged the point. At the tail it starts as an empty
    /// list.
    words: Option<Vec<MemberMac>>,
}

/// The state machine of one hop.
#[derive(Debug)]
pub struct Core {
    place: HopPosition,
    received: u32,
    crc: Crc,
    durable: u32,
    acknowledged: u32,
    /// Points that are not acknowledged, oldest first.
    pending: VecDeque<Pending>,
    /// The length of the data frame whose header was accepted and whose data is still arriving.
    expected: Option<u32>,
    flushes: u32,
    /// A seal was received.
    sealing: bool,
    /// The write has failed or finished, and further events are ignored.
    over: bool,
}

impl Core {
    /// A hop that has received nothing.
    pub fn new(place: HopPosition) -> Core {
        Core {
            place,
            received: 0,
            crc: Crc::default(),
            durable: 0,
            acknowledged: 0,
            pending: VecDeque::new(),
            expected: None,
            flushes: 0,
            sealing: false,
            over: false,
        }
    }

    /// This hop's position in the pipeline.
    pub fn place(&self) -> &HopPosition {
        &self.place
    }

    /// Bytes that arrived and were checked.
    pub fn received(&self) -> u32 {
        self.received
    }

    /// Bytes that are on this disk's stable storage.
    pub fn durable(&self) -> u32 {
        self.durable
    }

    /// Bytes acknowledged to the previous hop as durable on this disk and on all downstream members.
    pub fn acknowledged(&self) -> u32 {
        self.acknowledged
    }

    /// Whether the write has failed or finished.
    pub fn is_over(&self) -> bool {
        self.over
    }

    /// Whether a sync point is still unacknowledged.
    pub fn is_waiting(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Whether the chunk has data, all of it is acknowledged, and no more is arriving.
    pub(super) fn is_idle(&self) -> bool {
        self.received > 0
            && self.acknowledged == self.received
            && self.expected.is_none()
            && !self.is_waiting()
    }

    /// Whether the hop accepts more frames. It accepts none after a seal or a failure.
    pub fn takes_frames(&self) -> bool {
        !self.over && !self.sealing
    }

    /// Handles a frame header. If a data header is accepted, its data must follow.
    pub fn handle_head(&mut self, head: Head) -> Vec<Action> {
        if self.over {
            return Vec::new();
        }
        if self.sealing {
            return self.refuse(Error::malformed("received a frame after the seal"));
        }
        match head {
            Head::Data { offset, len } => self.handle_data_head(offset, len),
            Head::Flush { len, crc } => self.handle_point(SyncPoint {
                len,
                crc,
                seal: false,
            }),
            Head::Seal { len, crc } => self.handle_point(SyncPoint {
                len,
                crc,
                seal: true,
            }),
        }
    }

    fn handle_data_head(&mut self, offset: u32, len: u32) -> Vec<Action> {
        if offset != self.received {
            let text = format!(
                "a frame starts at chunk offset {offset}, expected {}",
                self.received
            );
            return self.refuse(Error::malformed(text));
        }
        if len > self.place.capacity.saturating_sub(offset) {
            let text = format!(
                "{len} bytes at offset {offset} exceed the announced chunk size of {} bytes",
                self.place.capacity
            );
            return self.refuse(Error::malformed(text));
        }
        self.expected = Some(len);
        Vec::new()
    }

    /// Handles the data for the latest header. The caller has verified it against `crcs`.
    pub fn handle_data(&mut self, crcs: &[Crc]) -> Vec<Action> {
        if self.over {
            return Vec::new();
        }
        let Some(len) = self.expected.take() else {
            return self.refuse(Error::bug("received data without a frame header"));
        };
        for (part_len, crc) in parts(self.received, len).zip(crcs) {
            self.crc = self.crc.then(*crc, part_len as u64);
        }
        self.received += len;
        if let Err(error) = invariant::check(
            self.received <= self.place.capacity,
            "a chunk stays within its capacity",
        ) {
            return self.refuse(error);
        }
        vec![Action::Append]
    }

    fn handle_point(&mut self, point: SyncPoint) -> Vec<Action> {
        if (point.len, point.crc) != (self.received, self.crc) {
            let text = format!(
                "a sync expects {} bytes with CRC {:?}, but {} bytes with CRC {:?} were received",
                point.len, point.crc, self.received, self.crc
            );
            return self.refuse(Error::new(Code::DamagedOnTheWay, text));
        }
        if point.seal {
            self.sealing = true;
        } else if self.flushes == FLUSHES_MAX {
            let text = format!(
                "chunk {} has reached the limit of {FLUSHES_MAX} flushes: seal it and continue in a new chunk",
                self.place.chunk
            );
            return self.refuse(Error::new(Code::FlushesUsedUp, text));
        } else {
            self.flushes += 1;
        }
        let tail = self.place.after.is_empty();
        self.pending.push_back(Pending {
            point,
            durable: false,
            words: tail.then(Vec::new),
        });
        debug_assert!(
            self.pending.len() <= FLUSHES_MAX as usize + 1,
            "the pending syncs are bounded"
        );
        if tail {
            vec![Action::Sync(point)]
        } else {
            vec![Action::Forward(point), Action::Sync(point)]
        }
    }

    /// Handles the completion of the oldest outstanding local sync.
    pub fn handle_durable(&mut self, standing: &AckPermit) -> Vec<Action> {
        if self.over {
            return Vec::new();
        }
        let Some(first) = self.pending.iter_mut().find(|pending| !pending.durable) else {
            return self.refuse(Error::bug("a sync completed that was not requested"));
        };
        first.durable = true;
        if let Err(error) = invariant::check(
            (self.durable..=self.received).contains(&first.point.len),
            "syncs complete in order, and cover only received bytes",
        ) {
            return self.refuse(error);
        }
        self.durable = first.point.len;
        self.acknowledge(standing)
    }

    /// Handles a reply from the next member.
    pub fn handle_reply(&mut self, reply: WriteReply, standing: &AckPermit) -> Vec<Action> {
        if self.over {
            return Vec::new();
        }
        let next = self.place.after.first().copied();
        let (len, crc, sealed, macs) = match reply {
            WriteReply::Ack {
                len,
                crc,
                sealed,
                macs,
            } => (len, crc, sealed, macs),
            WriteReply::Failed { disk, error } => return self.fail(disk.or(next), error),
        };
        let point = SyncPoint {
            len,
            crc,
            seal: sealed,
        };
        let speakers = macs.iter().map(|word| word.disk);
        let complete = speakers.eq(self.place.after.iter().copied());
        let due = self
            .pending
            .iter_mut()
            .find(|pending| pending.words.is_none());
        match due {
            Some(due) if due.point == point && complete => {
                due.words = Some(macs);
                self.acknowledge(standing)
            }
            _ => {
                let text = format!(
                    "unexpected acknowledgement from the next member: {len} bytes with {} signatures",
                    macs.len()
                );
                self.fail(next, Error::malformed(text))
            }
        }
    }

    /// Handles a local failure: a disk error, a checksum mismatch or an invalid frame.
    pub fn handle_failure(&mut self, error: Error) -> Vec<Action> {
        self.refuse(error)
    }

    /// Handles the failure or end of the stream to the next member. The end is expected once that member has
    /// acknowledged the seal, even if the local sync is still running.
    pub fn handle_next_lost(&mut self, error: Error) -> Vec<Action> {
        let answered = |pending: &Pending| pending.words.is_some();
        if self.sealing && self.pending.iter().all(answered) {
            return Vec::new();
        }
        let next = self.place.after.first().copied();
        self.fail(next, error)
    }

    /// Handles a timeout after `so_long` without events.
    pub fn handle_silence(&mut self, so_long: Duration) -> Vec<Action> {
        let silent = |what: &str| {
            let text = format!("{what} for {} s", so_long.as_secs());
            Error::new(Code::Disconnected, text)
        };
        match self.pending.front() {
            None => self.refuse(silent("the writer sent nothing")),
            Some(pending) if !pending.durable => self.refuse(silent("the disk did not sync")),
            Some(_) => self.handle_next_lost(silent("the next member did not reply")),
        }
    }

    /// Acknowledges, in order, every point that is durable on this disk and on all downstream members.
    ///
    /// `standing` repeats the lease and epoch checks that were made on arrival. A member that has been replaced since
    /// then must not sign for data that its substitute lacks.
    fn acknowledge(&mut self, standing: &AckPermit) -> Vec<Action> {
        let mut actions = Vec::new();
        let ready = |pending: &Pending| pending.durable && pending.words.is_some();
        while self.pending.front().is_some_and(ready) {
            let Some(Pending { point, words, .. }) = self.pending.pop_front() else {
                break;
            };
            let key = match standing {
                Ok(key) => key,
                Err(error) => {
                    actions.extend(self.refuse(error.clone()));
                    return actions;
                }
            };
            let durable = Durable {
                pool: self.place.pool,
                chunk: self.place.chunk,
                epoch: self.place.epoch,
                len: point.len,
                crc: point.crc,
            };
            let mut macs = vec![durable.sign(key, self.place.disk)];
            macs.extend(words.into_iter().flatten());
            if let Err(error) = self.check_acknowledgement(point, &macs) {
                actions.extend(self.refuse(error));
                return actions;
            }
            self.acknowledged = point.len;
            actions.push(Action::Acknowledge { point, macs });
            if point.seal {
                self.over = true;
                actions.push(Action::Finish);
            }
        }
        actions
    }

    fn check_acknowledgement(&self, point: SyncPoint, macs: &[MemberMac]) -> Result<()> {
        invariant::check(
            (self.acknowledged..=self.durable).contains(&point.len),
            "acknowledgements are in order, and cover only durable bytes",
        )?;
        invariant::check(
            macs.len() == 1 + self.place.after.len(),
            "every downstream member has signed",
        )?;
        invariant::check(
            !point.seal || (self.pending.is_empty() && point.len == self.received),
            "a seal covers the whole chunk",
        )
    }

    fn refuse(&mut self, error: Error) -> Vec<Action> {
        self.fail(Some(self.place.disk), error)
    }

    fn fail(&mut self, disk: Option<DiskId>, error: Error) -> Vec<Action> {
        if self.over {
            return Vec::new();
        }
        self.over = true;
        vec![Action::Fail { disk, error }]
    }
}

#[allow(deprecated)]
pub use crate::deprecated::{Place, Point, Standing};

#[cfg(test)]
mod tests;
