//! The files of the archive.
//!
//! A segment is named `archive/quarry-CLUSTER-RESTORED-START-RANDOM.log`. `RESTORED` identifies the history, and `START`
//! counts the entries of all shards before it. Its frames are those of a checkpoint, and each holds a [`Record`].
//!
//! A metaserver cannot read an encrypted segment, so the file with the extension `end` has its [`End`] in clear text: a
//! little-endian XXH3-64 of the rest, a version byte, and the value. It is not synced, and may be outdated or missing.

use super::{Cut, History, Position};
use crate::recovery::frames::Kind;
use crate::recovery::{failed, store};
use bytes::Bytes;
use quarry_common::ids::{ClusterId, ShardId};
use quarry_common::time::Nanos;
use quarry_common::{Code, Result, codec};
use serde::{Deserialize, Serialize};
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_64;

/// The archive's name in the directory of the checkpoints.
pub(super) const DIRECTORY: &str = "archive";

pub(super) const KIND: Kind = Kind {
    magic: *b"QArc",
    noun: "archive file",
    remedy: "use another copy of it",
};

const END_VERSION: u8 = 1;

/// The payload of a frame.
#[derive(Serialize, Deserialize)]
pub(super) enum Record {
    /// The first record.
    Head(History),
    /// Consecutive committed entries. Those that concern only Raft are empty.
    Entries {
        shard: ShardId,
        first: u64,
        entries: Vec<Bytes>,
    },
    /// Follows all entries before the cut.
    Cut(Cut),
}

/// A sequence of segments without a gap, which several leaders may have written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Chain {
    /// When its schedule was set. Another schedule may have another key.
    pub(super) set_at: Nanos,
    pub(super) start: Position,
    /// Earlier checkpoints may be of a log that was rolled back.
    pub(super) not_before: Nanos,
}

/// How far a segment is known to be synced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct End {
    pub(super) chain: Chain,
    pub(super) cut: Cut,
    /// The length of the segment up to and including that cut.
    pub(super) len: u64,
}

/// The name of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Segment {
    pub(super) path: PathBuf,
    pub(super) restored_at: Nanos,
    /// [`Position::total`] of its start.
    pub(super) start: u64,
}

impl Segment {
    /// A new name. The random part keeps a deposed leader and its successor apart.
    pub(super) fn new(dir: &Path, history: History, start: &Position) -> Segment {
        let restored_at = history.restored_at;
        let start = start.total();
        let name = format!(
            "{}{:016x}-{start:016x}-{:08x}.log",
            store::prefix(history.cluster),
            restored_at.0,
            rand::random::<u32>()
        );
        Segment {
            path: dir.join(DIRECTORY).join(name),
            restored_at,
            start,
        }
    }

    /// The segments next to the checkpoints in `dir` of which either file exists, ordered by history and start.
    pub(super) fn of_cluster(dir: &Path, cluster: ClusterId) -> Result<Vec<Segment>> {
        let dir = dir.join(DIRECTORY);
        let prefix = store::prefix(cluster);
        let names = match store::names(&dir, &prefix) {
            Err(error) if error.code == Code::NotFound => Vec::new(),
            names => names?,
        };
        let parse = |name: &String| {
            let stem = name.strip_suffix(".log").or(name.strip_suffix(".end"))?;
            let mut parts = stem.strip_prefix(&prefix)?.split('-');
            let segment = Segment {
                path: dir.join(format!("{stem}.log")),
                restored_at: Nanos(i64::from_str_radix(parts.next()?, 16).ok()?),
                start: u64::from_str_radix(parts.next()?, 16).ok()?,
            };
            // A copy that a person has named after a segment is neither read nor deleted.
            u32::from_str_radix(parts.next()?, 16).ok()?;
            parts.next().is_none().then_some(segment)
        };
        let mut segments: Vec<Segment> = names.iter().filter_map(parse).collect();
        segments.dedup();
        Ok(segments)
    }

    pub(super) fn of_history(dir: &Path, history: History) -> Result<Vec<Segment>> {
        let mut segments = Segment::of_cluster(dir, history.cluster)?;
        segments.retain(|segment| segment.restored_at == history.restored_at);
        Ok(segments)
    }

    pub(super) fn end_path(&self) -> PathBuf {
        self.path.with_extension("end")
    }

    pub(super) fn file_len(&self) -> Option<u64> {
        fs::metadata(&self.path).ok().map(|found| found.len())
    }

    pub(super) fn end(&self) -> Option<End> {
        let bytes = fs::read(self.end_path()).ok()?;
        let (checksum, record) = bytes.split_first_chunk::<8>()?;
        if u64::from_le_bytes(*checksum) != xxh3_64(record) {
            return None;
        }
        let decoded = codec::decode_record("the end of a segment", END_VERSION, record);
        decoded.ok().map(|(end, _)| end)
    }

    /// Overwrites the file in place, which needs no free space.
    pub(super) fn write_end(&self, end: &End) -> io::Result<()> {
        let record = codec::encode_record(END_VERSION, end);
        let bytes = [&xxh3_64(&record).to_le_bytes()[..], &record[..]].concat();
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(self.end_path())?;
        file.write_all(&bytes)?;
        file.set_len(bytes.len() as u64)
    }

    /// Whether the segment is known to have nothing after `position`.
    pub(super) fn ends_by(&self, position: &Position) -> bool {
        self.end().is_some_and(|end| {
            position.reaches(&end.cut.position) && self.file_len() == Some(end.len)
        })
    }

    pub(super) fn remove(&self) -> Result<()> {
        self.for_each_file("delete", |path| fs::remove_file(path))
    }

    /// Takes the segment out of the archive, without deleting it.
    pub(super) fn set_aside(&self) -> Result<()> {
        self.for_each_file("rename", |path| {
            let mut name = path.as_os_str().to_owned();
            name.push(".abandoned");
            fs::rename(path, name)
        })
    }

    /// The end goes first, because an end without its segment reports a loss.
    fn for_each_file(&self, verb: &str, act: impl Fn(&Path) -> io::Result<()>) -> Result<()> {
        for path in [&self.end_path(), &self.path] {
            if let Err(error) = act(path)
                && error.kind() != io::ErrorKind::NotFound
            {
                return Err(failed(verb, path, error));
            }
        }
        Ok(())
    }
}
