//! Appends entries and cuts to the archive. Every function blocks.
//!
//! A round is [`Writer::prepare`], the cut, [`Writer::begin`], any number of [`Writer::append`], and [`Writer::commit`].
//! A segment is given up after its first error, and the next round begins another at the last synced cut.

use super::segment::{Chain, DIRECTORY, End, KIND, Record, Segment};
use super::{Cut, History, Position, prune};
use crate::recovery::frames::FrameWriter;
use crate::recovery::{failed, store};
use bytes::Bytes;
use quarry_common::durable::sync_directory;
use quarry_common::ids::ShardId;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::protection::PublicKey;
use quarry_common::{Error, Result, codec, invariant};
use std::fs::OpenOptions;
use std::io::{self, Seek};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

/// A segment ends with the first cut after this many bytes.
const SEGMENT_LEN: u64 = 64 << 20;

/// The segments that one round deletes, so that pruning does not delay the next cut.
const DELETES_MAX: usize = 8;

/// Where and how the archive is written.
#[derive(Clone)]
pub(crate) struct Destination {
    /// The directory of the checkpoints.
    pub(crate) dir: PathBuf,
    pub(crate) history: History,
    /// When the schedule was set.
    pub(crate) set_at: Nanos,
    pub(crate) key: Option<PublicKey>,
}

/// The logs of the shards' leaders at one moment.
#[derive(Clone)]
pub(crate) struct Logs {
    /// The oldest entries that have not been purged.
    pub(crate) first: Position,
    /// Where they ended some seconds ago. A chain that starts here overlaps that of the previous leader.
    pub(crate) recent: Position,
    /// Where they end.
    pub(crate) cut: Cut,
}

/// One leader's writer.
pub(crate) struct Writer {
    to: Destination,
    /// The last cut that is known to be in the directory, and its segment.
    last: Option<(Segment, End)>,
    open: Option<OpenSegment>,
    /// A checkpoint that the chain continues.
    base: Option<PathBuf>,
    expired: Vec<Segment>,
}

struct OpenSegment {
    segment: Segment,
    frames: FrameWriter,
    chain: Chain,
    written: Position,
    has_cut: bool,
}

impl Drop for OpenSegment {
    fn drop(&mut self) {
        // Otherwise every attempt on a full disk would leave a file.
        if !self.has_cut {
            self.segment.remove().ok();
        }
    }
}

impl Writer {
    pub(crate) fn new(to: Destination) -> Writer {
        Writer {
            to,
            last: None,
            open: None,
            base: None,
            expired: Vec::new(),
        }
    }

    /// Returns where the archive ends. This precedes the cut, which therefore cannot be behind another leader's.
    pub(crate) fn prepare(&mut self) -> Result<Option<Position>> {
        let is_whole = |(segment, end): &(Segment, End)| segment.file_len() >= Some(end.len);
        if !self.last.as_ref().is_some_and(is_whole) {
            (self.last, self.open, self.base) = (None, None, None);
            let segments = Segment::of_history(&self.to.dir, self.to.history)?;
            let newest_first = segments.into_iter().rev();
            self.last = newest_first
                .filter_map(|segment| segment.end().map(|end| (segment, end)))
                .find(is_whole);
        }
        Ok(self.last.as_ref().map(|(_, end)| end.cut.position.clone()))
    }

    /// Returns the first entries that the archive lacks, or `None` if it has the cut already.
    pub(crate) fn begin(&mut self, logs: &Logs) -> Result<Option<Position>> {
        let mut chain = Chain {
            set_at: self.to.set_at,
            start: logs.recent.clone(),
            not_before: Nanos(0),
        };
        let mut start = logs.recent.clone();
        match self.last.as_ref().map(|(_, end)| end) {
            Some(end) if !logs.cut.position.reaches(&end.cut.position) => {
                tracing::warn!(
                    "the metadata archive in {} is ahead of the Raft log, which must have been rolled back: \
                     renaming its files to *.abandoned",
                    self.to.dir.display()
                );
                self.open = None;
                let segments = Segment::of_history(&self.to.dir, self.to.history)?;
                segments.iter().try_for_each(Segment::set_aside)?;
                chain.not_before = logs.cut.time;
            }
            Some(end) if end.chain.set_at != self.to.set_at => {}
            Some(end) if end.cut.position == logs.cut.position => return Ok(None),
            Some(end) if end.cut.position.reaches(&logs.first) => {
                (chain, start) = (end.chain.clone(), end.cut.position.clone());
            }
            _ => {}
        }
        self.open.take_if(|open| !open.written.reaches(&logs.first));
        if self.open.is_none() {
            self.base = None;
            let created = self.create(chain, start);
            self.open = Some(created.map_err(|error| self.unwritten(error))?);
        }
        Ok(self.open.as_ref().map(|open| open.written.clone()))
    }

    fn create(&self, chain: Chain, start: Position) -> io::Result<OpenSegment> {
        let archive = self.to.dir.join(DIRECTORY);
        store::create_private(&self.to.dir)?;
        store::create_private(&archive)?;
        let segment = Segment::new(&self.to.dir, self.to.history, &start);
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&segment.path)?;
        let frames = FrameWriter::new(file, &KIND, self.to.key.as_ref(), &[]);
        let mut open = OpenSegment {
            frames: frames.inspect_err(|_| drop(segment.remove()))?,
            segment,
            chain,
            written: start,
            has_cut: false,
        };
        open.frames
            .append(&codec::encode(&Record::Head(self.to.history)))?;
        sync_directory(&archive)?;
        Ok(open)
    }

    /// Appends the next entries of a shard.
    pub(crate) fn append(&mut self, shard: ShardId, entries: Vec<Bytes>) -> Result<()> {
        self.write(|open| {
            let first = open.written.get(shard);
            open.written.advance(shard, first + entries.len() as u64);
            open.frames.append(&codec::encode(&Record::Entries {
                shard,
                first,
                entries,
            }))
        })
    }

    /// Appends a cut, and makes it durable.
    pub(crate) fn commit(&mut self, cut: Cut) -> Result<()> {
        let (segment, end) = self.write(|open| {
            invariant::check(
                open.written.reaches(&cut.position),
                "a cut follows the entries that it covers",
            )
            .map_err(io::Error::other)?;
            open.frames
                .append(&codec::encode(&Record::Cut(cut.clone())))?;
            open.frames.file.sync_data()?;
            let end = End {
                chain: open.chain.clone(),
                cut,
                len: open.frames.file.stream_position()?,
            };
            open.segment.write_end(&end)?;
            open.has_cut = true;
            Ok((open.segment.clone(), end))
        })?;
        if end.len >= SEGMENT_LEN {
            self.open = None;
        }
        self.last = Some((segment, end));
        Ok(())
    }

    fn write<T>(&mut self, write: impl FnOnce(&mut OpenSegment) -> io::Result<T>) -> Result<T> {
        let open = self.open.take();
        let mut open = open.ok_or_else(|| Error::bug("no archive file is open"))?;
        let value = write(&mut open).map_err(|error| self.unwritten(error))?;
        self.open = Some(open);
        Ok(value)
    }

    fn unwritten(&self, error: io::Error) -> Error {
        failed("write to", &self.to.dir.join(DIRECTORY), error)
    }

    /// Whether the newest checkpoint in the directory can be replayed to the last cut.
    pub(crate) fn has_base(&mut self) -> Result<bool> {
        let Some((_, End { chain, .. })) = &self.last else {
            return Ok(false);
        };
        if !self.base.as_ref().is_some_and(|path| path.exists()) {
            let newest = prune::bases(&self.to.dir, self.to.history)?.next();
            self.base = newest
                .filter(|base| {
                    base.position.reaches(&chain.start) && base.taken_at >= chain.not_before
                })
                .map(|base| base.path);
        }
        Ok(self.base.is_some())
    }

    /// Ends the segment after a new checkpoint, and finds the segments that have expired with it.
    pub(crate) fn rotate(&mut self) -> Result<()> {
        self.open = None;
        self.expired = prune::expired(&self.to.dir, self.to.history)?;
        // The next leader continues from this one.
        let last = self.last.as_ref().map(|(segment, _)| segment);
        self.expired.retain(|segment| Some(segment) != last);
        Ok(())
    }

    /// Deletes some of the expired segments, the oldest first.
    pub(crate) fn delete_expired(&mut self) -> Result<()> {
        let count = self.expired.len().min(DELETES_MAX);
        self.expired
            .drain(..count)
            .try_for_each(|segment| segment.remove())
    }
}
