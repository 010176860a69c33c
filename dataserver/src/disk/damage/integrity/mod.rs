//! Verifies what a disk stores by reading it from the device, for scrubbing and `quarry fsck`.
//!
//! [`batch`] selects what to verify next, [`chunk`] verifies one chunk, and [`segment`] a whole segment. All read
//! through a [`DeviceReader`]. A replica is quarantined only when it fails twice, the second time while nothing else can
//! move, replace or delete it.

mod batch;
mod chunk;
mod device;
mod segment;

pub use batch::Batch;
pub use device::DeviceReader;
pub use segment::RetiredSegments;

use crate::disk::directory::health::io_error;
use crate::disk::format::entry::Entry;
use crate::disk::format::frame::{self, Kind};
use crate::disk::format::layout;
use crate::disk::format::name::ChunkName;
use crate::disk::format::segment_format::RecordHead;
use crate::disk::reads::reading::unreadable;
use crate::disk::{Disk, is_of_chunk};
use quarry_common::ids::PoolId;
use quarry_common::wire::data::inspect::Verdict;
use quarry_common::wire::meta::CommittedChunk;
use quarry_common::{Code, Error, Result, durable};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fs, io};

/// The name of the file with the scrubber's progress.
const PROGRESS_FILE: &str = "scrub";

const PROGRESS: Kind = Kind {
    magic: *b"QScr",
    version: 1,
    name: "scrub progress",
    body_len_max: 128 << 10,
};

/// The number of attempts to claim a damaged chunk that another task holds, and the interval between them.
const CLAIM_ATTEMPTS: usize = 50;
const CLAIM_EVERY: Duration = Duration::from_millis(20);

/// The results of a scrub.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// How many chunks were verified.
    pub chunks: u64,
    /// The chunks that were quarantined.
    pub bad: Vec<ChunkName>,
}

impl Disk {
    /// Verifies a sealed chunk, and quarantines it if it is damaged. Skips one that is absent or known to be bad. Blocks.
    ///
    /// # Errors
    /// Errors that do not imply a bad replica: from the index or the reader's `pace`, `Busy`, `DiskFailed`.
    pub(crate) fn scrub_chunk(
        &self,
        name: ChunkName,
        reader: &mut DeviceReader<'_>,
        findings: &mut Findings,
    ) -> Result<()> {
        let shared = &self.0.shared;
        let Some(entry) = shared.index.get(name)?.filter(|_| !shared.is_bad(name)) else {
            return Ok(());
        };
        match chunk::verify(shared, name, &entry, reader) {
            Err(error) if is_of_chunk(&error) => self.confirm_damage(name, findings)?,
            verified => verified?,
        }
        findings.chunks += 1;
        Ok(())
    }

    /// Verifies a chunk again with exclusive access, and quarantines it if it is still damaged. The first failure may
    /// have been a transient error, or a move or deletion of the chunk.
    fn confirm_damage(&self, name: ChunkName, findings: &mut Findings) -> Result<()> {
        let shared = &self.0.shared;
        for _ in 0..CLAIM_ATTEMPTS {
            let look = || shared.index.get(name);
            let Some(claim) = shared.open_chunks.claim_again(name, look)? else {
                std::thread::sleep(CLAIM_EVERY);
                continue;
            };
            let Some(entry) = claim.durable().filter(|_| !shared.is_bad(name)) else {
                return Ok(());
            };
            return match chunk::verify(shared, name, &entry, &mut DeviceReader::unpaced()) {
                Err(error) if is_of_chunk(&error) => {
                    // On a file system that was unmounted, every file seems to be missing.
                    shared.check_in_place()?;
                    shared.quarantine.put(name, &error.text, &shared.health)?;
                    findings.bad.push(name);
                    Ok(())
                }
                verified => verified,
            };
        }
        let text = format!("{name} failed verification and is in use");
        Err(Error::new(Code::Busy, text))
    }

    /// Compares a replica with the committed chunk, and changes nothing. With a `reader` it verifies the replica's
    /// bytes, and without one only the length of its file. Blocks.
    ///
    /// # Errors
    /// Errors that do not imply a bad replica.
    pub(crate) fn check(
        &self,
        pool: PoolId,
        committed: CommittedChunk,
        mut reader: Option<&mut DeviceReader<'_>>,
    ) -> Result<Verdict> {
        let chunk = committed.chunk;
        let name = ChunkName { pool, chunk };
        let mut look = || match self.check_once(name, committed, reader.as_deref_mut()) {
            Err(error) if error.code == Code::ChunkMissing => Ok(Verdict::Missing),
            Err(error) if is_of_chunk(&error) => Ok(Verdict::Corrupt),
            verdict => verdict,
        };
        // Retry once, because the chunk may have been moved or replaced during the first check.
        match look()? {
            Verdict::Good => Ok(Verdict::Good),
            _ => look(),
        }
    }

    fn check_once(
        &self,
        name: ChunkName,
        committed: CommittedChunk,
        reader: Option<&mut DeviceReader<'_>>,
    ) -> Result<Verdict> {
        let shared = &self.0.shared;
        let open = shared.open_chunks.get(name).flatten();
        let sealed = shared.index.get(name)?.map(Arc::new);
        let is_sealed = sealed.is_some();
        let Some(entry) = sealed.or(open) else {
            return Ok(if shared.chunk_path(name).exists() && shared.is_bad(name) {
                Verdict::Corrupt
            } else {
                Verdict::Missing
            });
        };
        let path = shared.path_of(name, &entry);
        let file = fs::metadata(path).map_err(|error| unreadable(name, error))?;
        let len = stored_len(&entry, file.len());
        if len < committed.len {
            return Ok(Verdict::Short { len });
        }
        let crc = self.prefix_crc(name.pool, name.chunk, committed.len)?;
        if crc != Some(committed.crc) || (is_sealed && chunk::has_wrong_len(&entry, file.len())) {
            return Ok(Verdict::Corrupt);
        }
        match reader {
            Some(reader) if is_sealed => chunk::verify(shared, name, &entry, reader)?,
            Some(reader) => chunk::verify_data(shared, name, &entry, reader)?,
            None => {}
        }
        Ok(Verdict::Good)
    }

    /// About how many bytes a scrub of the whole disk reads, at most.
    pub(crate) fn scrub_len(&self) -> u64 {
        let counts = self.counts();
        let segments = self.0.shared.index.segments().into_values();
        let overhead = layout::DATA_AT + 2 * layout::SECTOR_LEN as u64;
        counts.len + counts.files * overhead + segments.map(|state| state.read_until).sum::<u64>()
    }

    /// A counter that changes whenever a client or repair reads or writes the disk.
    pub(crate) fn io_count(&self) -> u64 {
        self.0.shared.io_count.load(Ordering::Relaxed)
    }

    /// The scrubber's stored progress. `None` if there is none or it is unusable: scrubbing then starts over. Blocks.
    pub(crate) fn load_scrub_progress<T: DeserializeOwned>(&self) -> Option<T> {
        let file = self.path().join(PROGRESS_FILE);
        let read = match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            read => read.map_err(|error| io_error("read", &file, error)),
        };
        let decoded = read.and_then(|bytes| frame::decode(&PROGRESS, &bytes));
        let warn = |error: &Error| tracing::warn!("{}: {error}; starting over", file.display());
        decoded.inspect_err(warn).ok()
    }

    /// Stores the scrubber's progress durably. Blocks.
    ///
    /// # Errors
    /// IO errors, which do not fail the disk.
    pub(crate) fn save_scrub_progress<T: Serialize>(&self, progress: &T) -> Result<()> {
        self.0.shared.check_in_place()?;
        let file = self.path().join(PROGRESS_FILE);
        durable::replace(&file, &frame::encode(&PROGRESS, progress))
            .map_err(|error| io_error("write", &file, error))
    }
}

/// How many bytes of a chunk lie within a file of this length.
fn stored_len(entry: &Entry, file_len: u64) -> u32 {
    let within = |at: u64, len: u32| file_len.saturating_sub(at).min(u64::from(len)) as u32;
    match entry {
        Entry::File { len, cuts, .. } => {
            let runs = layout::runs(cuts, 0, *len);
            runs.iter().map(|run| within(run.file_at, run.len)).sum()
        }
        Entry::Small { len, at, .. } => within(u64::from(*at) + RecordHead::LEN as u64, *len),
    }
}
