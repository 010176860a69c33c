//! Reads a range of a file sequentially, with read-ahead.

use super::extents::Segment;
use super::gather::Gather;
use super::progress::Progress;
use super::read_window::{ReadWindow, WINDOW_LEN};
use super::reader::{Loaded, Reader};
use super::source::Piece;
use crate::data::fragments::scheme_of;
use crate::data::paths::read_queue::Ticket;
use bytes::{Bytes, BytesMut};
use quarry_common::erasure::Scheme;
use quarry_common::error::{Code, Error, Result};
use quarry_common::task::{self, BoxFuture};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio_util::task::AbortOnDropHandle;

/// The unit of read-ahead. Each unit is read from one replica.
pub(super) const UNIT_LEN: u64 = 1 << 20;

/// The limit on a unit of an erasure-coded chunk. It is below the window, so that two units are in flight.
const CODED_UNIT_LEN_MAX: u32 = (WINDOW_LEN * 3 / 4) as u32;

/// Minimum share of the window per piece. This bounds the number of pieces in flight for a log of short records.
const PIECE_COST_MIN: u64 = 64 << 10;

/// A read of this length uses all replicas of its chunks. A shorter one is not worth more connections.
pub(super) const LONG_LEN_MIN: u64 = 2 * WINDOW_LEN;

/// Zeros for holes.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Returns the length of the read-ahead unit at `offset` of a chunk.
///
/// A unit of an erasure-coded chunk is divided among k disks, so it is longer. It ends with a stripe, so that decoding
/// fetches no cell twice.
fn unit_len(scheme: Option<Scheme>, offset: u32) -> u32 {
    let Some(scheme) = scheme else {
        return UNIT_LEN as u32;
    };
    let len = CODED_UNIT_LEN_MAX.min(scheme.data() as u32 * UNIT_LEN as u32);
    len - len % scheme.stripe_len() - offset % scheme.stripe_len()
}

/// A piece in the read-ahead window.
enum ReadAhead {
    /// A hole or inline data, which needs no dataserver.
    Here(Loaded),
    Loading(AbortOnDropHandle<Result<Loaded>>),
    /// The only piece that is left, with its offset. Nothing runs beside it, so it needs no task.
    Last(u64, PendingLoad),
}

/// A load that has not started yet: one segment, or several that are fetched together.
enum PendingLoad {
    One(Segment),
    Many(Gather),
}

impl PendingLoad {
    fn load(self, reader: Arc<Reader>, offset: u64) -> BoxFuture<'static, Result<Loaded>> {
        match self {
            PendingLoad::One(segment) => reader.load(offset, segment),
            PendingLoad::Many(gather) => reader.load_many(offset, gather),
        }
    }
}

/// Reads a range of a file sequentially, with read-ahead. Dropping it cancels the reads in flight.
pub struct SequentialReader {
    reader: Arc<Reader>,
    /// The range that has not been requested yet.
    rest: Range<u64>,
    start: u64,
    in_flight: VecDeque<(u64, ReadAhead)>,
    in_flight_len: u64,
    window: Box<ReadWindow>,
    here: VecDeque<Piece>,
}

impl SequentialReader {
    /// Creates a reader for `range`. Reading stops early at the end of the file.
    pub fn new(reader: Arc<Reader>, range: Range<u64>) -> SequentialReader {
        SequentialReader {
            reader,
            start: range.start,
            rest: range,
            in_flight: VecDeque::new(),
            in_flight_len: 0,
            window: Box::new(ReadWindow::new(Instant::now())),
            here: VecDeque::new(),
        }
    }

    /// Moves the end of the range further, and keeps the window that has been reached.
    #[doc(hidden)]
    pub fn extend_to(&mut self, end: u64) {
        self.rest.end = self.rest.end.max(end);
    }

    #[inline(never)]
    fn read_ahead(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            while !self.rest.is_empty() && self.in_flight_len < self.window.limit() {
                let offset = self.rest.start;
                let left = self.rest.end - offset;
                let Some((segment, window)) = self.reader.locate(offset, left).await? else {
                    // The end of the file.
                    self.rest.end = offset;
                    break;
                };
                let (len, held_len, in_flight) = match segment {
                    // A hole takes no memory, whatever its length.
                    Segment::Hole(len) => (len, 0, ReadAhead::Here(Loaded::Zeros(len))),
                    Segment::Inline(bytes) => {
                        let len = bytes.len() as u64;
                        (len, len, ReadAhead::Here(Loaded::Data(vec![bytes])))
                    }
                    Segment::Chunk(mut range) => {
                        let gather = Gather::consecutive(&window, offset, left, UNIT_LEN);
                        let (len, fetches, pending) = if let Some(gather) = gather {
                            (
                                gather.data_len(),
                                gather.fetches(),
                                PendingLoad::Many(gather),
                            )
                        } else {
                            let map = self.reader.context.shared.data.map.get();
                            let scheme = scheme_of(&map, range.pool);
                            range.len = range.len.min(unit_len(scheme, range.offset));
                            range.is_batched = !self.in_flight.is_empty();
                            let is_long = self.rest.end.min(window.size).saturating_sub(self.start)
                                >= LONG_LEN_MIN;
                            range.ticket = is_long.then(Ticket::next);
                            (
                                u64::from(range.len),
                                1,
                                PendingLoad::One(Segment::Chunk(range)),
                            )
                        };
                        let in_flight = if len == left && self.in_flight.is_empty() {
                            ReadAhead::Last(offset, pending)
                        } else {
                            let load = task::spawn(pending.load(self.reader.clone(), offset));
                            ReadAhead::Loading(AbortOnDropHandle::new(load))
                        };
                        (len, len.max(fetches * PIECE_COST_MIN), in_flight)
                    }
                };
                self.rest.start += len;
                let cost = held_len.max(PIECE_COST_MIN);
                self.in_flight_len += cost;
                self.in_flight.push_back((cost, in_flight));
            }
            Ok(())
        })
    }

    /// Returns the next piece, or `None` at the end.
    ///
    /// # Errors
    /// Same as [`Reader::read_at`].
    pub async fn next(&mut self) -> Result<Option<Piece>> {
        loop {
            if let Some(piece) = self.here.pop_front() {
                return Ok(Some(piece));
            }
            self.read_ahead().await?;
            let Some((cost, in_flight)) = self.in_flight.pop_front() else {
                return Ok(None);
            };
            let asked_at = Instant::now();
            let loaded = match in_flight {
                ReadAhead::Here(loaded) => loaded,
                ReadAhead::Last(offset, pending) => {
                    pending.load(self.reader.clone(), offset).await?
                }
                ReadAhead::Loading(load) => load
                    .await
                    .map_err(|error| Error::bug("a read-ahead task failed").with_source(error))??,
            };
            self.in_flight_len -= cost;
            let budget = &self.reader.context.shared.budget;
            let now = Instant::now();
            self.window
                .handle_consumed(cost, now - asked_at, now, budget);
            match loaded {
                Loaded::Zeros(len) => return Ok(Some(Piece::Zeros(len))),
                Loaded::Data(pieces) => self.here.extend(pieces.into_iter().map(Piece::Data)),
            }
        }
    }

    /// Returns the next `len` bytes, with holes as zeros, or fewer at the end.
    ///
    /// # Errors
    /// Same as [`SequentialReader::next`].
    #[doc(hidden)]
    pub async fn next_bytes(&mut self, len: usize) -> Result<Bytes> {
        let mut bytes = BytesMut::new();
        while bytes.len() < len
            && let Some(piece) = self.next().await?
        {
            let missing = len - bytes.len();
            match piece {
                Piece::Data(mut data) => {
                    if data.len() > missing {
                        self.here.push_front(Piece::Data(data.split_off(missing)));
                    }
                    if data.len() == len {
                        return Ok(data);
                    }
                    bytes.reserve(missing.min(WINDOW_LEN as usize));
                    bytes.extend_from_slice(&data);
                }
                Piece::Zeros(count) => {
                    let taken = count.min(missing as u64);
                    if count > taken {
                        self.here.push_front(Piece::Zeros(count - taken));
                    }
                    bytes.resize(bytes.len() + taken as usize, 0);
                }
            }
        }
        Ok(bytes.freeze())
    }

    /// Writes the rest of the range to `writer`, with holes as zeros, and returns the number of bytes written.
    ///
    /// # Errors
    /// Same as [`SequentialReader::next`], and the errors of `writer`.
    pub async fn write_to(
        mut self,
        writer: &mut (impl AsyncWrite + Unpin + Send),
        progress: Option<&Arc<Progress>>,
    ) -> Result<u64> {
        let mut written = 0;
        let failed = |error: std::io::Error| {
            let errno = error.kind();
            let text = format!("cannot write the output: {error}");
            let code = match errno {
                std::io::ErrorKind::StorageFull => Code::ClusterFull,
                _ => Code::Io,
            };
            Error::new(code, text).with_source(error)
        };
        while let Some(piece) = self.next().await? {
            let len = match piece {
                Piece::Data(bytes) => {
                    writer.write_all(&bytes).await.map_err(failed)?;
                    bytes.len() as u64
                }
                Piece::Zeros(len) => {
                    let mut left = len;
                    while left > 0 {
                        let now = left.min(ZEROS.len() as u64);
                        let zeros = &ZEROS[..now as usize];
                        writer.write_all(zeros).await.map_err(failed)?;
                        left -= now;
                    }
                    len
                }
            };
            written += len;
            if let Some(progress) = progress {
                Progress::add(&progress.bytes, len);
            }
        }
        writer.flush().await.map_err(failed)?;
        Ok(written)
    }
}
