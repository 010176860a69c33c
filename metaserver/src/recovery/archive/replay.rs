//! Applies the archive to a checkpoint. A first pass finds the last cut that can be reached, and a second applies the
//! entries before it. Segments may overlap, because a committed entry is the same under every leader.

use super::segment::{KIND, Record, Segment};
use super::{Anchor, Cut, History, Position};
use crate::recovery::frames::FrameReader;
use crate::recovery::{Header, Keyring, export, format, store};
use quarry_common::limits::SHARDS_MAX;
use quarry_common::time::Nanos;
use quarry_common::{Code, Error, Result, codec};
use quarry_metaserver_state::machine::apply::Machine;
use quarry_metaserver_store::{Apply, Kv, Recent};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// A gap does not matter if the last cut before it is this close to the requested time.
const CLOSE_ENOUGH: Duration = Duration::from_secs(1);

/// The result of replaying the archive in a restore.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ArchiveReport {
    /// The time of the checkpoint.
    pub checkpoint_at: Nanos,
    /// The log entries that were applied to it.
    pub entries: u64,
    /// Notes for the operator about the end of the archive.
    pub notes: Vec<String>,
}

/// The newest checkpoint in `dir` that is not after `time`, in the incarnation that was running then.
///
/// # Errors
/// `NotFound` if there is none; the directory cannot be listed.
pub fn checkpoint_before(dir: &Path, time: Nanos) -> Result<PathBuf> {
    let mut names = store::names(dir, store::PREFIX)?;
    names.retain(|name| name.ends_with(store::SUFFIX));
    let mut detail = String::new();
    for path in names.iter().rev().map(|name| dir.join(name)) {
        match format::label(&path) {
            Ok(label) if label.taken_at <= time => return Ok(path),
            Ok(label) => detail = format!(": the oldest is of {}", label.taken_at.timestamp()),
            Err(error) => tracing::warn!("skipping a checkpoint: {error}"),
        }
    }
    let text = format!(
        "{} has no checkpoint of {} or earlier{detail}",
        dir.display(),
        time.timestamp()
    );
    Err(Error::new(Code::NotFound, text))
}

/// The way from a checkpoint to a cut.
pub(in crate::recovery) struct Replay<'a> {
    keys: &'a Keyring,
    history: History,
    checkpoint_at: Nanos,
    start: Position,
    /// The entries up to here have been seen without a gap.
    seen: Position,
    /// The last cut that they reach, unless that is the checkpoint itself.
    pub(in crate::recovery) cut: Option<Cut>,
    /// The segments to apply, each with the length of its usable part.
    parts: Vec<(PathBuf, u64)>,
    notes: Vec<String>,
}

fn next_record(reader: &mut FrameReader) -> Result<Option<Record>> {
    let payload = reader.next_frame()?;
    payload
        .map(|payload| codec::decode("a record of the archive", &payload))
        .transpose()
}

impl<'a> Replay<'a> {
    /// Finds the last cut in `dir` that is not after `until`. Returns `None` if the checkpoint has no archive.
    ///
    /// # Errors
    /// The archive is known to go further, but has a gap, is damaged or cannot be decrypted.
    pub(in crate::recovery) fn plan(
        dir: &Path,
        checkpoint: &Header,
        until: Option<Nanos>,
        keys: &'a Keyring,
    ) -> Result<Option<Replay<'a>>> {
        let Some(Anchor { history, position }) = Anchor::of(checkpoint) else {
            return Ok(None);
        };
        let segments = Segment::of_history(dir, history)?;
        if segments.is_empty() {
            return Ok(None);
        }
        let mut replay = Replay {
            keys,
            history,
            checkpoint_at: checkpoint.taken_at,
            start: position.clone(),
            seen: position,
            cut: None,
            parts: Vec::new(),
            notes: Vec::new(),
        };
        let mut read = Vec::new();
        let mut has_passed = false;
        for segment in segments {
            if segment.ends_by(replay.position()) {
                continue;
            }
            // The end is read first, because a leader may still be appending.
            let end = segment.end();
            let mut len = 0;
            let scanned = replay.scan(&segment, until, &mut len);
            replay.parts.push((segment.path.clone(), len));
            has_passed = matches!(scanned, Ok(ControlFlow::Break(())));
            if has_passed {
                break;
            }
            read.push((segment, end, len, scanned.err()));
        }
        if until.is_some_and(|until| until.since(replay.time()) <= CLOSE_ENOUGH) {
            return Ok(Some(replay));
        }
        for (segment, end, len, error) in read {
            let is_garbled =
                |error: &Error| matches!(error.code, Code::ChecksumMismatch | Code::Invalid);
            let is_tail = error.as_ref().is_none_or(is_garbled);
            match (end, error) {
                // At most an unsynced tail is missing, or other segments have the same entries.
                (Some(end), _) if replay.position().reaches(&end.cut.position) => {}
                (Some(end), _) if is_tail && segment.file_len() < Some(end.len) => {
                    replay.notes.push(format!(
                        "{} is truncated: it once reached {}",
                        segment.path.display(),
                        end.cut.time.timestamp()
                    ));
                }
                (None, Some(_)) if is_tail => {
                    let path = segment.path.display();
                    replay
                        .notes
                        .push(format!("{path} is incomplete after byte {len}"));
                }
                (_, Some(error)) => return Err(replay.stopped_by(&error)),
                (_, None) => {}
            }
        }
        if until.is_some() && !has_passed {
            replay.notes.push("the archive has no later change".into());
        }
        Ok(Some(replay))
    }

    fn position(&self) -> &Position {
        self.cut.as_ref().map_or(&self.start, |cut| &cut.position)
    }

    fn time(&self) -> Nanos {
        self.cut.as_ref().map_or(self.checkpoint_at, |cut| cut.time)
    }

    fn stopped_by(&self, error: &Error) -> Error {
        let time = Nanos::from_parts(self.time().parts().0.saturating_add(1), 0).timestamp();
        let text = format!("{error}; to give up the later changes instead, pass --until {time}");
        Error::new(error.code, text)
    }

    /// Reads a segment, and breaks at a cut after `until`. `len` follows the end of the last usable record.
    fn scan(
        &mut self,
        segment: &Segment,
        until: Option<Nanos>,
        len: &mut u64,
    ) -> Result<ControlFlow<()>> {
        let gap = || {
            let text = format!(
                "the archive has a gap before {}: if other metaservers have checkpoint directories of their own, \
                 copy their files here",
                segment.path.display()
            );
            Error::new(Code::NotFound, text)
        };
        let mut reader = FrameReader::open(&segment.path, &KIND, self.keys)?;
        if !matches!(next_record(&mut reader)?, Some(Record::Head(found)) if found == self.history)
        {
            return Err(reader.damaged("it has no header of this incarnation"));
        }
        while let Some(record) = next_record(&mut reader)? {
            match record {
                Record::Entries {
                    shard,
                    first,
                    entries,
                } if shard.0 < SHARDS_MAX => {
                    if first > self.seen.get(shard) {
                        return Err(gap());
                    }
                    self.seen
                        .advance(shard, first.saturating_add(entries.len() as u64));
                }
                Record::Cut(cut) if cut.position.0.len() <= SHARDS_MAX as usize => {
                    if !self.seen.reaches(&cut.position) {
                        return Err(gap());
                    }
                    if cut.position.reaches(self.position()) && cut.position != *self.position() {
                        if until.is_some_and(|until| cut.time > until) {
                            return Ok(ControlFlow::Break(()));
                        }
                        self.cut = Some(cut);
                    }
                }
                _ => return Err(reader.damaged("invalid record")),
            }
            *len = reader.offset();
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Brings the checkpoint's states to the cut. There is one for each shard of the cut, and a later shard's is empty.
    pub(in crate::recovery) fn apply(&self, states: &[Arc<dyn Kv>]) -> Result<()> {
        let cached = states
            .iter()
            .map(|state| (Recent::new(Arc::clone(state)), Machine::new()));
        let shards: Vec<(Recent, Machine)> = cached.collect();
        let mut applied = self.start.clone();
        let goal = self.position();
        for (path, len) in self.parts.iter().filter(|(_, len)| *len > 0) {
            let mut reader = FrameReader::open(path, &KIND, self.keys)?;
            while reader.offset() < *len
                && let Some(record) = next_record(&mut reader)?
            {
                let Record::Entries {
                    shard,
                    first,
                    entries,
                } = record
                else {
                    continue;
                };
                for (index, entry) in (first..goal.get(shard)).zip(entries) {
                    if index != applied.get(shard) {
                        continue;
                    }
                    if !entry.is_empty() {
                        let (state, machine) = &shards[shard.0 as usize];
                        let (batch, _) = machine.apply(state, &entry).map_err(|error| {
                            error.context(format!(
                                "cannot apply entry {index} of shard {shard} in {}",
                                path.display()
                            ))
                        })?;
                        Kv::write(state, &batch)?;
                    }
                    applied.advance(shard, index + 1);
                }
            }
        }
        let versions = states.iter().map(|state| export::last_version(&**state));
        let versions = versions.collect::<Result<Vec<_>>>()?;
        if applied.reaches(goal) && self.cut.as_ref().is_none_or(|cut| cut.versions == versions) {
            return Ok(());
        }
        let text = "the archive does not continue the checkpoint: name the checkpoint's file to restore it alone";
        Err(Error::new(Code::ChecksumMismatch, text))
    }

    pub(in crate::recovery) fn report(&self) -> ArchiveReport {
        ArchiveReport {
            checkpoint_at: self.checkpoint_at,
            entries: self.position().total() - self.start.total(),
            notes: self.notes.clone(),
        }
    }
}
