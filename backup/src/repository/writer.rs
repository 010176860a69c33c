//! Writes blobs with deduplication. New blobs are compressed, encrypted and collected into packs, which are uploaded in
//! the background.

use super::catalogue::{Index, Indexed, write_index};
use super::chunker::GearTable;
use super::{PACKS, Repository, failed_task};
use crate::format::ids::{BackupId, BlobId};
use crate::format::pack::{self, PackBuilder, Slot};
use bytes::Bytes;
use quarry_common::error::{Error, Result};
use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

/// Packs that are stored at a time.
const UPLOADS_MAX: usize = 3;

/// Larger blobs are hashed and compressed on the blocking pool.
const SHORT_LEN_MAX: usize = 64 << 10;

/// The kind of a blob. Each kind has its own packs, so directories can be read without fetching file data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A part of a file.
    Data,
    /// A part of a directory, or of a list.
    Tree,
}

/// Stores the blobs of one run. The first failure is final, because later blobs may be deduplicated against earlier
/// ones.
pub struct Writer {
    shared: Arc<Shared>,
    /// Where files are cut.
    pub table: GearTable,
    /// Blobs that are worked on.
    pub turns: Arc<Semaphore>,
    turns_max: u32,
    uploads: Arc<Semaphore>,
    uploading: Mutex<JoinSet<()>>,
}

struct Shared {
    repository: Arc<Repository>,
    known: Arc<Index>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    new: HashSet<BlobId>,
    data: Option<PackBuilder>,
    tree: Option<PackBuilder>,
    stored: Vec<Indexed>,
    failed: Option<Error>,
}

impl State {
    fn check(&self) -> Result<()> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    /// Adds a blob to its pack; returns one that is full.
    fn push(&mut self, kind: Kind, slot: Slot, stored: Bytes) -> Option<PackBuilder> {
        let open = match kind {
            Kind::Data => &mut self.data,
            Kind::Tree => &mut self.tree,
        };
        let builder = open.get_or_insert_with(PackBuilder::begin);
        builder.push(slot, stored);
        match builder.is_full() {
            true => open.take(),
            false => None,
        }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fail(&self, error: Error) -> Error {
        self.state().failed.get_or_insert(error).clone()
    }

    /// Adds a blob to a pack unless it is already stored. Returns its id, and the pack if that is full.
    fn put(&self, kind: Kind, bytes: Bytes) -> Result<(BlobId, Option<PackBuilder>)> {
        let keys = &self.repository.keys;
        let id = keys.name(&bytes);
        {
            let mut state = self.state();
            state.check()?;
            if self.known.keeps(&id) || !state.new.insert(id) {
                return Ok((id, None));
            }
        }
        // From here on others count on it.
        let (slot, stored) = pack::store(keys, id, bytes).map_err(|error| self.fail(error))?;
        Ok((id, self.state().push(kind, slot, stored)))
    }

    async fn upload(self: Arc<Self>, builder: PackBuilder) -> Result<()> {
        let shared = self.clone();
        let finish = move || builder.finish(&shared.repository.keys);
        let full = tokio::task::spawn_blocking(finish);
        let full = full.await.map_err(failed_task)??;
        let name = format!("{PACKS}/{}", full.id);
        self.repository.store.put(&name, full.pieces).await?;
        self.state().stored.push(Indexed {
            id: full.id,
            len: full.len,
            slots: full.slots,
        });
        Ok(())
    }
}

impl Writer {
    /// Relies on the blobs that an index keeps.
    pub fn new(repository: Arc<Repository>, known: Arc<Index>) -> Writer {
        let cores = std::thread::available_parallelism().map_or(2, usize::from);
        let turns_max = cores as u32 + 2;
        Writer {
            table: GearTable::new(&repository.keys.chunking_key()),
            shared: Arc::new(Shared {
                repository,
                known,
                state: Mutex::default(),
            }),
            turns: Arc::new(Semaphore::new(turns_max as usize)),
            turns_max,
            uploads: Arc::new(Semaphore::new(UPLOADS_MAX)),
            uploading: Mutex::default(),
        }
    }

    /// Stores a blob unless it is already stored. It is durable once [`Writer::finish`] returns. Not cancel-safe.
    ///
    /// # Errors
    /// Those of the store, also of what was given before.
    pub async fn store(&self, kind: Kind, bytes: Bytes) -> Result<BlobId> {
        let (id, full) = match bytes.len() <= SHORT_LEN_MAX {
            true => self.shared.put(kind, bytes)?,
            false => {
                let shared = self.shared.clone();
                let put = tokio::task::spawn_blocking(move || shared.put(kind, bytes));
                put.await.map_err(failed_task)??
            }
        };
        if let Some(full) = full {
            let turn = self.uploads.clone().acquire_owned().await;
            self.upload(full, turn.ok());
        }
        Ok(id)
    }

    fn upload(&self, builder: PackBuilder, turn: Option<OwnedSemaphorePermit>) {
        let shared = self.shared.clone();
        let uploading = self.uploading.lock();
        let mut uploading = uploading.unwrap_or_else(PoisonError::into_inner);
        // What became of them is in the state.
        while uploading.try_join_next().is_some() {}
        uploading.spawn(async move {
            let _turn = turn;
            if let Err(error) = shared.clone().upload(builder).await {
                shared.fail(error);
            }
        });
    }

    /// Waits until everything is stored, and writes down where it is. Returns how many bytes were added.
    ///
    /// # Errors
    /// Store errors.
    pub async fn finish(&self, run: &BackupId) -> Result<u64> {
        let stored = self.finish_without_index().await?;
        let added = stored.iter().map(|pack| pack.len).sum();
        write_index(&self.shared.repository, run, stored).await?;
        Ok(added)
    }

    /// Waits until everything is stored. Returns where it is.
    ///
    /// # Errors
    /// Store errors.
    pub async fn finish_without_index(&self) -> Result<Vec<Indexed>> {
        // Blobs of files that were given up may be on their way still, and others count on them.
        let turns = self.turns.acquire_many(self.turns_max).await;
        drop(turns.map_err(|error| Error::bug("the blob semaphore is closed").with_source(error))?);
        let rest = {
            let mut state = self.shared.state();
            [state.data.take(), state.tree.take()]
        };
        for builder in rest.into_iter().flatten() {
            self.upload(builder, None);
        }
        let uploading = {
            let uploading = self.uploading.lock();
            std::mem::take(&mut *uploading.unwrap_or_else(PoisonError::into_inner))
        };
        uploading.join_all().await;
        let mut state = self.shared.state();
        state.check()?;
        Ok(std::mem::take(&mut state.stored))
    }
}
