//! Writes blobs with deduplication. New blobs are compressed, encrypted and collected into packs, which are uploaded in
//! the background.

use super::catalogue::{Index, Indexed, write_index_from};
use super::chunker::GearTable;
use super::temporary::slot_log::{SlotLog, SlotRange};
use super::temporary::spill::SpillMap;
use super::{PACKS, Repository, TREES, failed_task};
use crate::format::ids::{BackupId, BlobId, PackId};
use crate::format::pack::{self, PackBuilder, Slot};
use bytes::Bytes;
use quarry_common::error::{Error, Result};
use quarry_common::sync::lock;
use quarry_common::task;
use std::sync::{Arc, Mutex};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

/// Number of concurrent pack uploads.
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
    /// The table for content-defined chunking.
    pub table: GearTable,
    /// Limits the blobs that are processed concurrently.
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

/// The packs that a [`Writer`] has stored.
#[derive(Default)]
pub(super) struct StoredPacks {
    /// Id, length and blobs of each.
    packs: Vec<(PackId, u64, SlotRange)>,
    log: SlotLog,
}

impl StoredPacks {
    pub(super) fn count(&self) -> usize {
        self.packs.len()
    }

    /// The entry of one pack for an index object.
    pub(super) fn indexed(&self, number: usize) -> Result<Indexed> {
        let (id, len, range) = self.packs[number];
        let slots = self.log.read(range)?;
        Ok(Indexed { id, len, slots })
    }
}

#[derive(Default)]
struct State {
    /// The blobs added by this run, each with 1 if it was added as a tree.
    new: SpillMap<1>,
    data: Option<PackBuilder>,
    tree: Option<PackBuilder>,
    stored: StoredPacks,
    failed: Option<Error>,
}

impl State {
    fn check(&self) -> Result<()> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    /// Returns true if the caller must store the blob. With `needs_tree_pack`, an equal data blob does not count.
    fn claim(&mut self, id: BlobId, kind: Kind, needs_tree_pack: bool) -> Result<bool> {
        if self.new.get(&id.0)? >= Some([u8::from(needs_tree_pack)]) {
            return Ok(false);
        }
        let inserted = self.new.insert(id.0, [u8::from(kind == Kind::Tree)]);
        inserted.map(|()| true)
    }

    /// Adds a blob to the open pack of its kind. Returns the pack if it is full.
    fn push(&mut self, kind: Kind, slot: Slot, stored: Bytes) -> Option<PackBuilder> {
        let open = match kind {
            Kind::Data => &mut self.data,
            Kind::Tree => &mut self.tree,
        };
        let builder = open.get_or_insert_with(PackBuilder::begin);
        builder.push(slot, stored);
        if builder.is_full() { open.take() } else { None }
    }
}

impl Shared {
    fn fail(&self, error: Error) -> Error {
        lock(&self.state).failed.get_or_insert(error).clone()
    }

    fn needs_copy(&self, kind: Kind) -> bool {
        kind == Kind::Tree && self.repository.store.can_archive()
    }

    /// Adds a blob to a pack unless it is already stored. Returns its id, and the pack if that is full.
    fn put(&self, kind: Kind, bytes: Bytes) -> Result<(BlobId, Option<PackBuilder>)> {
        let keys = &self.repository.keys;
        let id = keys.name(&bytes);
        lock(&self.state).check()?;
        if self.known.is_reusable(&id, kind)? {
            return Ok((id, None));
        }
        let is_new = lock(&self.state).claim(id, kind, self.needs_copy(kind));
        if !is_new.map_err(|error| self.fail(error))? {
            return Ok((id, None));
        }
        // From here on, other streams deduplicate against it.
        let (slot, stored) = pack::store(keys, id, bytes).map_err(|error| self.fail(error))?;
        Ok((id, lock(&self.state).push(kind, slot, stored)))
    }

    async fn upload(self: Arc<Self>, kind: Kind, builder: PackBuilder) -> Result<()> {
        let shared = self.clone();
        let finish = move || builder.finish(&shared.repository.keys);
        let full = task::spawn_blocking(finish);
        let full = full.await.map_err(failed_task)??;
        let store = &self.repository.store;
        // The copy goes first, so that a run that finds the pack finds the copy.
        if self.needs_copy(kind) {
            let name = format!("{TREES}/{}", full.id);
            store.put(&name, full.pieces.clone()).await?;
        }
        let name = format!("{PACKS}/{}", full.id);
        store.put(&name, full.pieces).await?;
        let mut state = lock(&self.state);
        let slots = state.stored.log.append(&full.slots)?;
        state.stored.packs.push((full.id, full.len, slots));
        Ok(())
    }
}

impl Writer {
    /// Creates a writer that deduplicates against the blobs in `known`.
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
    /// Store errors, including those of earlier blobs.
    pub async fn store(&self, kind: Kind, bytes: Bytes) -> Result<BlobId> {
        let (id, full) = if bytes.len() <= SHORT_LEN_MAX {
            self.shared.put(kind, bytes)?
        } else {
            let shared = self.shared.clone();
            let put = task::spawn_blocking(move || shared.put(kind, bytes));
            put.await.map_err(failed_task)??
        };
        if let Some(full) = full {
            let turn = self.uploads.clone().acquire_owned().await;
            self.upload(kind, full, turn.ok());
        }
        Ok(id)
    }

    fn upload(&self, kind: Kind, builder: PackBuilder, turn: Option<OwnedSemaphorePermit>) {
        let shared = self.shared.clone();
        let mut uploading = lock(&self.uploading);
        // Finished uploads have recorded their results in the state.
        while uploading.try_join_next().is_some() {}
        uploading.spawn(async move {
            let _turn = turn;
            if let Err(error) = shared.clone().upload(kind, builder).await {
                shared.fail(error);
            }
        });
    }

    /// Waits for all uploads and writes the index. Returns the number of bytes added.
    ///
    /// # Errors
    /// Store errors.
    pub async fn finish(&self, run: &BackupId) -> Result<u64> {
        let stored = self.flush().await?;
        let added = stored.packs.iter().map(|(_, len, _)| len).sum();
        let entry = |number| stored.indexed(number);
        write_index_from(&self.shared.repository, run, stored.count(), entry).await?;
        Ok(added)
    }

    /// Waits for all uploads. Returns the index entries.
    ///
    /// # Errors
    /// Store errors.
    pub async fn finish_without_index(&self) -> Result<Vec<Indexed>> {
        let stored = self.flush().await?;
        (0..stored.count())
            .map(|number| stored.indexed(number))
            .collect()
    }

    /// Uploads the open packs and waits for all uploads.
    pub(super) async fn flush(&self) -> Result<StoredPacks> {
        // Blobs of abandoned files may still be in flight, and other files may be deduplicated against them.
        let turns = self.turns.acquire_many(self.turns_max).await;
        drop(turns.map_err(|error| Error::bug("the blob semaphore is closed").with_source(error))?);
        let rest = {
            let mut state = lock(&self.shared.state);
            [
                (Kind::Data, state.data.take()),
                (Kind::Tree, state.tree.take()),
            ]
        };
        for (kind, builder) in rest {
            if let Some(builder) = builder {
                self.upload(kind, builder, None);
            }
        }
        let uploading = { std::mem::take(&mut *lock(&self.uploading)) };
        uploading.join_all().await;
        let mut state = lock(&self.shared.state);
        state.check()?;
        Ok(std::mem::take(&mut state.stored))
    }
}
