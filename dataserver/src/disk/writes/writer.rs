//! Writes one large chunk through a bounded queue and a dedicated thread.
//!
//! Each open chunk has its own thread because direct writes block, and so that creating the file
//! overlaps with receiving the first data.

use super::chunk_file::ChunkFile;
use super::open_chunks::ChunkGuard;
use super::replica;
use crate::disk::directory::data_file::sync_directory;
use crate::disk::directory::health::io_error;
use crate::disk::format::chunk_format::Owner;
use crate::disk::format::entry::Entry;
use crate::disk::reads::reading;
use crate::disk::shared::{Shared, copy_path};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::limits::FRAME_LEN_MAX;
use quarry_common::{Code, Error, Kind, Result};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

/// Limit on queued frames, each up to 1 MiB: enough to overlap receiving and writing, and few
/// enough that a slow disk applies backpressure at once.
const QUEUE_LEN: usize = 4;

enum Command {
    Append {
        pieces: Vec<Bytes>,
        crcs: Vec<Crc>,
    },
    Flush {
        len: u32,
        crc: Crc,
        reply: oneshot::Sender<Result<()>>,
    },
    Seal {
        len: u32,
        crc: Crc,
        reply: oneshot::Sender<Result<()>>,
    },
}

/// A handle to a chunk that is being written; see [`crate::disk::Disk::create_chunk`].
///
/// If dropped before the seal, the chunk is sealed at its last flush. If it was never flushed, it
/// is discarded and its id cannot be reused.
pub struct ChunkWriter {
    commands: mpsc::Sender<Command>,
    failure: Arc<OnceLock<Error>>,
}

impl ChunkWriter {
    /// Starts the writer of a claimed chunk, and returns immediately. If the file cannot be created, a later call
    /// returns the error. `permit` is released when the writer ends.
    pub(in crate::disk) fn start(
        shared: Arc<Shared>,
        claim: ChunkGuard,
        capacity: u32,
        purpose: Purpose,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<ChunkWriter> {
        let (commands, queue) = mpsc::channel(QUEUE_LEN);
        let failure = Arc::new(OnceLock::new());
        let task = Task {
            shared,
            claim,
            capacity,
            purpose,
            _permit: permit,
        };
        let outcome = Arc::clone(&failure);
        std::thread::Builder::new()
            .name("chunk-writer".into())
            .spawn(move || task.run(queue, &outcome))
            .map_err(|error| {
                Error::new(
                    Code::Overloaded,
                    format!(
                        "cannot start a thread: {error}; too many chunks are being written at once"
                    ),
                )
            })?;
        Ok(ChunkWriter { commands, failure })
    }

    /// Queues the next bytes, which the caller has verified. Waits while the queue is full.
    ///
    /// `crcs` has one CRC for each piece of the bytes, split at the block boundaries *of the chunk*. After a flush
    /// inside a block, the first CRC therefore covers the rest of that block. Success does not imply durability,
    /// and a later call may report a failure.
    ///
    /// Errors: `Malformed` for more than a frame; any earlier failure of the chunk. A cancelled call queues
    /// nothing.
    pub async fn append(&self, pieces: Vec<Bytes>, crcs: &[Crc]) -> Result<()> {
        if pieces.iter().map(Bytes::len).sum::<usize>() > FRAME_LEN_MAX {
            return Err(Error::malformed(format!(
                "a frame exceeds {FRAME_LEN_MAX} bytes"
            )));
        }
        self.send(Command::Append {
            pieces,
            crcs: crcs.to_vec(),
        })
        .await
    }

    /// Makes the data so far durable, with a flush record and the file's directory entry. `len` and `crc` describe
    /// all data appended so far.
    ///
    /// Errors: `Malformed` if they do not match it; `FlushesUsedUp` after `FLUSHES_MAX` flushes, which leaves the
    /// chunk unchanged; `DiskFull`, `DiskFailed`.
    pub async fn flush(&self, len: u32, crc: Crc) -> Result<()> {
        let (reply, answer) = oneshot::channel();
        self.send(Command::Flush { len, crc, reply }).await?;
        answer.await.unwrap_or_else(|_| Err(self.failure()))
    }

    /// Seals the chunk at `len` bytes with CRC `crc`. It is durable and readable on return.
    ///
    /// Errors: as [`ChunkWriter::flush`].
    pub async fn seal(self, len: u32, crc: Crc) -> Result<()> {
        let (reply, answer) = oneshot::channel();
        self.send(Command::Seal { len, crc, reply }).await?;
        answer.await.unwrap_or_else(|_| Err(self.failure()))
    }

    async fn send(&self, command: Command) -> Result<()> {
        self.commands
            .send(command)
            .await
            .map_err(|_| self.failure())
    }

    fn failure(&self) -> Error {
        self.failure
            .get()
            .cloned()
            .unwrap_or_else(|| Error::new(Code::Stopping, "the chunk writer has stopped"))
    }
}

/// Why a chunk is being written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::disk) enum Purpose {
    /// A client writes it.
    New,
    /// Repair copies it from another disk. The copy is invisible until it is complete and read back, and then
    /// replaces the existing replica.
    Copy,
}

struct Task {
    shared: Arc<Shared>,
    claim: ChunkGuard,
    capacity: u32,
    purpose: Purpose,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Task {
    fn run(self, queue: mpsc::Receiver<Command>, outcome: &OnceLock<Error>) {
        let path = self.path();
        let created = self.create();
        let mut file = match created {
            Ok(file) => file,
            Err(error) => {
                // Never discard a file that this writer did not create, and never modify a failed disk.
                let ours =
                    !matches!(error.code, Code::ChunkUsed | Code::DiskFailed) && path.exists();
                self.record(outcome, error);
                if ours {
                    self.throw_away(&path);
                }
                return;
            }
        };
        match self.serve(&mut file, queue, outcome) {
            Some(reply) => {
                file.close(&self.shared.buffers);
                // Release the claim, permit and disk before replying. The caller must see the chunk as sealed, and
                // may immediately begin another or close the disk.
                drop(self);
                answer(reply, Ok(()));
            }
            None => self.give_up(file, &path),
        }
    }

    fn path(&self) -> PathBuf {
        let name = self.claim.name();
        match self.purpose {
            Purpose::New => self.shared.chunk_path(name),
            Purpose::Copy => copy_path(&self.shared.paths, name),
        }
    }

    fn create(&self) -> Result<ChunkFile> {
        let name = self.claim.name();
        let shared = &self.shared;
        let owner: Owner = shared.owner(name);
        if self.purpose == Purpose::Copy && self.path().exists() {
            // An earlier attempt failed to remove its file.
            remove(&self.path())?;
        }
        let mut file = ChunkFile::create(
            &self.path(),
            owner,
            self.capacity,
            shared.preallocated.share(),
            shared.direct_io,
            &shared.buffers,
            &shared.health,
        )?;
        file.pace_with(Arc::clone(&shared.bulk));
        match self.purpose {
            // The directory entry must be durable before the first acknowledgement. Syncing it now overlaps with
            // receiving the first data.
            Purpose::New => sync_directory(&shared.paths.folder(name.folder()), &shared.health)?,
            // The length of a copy is exact, and its data exists.
            Purpose::Copy => file.allocate(self.capacity, 0, &shared.health)?,
        }
        Ok(file)
    }

    /// Writes one frame. A client's chunk claims its space only now.
    fn append(&self, file: &mut ChunkFile, pieces: &[Bytes], crcs: &[Crc]) -> Result<()> {
        let health = &self.shared.health;
        if self.purpose == Purpose::New {
            let len = pieces.iter().map(Bytes::len).sum::<usize>() as u32;
            let space = self.shared.check_space(len.into())?;
            file.allocate(len, space.free, health)?;
        }
        file.append(pieces, crcs, health)
    }

    /// Runs a flush or a seal at `len` bytes. It is small work if a client has added less than a frame since the last.
    fn sync<T>(&self, file: &mut ChunkFile, len: u32, sync: impl FnOnce(&mut ChunkFile) -> T) -> T {
        let added = len.saturating_sub(file.durable().map_or(0, |durable| durable.len));
        let is_small = self.purpose == Purpose::New && (added as usize) < FRAME_LEN_MAX;
        let _sync = is_small.then(|| self.shared.bulk.small_work.begin_sync());
        sync(file)
    }

    /// Runs commands until the chunk is sealed, and returns the seal's reply channel. Returns `None` if the write
    /// was abandoned or failed.
    fn serve(
        &self,
        file: &mut ChunkFile,
        mut queue: mpsc::Receiver<Command>,
        outcome: &OnceLock<Error>,
    ) -> Option<oneshot::Sender<Result<()>>> {
        let health = &self.shared.health;
        while let Some(command) = queue.blocking_recv() {
            let usable = health.check();
            match command {
                Command::Append { pieces, crcs } => {
                    self.shared.note_io();
                    if let Err(error) = usable.and_then(|()| self.append(file, &pieces, &crcs)) {
                        self.record(outcome, error);
                        return None;
                    }
                }
                Command::Flush { len, crc, reply } => {
                    let result = usable
                        .and_then(|()| self.sync(file, len, |file| file.flush(len, crc, health)))
                        .and_then(|()| {
                            health.require(
                                file.durable()
                                    .is_none_or(|it| (it.len, it.crc) == (len, crc)),
                                "a flush acknowledges exactly the durable bytes",
                            )
                        });
                    match &result {
                        Ok(()) => {
                            if let Some(durable) = file.durable() {
                                self.claim.set_durable(durable.entry());
                            }
                        }
                        Err(error) if error.code == Code::FlushesUsedUp => {}
                        Err(error) => self.record(outcome, error.clone()),
                    }
                    let failed = outcome.get().is_some();
                    answer(reply, result);
                    if failed {
                        return None;
                    }
                }
                Command::Seal { len, crc, reply } => {
                    let result = usable
                        .and_then(|()| self.sync(file, len, |file| file.seal(len, crc, health)))
                        .and_then(|entry| self.make_readable(entry));
                    match result {
                        Ok(()) => return Some(reply),
                        Err(error) => {
                            self.record(outcome, error.clone());
                            answer(reply, Err(error));
                            return None;
                        }
                    }
                }
            }
        }
        None
    }

    /// Indexes a file that is sealed and durable. A copy is first read back and renamed into place.
    fn make_readable(&self, entry: Entry) -> Result<()> {
        let name = self.claim.name();
        match self.purpose {
            Purpose::New => self.shared.add_to_index(name, entry),
            Purpose::Copy => {
                let path = self.path();
                let verified = reading::verify(&path, name, &entry);
                verified.map_err(|error| self.not_read_back(error))?;
                replica::take_place(&self.shared, name, &path, entry)
            }
        }
    }

    /// Handles a failed read-back of a copy. Corruption fails the disk, because repair would otherwise repeat the
    /// copy forever.
    fn not_read_back(&self, error: Error) -> Error {
        match error.kind() {
            Kind::Corrupt => {
                let text = format!(
                    "a new replica failed read-back verification: {}",
                    error.text
                );
                self.shared.health.fail(text)
            }
            _ => error,
        }
    }

    fn record(&self, outcome: &OnceLock<Error>, error: Error) {
        if error.code != Code::Malformed {
            tracing::warn!("writing {} failed: {error}", self.claim.name());
        }
        // The first failure is the one that explains the others.
        outcome.get_or_init(|| error);
    }

    /// Ends an unfinished write: seals the chunk at its last flush, or discards it if it is a copy or was never
    /// flushed.
    fn give_up(self, mut file: ChunkFile, path: &Path) {
        let shared = Arc::clone(&self.shared);
        if shared.health.check().is_err() {
            // The next start recovers the file. Until then the acknowledged prefix must stay readable and listed,
            // or a member that backfills from this disk would miss it.
            return self.keep();
        }
        let name = self.claim.name();
        if self.purpose == Purpose::Copy {
            file.close(&shared.buffers);
            return self.throw_away(path);
        }
        let finished = file
            .finish_at_flush(&shared.health)
            .and_then(|entry| match entry {
                Some(entry) => shared.insist_on_entry(name, entry).map(|()| true),
                None => file.free_reserved(&shared.health).map(|()| false),
            });
        file.close(&shared.buffers);
        match finished {
            Ok(true) => {}
            Ok(false) => self.throw_away(path),
            Err(error) => {
                tracing::warn!(
                    "cannot truncate {name} to its last flush: {error}; the next start will do so"
                );
                self.keep();
            }
        }
    }

    /// Keeps the chunk's durable prefix open, unless the index has an entry, such as that of the replica that a
    /// copy was to replace.
    fn keep(self) {
        let name = self.claim.name();
        if !matches!(self.shared.index.contains(name), Ok(true)) {
            self.claim.keep();
        }
    }

    fn throw_away(self, path: &Path) {
        let thrown_away = match self.purpose {
            Purpose::New => self.shared.trash.put(path),
            // An unfinished copy skips the trash: it has no value, and occupies all its preallocated space.
            Purpose::Copy => remove(path),
        };
        if let Err(error) = thrown_away {
            tracing::warn!("{error}; the next start will clean up");
        }
        if self.purpose == Purpose::New {
            self.claim.spend();
        }
    }
}

fn remove(path: &Path) -> Result<()> {
    std::fs::remove_file(path).map_err(|error| io_error("remove", path, error))
}

/// Sends a reply. The operation stays in effect even if the caller has stopped waiting.
pub(super) fn answer(reply: oneshot::Sender<Result<()>>, result: Result<()>) {
    if reply.send(result).is_err() {
        tracing::debug!("the caller stopped waiting for the reply");
    }
}
