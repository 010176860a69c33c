//! The thread that writes, syncs and rotates the audit log.

use super::file::LogFile;
use super::notice::{Gap, Notice, Reason};
use super::progress::{Progress, ProgressFile};
use super::queue::{Batch, Queue};
use super::{Retention, rotation};
use quarry_common::ids::{ClusterId, Version};
use quarry_common::{Code, Error};
use quarry_metaserver_state::engine::audit::Position;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The interval between writes.
const WRITE_EVERY: Duration = Duration::from_millis(100);

/// The interval between syncs, which compete with those of the Raft log.
const SYNC_EVERY: Duration = Duration::from_secs(1);

/// The capacity that a buffer keeps after a backlog.
const BUFFER_LEN_KEPT: usize = 4 << 20;

pub(super) struct Writer {
    path: PathBuf,
    retention: Retention,
    queue: Arc<Queue>,
    file: LogFile,
    progress: ProgressFile,
    /// The lines that are being written. The next batch is taken only when all of them are in the file.
    batch: Batch,
    /// How far the file is complete, and how far it was at the last sync.
    written: Option<Position>,
    synced: Option<Position>,
    synced_at: Option<Instant>,
    /// The length of the file up to `written`.
    offset: u64,
    /// Whether the file may have changed since the last sync.
    is_dirty: bool,
    /// Why the last attempt to start a new file failed.
    switch_failure: Option<Error>,
}

impl Writer {
    pub(super) fn open(
        path: &Path,
        retention: Retention,
        cluster: ClusterId,
    ) -> io::Result<Writer> {
        let path = std::path::absolute(path)?;
        std::fs::create_dir_all(path.parent().unwrap_or(&path))?;
        let (progress, saved) = if ProgressFile::exists(&path) {
            // A power cut can damage the start of a log, which must not keep the metaserver from starting.
            ProgressFile::open(&path, cluster)?
        } else {
            LogFile::check(&path).and_then(|()| ProgressFile::open(&path, cluster))?
        };
        let file = LogFile::open(&path)?;
        let in_file = match saved {
            Some(Progress { position, offset }) => {
                (file.last_record(offset)?).map(|(version, step)| {
                    (
                        Position {
                            version,
                            ..position
                        },
                        step,
                    )
                })
            }
            None => None,
        };
        let offset = saved.map_or(0, |saved| saved.offset);
        let saved = saved.map(|saved| saved.position);
        Ok(Writer {
            path,
            retention,
            queue: Arc::new(Queue::new(saved, in_file)),
            file,
            progress,
            batch: Batch::default(),
            written: saved,
            synced: saved,
            synced_at: None,
            offset,
            // A process that was killed has left unsynced lines.
            is_dirty: true,
            switch_failure: None,
        })
    }

    pub(super) fn queue(&self) -> Arc<Queue> {
        Arc::clone(&self.queue)
    }

    /// Writes until the queue is closed.
    pub(super) fn run(mut self) {
        while !self.queue.pause(WRITE_EVERY) {
            let is_due = self.synced_at.is_none_or(|at| at.elapsed() >= SYNC_EVERY);
            self.round(is_due);
        }
        // The first round may only complete an earlier batch.
        self.round(false);
        self.round(true);
        let queue = self.queue();
        if let Err(error) = self.progress.sync() {
            tracing::warn!("cannot sync the progress of the audit log: {error}");
        }
        if let Err(error) = queue.check() {
            tracing::warn!("{error}");
        }
        // Releases the lock.
        drop(self);
        queue.set_closed();
    }

    /// Writes the queued lines, syncs them if `sync` is set, and reports the outcome to the queue.
    pub(super) fn round(&mut self, sync: bool) {
        if self.batch.lines.is_empty() {
            self.batch.lines.shrink_to(BUFFER_LEN_KEPT);
            self.queue.take(&mut self.batch);
        }
        self.batch.gaps.drain(..).for_each(Gap::warn);
        // A log that cannot be rotated is still written. Each attempt costs syncs, so it is repeated at their pace.
        if !self.batch.lines.is_empty() && (sync || self.switch_failure.is_none()) {
            let failure = self.switch_file().err();
            self.switch_failure = failure.map(|error| self.failure("rotate", &error));
        }
        let written = self.write().map_err(|error| self.failure("write", &error));
        let synced = if sync { self.sync() } else { Ok(()) };
        let synced = synced.map_err(|error| self.failure("sync", &error));
        let records = match written {
            Ok(()) => std::mem::take(&mut self.batch.records),
            Err(_) => 0,
        };
        let failure = written.and(synced).err().or(self.switch_failure.clone());
        self.queue.report(records, self.batch.lines.len(), failure);
    }

    fn write(&mut self) -> io::Result<()> {
        if !self.batch.lines.is_empty() {
            self.is_dirty = true;
            self.file.append(&mut self.batch.lines)?;
            self.offset = self.file.size()?;
        }
        self.written = self.batch.through;
        Ok(())
    }

    /// Makes the file durable, and then notes how far it is complete.
    fn sync(&mut self) -> io::Result<()> {
        if !self.is_dirty && self.written == self.synced {
            return Ok(());
        }
        if self.is_dirty {
            self.sync_file()?;
        }
        if let Some(position) = self.written {
            self.synced_at = Some(Instant::now());
            let offset = self.offset;
            self.progress.save(Progress { position, offset })?;
        }
        self.synced = self.written;
        Ok(())
    }

    /// A failed sync is final: the kernel may have discarded the lines, and the next sync would still succeed.
    fn sync_file(&mut self) -> io::Result<()> {
        let synced = self.file.sync();
        self.is_dirty = false;
        if synced.is_err() {
            self.synced_at = Some(Instant::now());
            let version = |at: Option<Position>| at.map_or(Version(0), |at| at.version);
            self.batch.note(Notice::Gap(Gap {
                after: version(self.synced),
                through: version(self.batch.through),
                lost: None,
                reason: Reason::SyncFailed,
            }));
            self.queue.count_gap();
            // The progress must not advance before the notice is written.
            self.written = self.synced;
        }
        synced
    }

    /// Starts a new file if the current one is full, or if someone has moved or deleted it.
    fn switch_file(&mut self) -> io::Result<()> {
        let Retention { file_len, files } = self.retention;
        let is_moved = !self.file.is_at(&self.path)?;
        let is_full = !is_moved && file_len > 0 && self.file.size()? >= file_len;
        if !is_moved && !is_full {
            return Ok(());
        }
        if self.is_dirty {
            self.sync_file()?;
        }
        // From here on, a restart reads whichever file has the name from its start.
        self.offset = 0;
        if let Some(position) = self.written {
            self.progress.save(Progress {
                position,
                offset: 0,
            })?;
            self.progress.sync()?;
        }
        if is_full {
            rotation::rotate(&self.path)?;
        }
        LogFile::check(&self.path)?;
        self.file = LogFile::open(&self.path)?;
        match files {
            0 => Ok(()),
            keep => rotation::prune(&self.path, keep),
        }
    }

    fn failure(&self, verb: &str, error: &io::Error) -> Error {
        let remedy = match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "free some space on its disk",
            _ => "check its disk and the permissions of its directory",
        };
        let path = self.path.display();
        let text = format!("cannot {verb} the audit log {path}: {error}; {remedy}");
        Error::new(Code::Io, text)
    }
}
