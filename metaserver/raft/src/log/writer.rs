//! The single thread that writes the Raft log. All queued writes share one sync.

use super::{ENTRIES, META};
use crate::sync_times::SyncTimes;
use crate::types::Fatal;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::rocks_error;
use rocksdb::{DB, WriteBatch, WriteOptions};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use tokio::sync::oneshot;

/// The length of the writer's queue. Raft itself has one or two requests outstanding.
const QUEUE: usize = 64;

/// One change of the log.
pub(super) enum Change {
    PutEntry {
        index: u64,
        record: Vec<u8>,
    },
    /// From the first index (inclusive) to the second (exclusive).
    DeleteEntries {
        from: u64,
        to: u64,
    },
    PutMeta {
        key: &'static [u8],
        record: Vec<u8>,
    },
    /// Runs after the other changes have been written, and before the writer answers.
    Then(Box<dyn FnOnce() -> Result<()> + Send>),
}

/// When a change must be durable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Durability {
    /// Before the writer answers.
    Now,
    /// With the next synced write. Until then the change survives a process crash, but not a power cut.
    WithTheNext,
}

struct Job {
    changes: Vec<Change>,
    durability: Durability,
    done: oneshot::Sender<Result<()>>,
}

/// A handle to the thread, which ends when the handle is dropped.
pub(super) struct Writer {
    jobs: Option<SyncSender<Job>>,
    thread: Option<JoinHandle<()>>,
    pub(super) times: Arc<SyncTimes>,
}

impl Writer {
    pub(super) fn start(db: Arc<DB>, name: String, fatal: Fatal) -> Result<Writer> {
        let (jobs, waiting) = sync_channel(QUEUE);
        let times = Arc::new(SyncTimes::default());
        let measured = Arc::clone(&times);
        let thread = std::thread::Builder::new()
            .name("raft-log".to_owned())
            .spawn(move || run(&db, &name, &fatal, &waiting, &measured))
            .map_err(|error| {
                Error::new(Code::Io, "cannot start the Raft log writer thread").with_source(error)
            })?;
        Ok(Writer {
            jobs: Some(jobs),
            thread: Some(thread),
            times,
        })
    }

    /// Returns when the changes have the requested durability. Writes are ordered, so all earlier changes then have it
    /// too.
    pub(super) async fn write(&self, changes: Vec<Change>, durability: Durability) -> Result<()> {
        let gone = || Error::new(Code::Stopping, "the Raft log is closed");
        let (done, written) = oneshot::channel();
        let jobs = self.jobs.as_ref().ok_or_else(gone)?;
        let job = Job {
            changes,
            durability,
            done,
        };
        jobs.send(job).map_err(|_| gone())?;
        written.await.map_err(|_| gone())?
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the Raft log writer thread panicked");
        }
    }
}

/// Waits for a job. An empty one measures an idle disk that was slow. Returns `None` when the log is closed.
fn next_job(waiting: &Receiver<Job>, times: &SyncTimes) -> Option<Job> {
    let Some(pause) = times.probe_after() else {
        return waiting.recv().ok();
    };
    match waiting.recv_timeout(pause) {
        Err(RecvTimeoutError::Timeout) => Some(Job {
            changes: Vec::new(),
            durability: Durability::Now,
            done: oneshot::channel().0,
        }),
        received => received.ok(),
    }
}

fn run(db: &DB, name: &str, fatal: &Fatal, waiting: &Receiver<Job>, times: &SyncTimes) {
    while let Some(first) = next_job(waiting, times) {
        let mut group = vec![first];
        group.extend(waiting.try_iter());
        let result = write(db, name, &mut group, times);
        if let Err(error) = &result {
            // After a failed write the disk's contents are unknown, and a later sync may succeed without writing the
            // lost data. So the writer must acknowledge nothing more.
            fatal(error);
        }
        let failed = result.is_err();
        for job in group {
            // The caller may have stopped waiting.
            job.done.send(result.clone()).ok();
        }
        if failed {
            return;
        }
    }
}

fn write(db: &DB, name: &str, group: &mut [Job], times: &SyncTimes) -> Result<()> {
    let missing = || Error::bug(format!("{name} was opened without its column families"));
    let entries = db.cf_handle(ENTRIES).ok_or_else(missing)?;
    let meta = db.cf_handle(META).ok_or_else(missing)?;
    let is_synced = group.iter().any(|job| job.durability == Durability::Now);
    let mut batch = WriteBatch::default();
    let mut afterwards = Vec::new();
    for change in group.iter_mut().flat_map(|job| job.changes.drain(..)) {
        match change {
            Change::PutEntry { index, record } => {
                batch.put_cf(entries, super::record::key(index), record);
            }
            Change::DeleteEntries { from, to } => {
                batch.delete_range_cf(entries, super::record::key(from), super::record::key(to));
            }
            Change::PutMeta { key, record } => batch.put_cf(meta, key, record),
            Change::Then(action) => afterwards.push(action),
        }
    }
    let mut options = WriteOptions::default();
    options.set_sync(is_synced);
    let written = if is_synced {
        times.measure(|| db.write_opt(batch, &options))
    } else {
        db.write_opt(batch, &options)
    };
    written.map_err(|error| rocks_error(name, "cannot be written", error))?;
    afterwards.into_iter().try_for_each(|action| action())
}
