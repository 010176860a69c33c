//! Packs, their index objects and their recorded damage.

use super::lookup::index::IndexedPack;
use super::lookup::inventory::Inventory;
use super::temporary::spill::SpillMap;
use super::{
    DAMAGED, INDEX, PACKS, Repository, failed_task, is_damage, is_full, is_retained, is_unreadable,
};
use crate::format::ids::{BackupId, BlobId, PackId};
use crate::format::pack::{self, HEAD_LEN, SLOT_LEN_MAX, SLOTS_FULL, Slot};
use crate::format::record;
use bytes::Bytes;
use quarry_common::error::{Code, Error, Result};
use quarry_common::task;
use quarry_common::time::Nanos;
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

pub use super::lookup::index::{BlobLocation, Index};
#[allow(deprecated)]
pub use crate::deprecated::Place;

/// The version of an index.
pub(super) const INDEX_VERSION: u8 = 1;

/// The version of a list of damaged blobs.
const DAMAGED_VERSION: u8 = 1;

/// Name of the object that lists lost blobs.
const LOST: &str = "lost";

/// An index object is full at this many blobs.
const BLOBS_FULL: usize = 50_000;

const _: () = assert!((BLOBS_FULL + SLOTS_FULL) * (SLOT_LEN_MAX + 1) < record::LEN_MAX);

/// How much of a pack's end is read first. This covers the blob list of most packs.
const TAIL_LEN: u64 = 64 << 10;

/// A pack's entry in an index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Indexed {
    /// The pack's id.
    pub id: PackId,
    /// The pack's length.
    pub len: u64,
    /// The blobs in the pack.
    pub slots: Vec<Slot>,
}

/// A pack that exists in the store.
#[derive(Clone, Debug)]
pub struct Pack {
    /// The pack's id.
    pub id: PackId,
    /// The pack's expected length.
    pub len: u64,
    /// When it was stored, by the clock of the store.
    pub stored: Nanos,
    /// The blobs in the pack.
    pub slots: Vec<Slot>,
    /// The known damage to the pack.
    pub damage: Option<Damage>,
}

/// The damage to a pack.
#[derive(Clone, Debug)]
pub struct Damage {
    /// A description for the user.
    pub why: String,
    /// The pack's unreadable blobs.
    pub bad: HashSet<BlobId>,
}

impl Damage {
    /// Describes the damaged blobs `bad` of a pack with `count` blobs.
    pub fn new(bad: HashSet<BlobId>, count: usize) -> Damage {
        let why = match (bad.len(), count) {
            (_, 0) => "is damaged and its contents are unknown".to_owned(),
            (0, _) => "is damaged, but all its blobs are intact".to_owned(),
            (bad, _) => format!("{bad} of its {count} blobs are damaged"),
        };
        Damage { why, bad }
    }

    /// The damage to an indexed pack that the store lists with `found_len` bytes, if that is wrong.
    pub(super) fn of_length(indexed: &Indexed, found_len: u64) -> Option<Damage> {
        (found_len != indexed.len).then(|| {
            let mut end = HEAD_LEN;
            let cut_off = indexed.slots.iter().filter(|slot| {
                end += u64::from(slot.stored_len);
                end > found_len
            });
            Damage {
                why: format!("has {found_len} bytes, expected {}", indexed.len),
                bad: cut_off.map(|slot| slot.id).collect(),
            }
        })
    }
}

/// The packs and indexes of a repository, and their known damage.
///
/// It holds every blob list in memory, so it suits the inspection of small repositories. Backups, restores and prunes do
/// not use it.
#[derive(Default)]
pub struct Catalogue {
    /// All packs, in the order in which they were stored.
    pub packs: Vec<Pack>,
    /// Indexed packs that do not exist, because they were lost or just deleted.
    pub missing: HashMap<PackId, Indexed>,
    /// Blobs that some backup needed, and that the last prune did not find.
    pub lost: Vec<BlobId>,
    /// All indexes that can be read.
    pub indexes: Vec<String>,
    /// Unreadable indexes. They cost time but no data.
    pub damaged_indexes: Vec<(String, Error)>,
}

impl Catalogue {
    /// Loads the blob lists of all packs.
    ///
    /// # Errors
    /// Store errors.
    pub async fn load(repository: &Arc<Repository>) -> Result<Catalogue> {
        let inventory = Inventory::load(repository).await?;
        let packs = inventory.packs.iter().map(|pack| inventory.pack(pack));
        let missing = inventory.missing.iter().map(|(&id, &(len, range))| {
            let slots = inventory.slots(range)?;
            Ok((id, Indexed { id, len, slots }))
        });
        let packs = packs.collect::<Result<_>>()?;
        let missing = missing.collect::<Result<_>>()?;
        Ok(Catalogue {
            packs,
            missing,
            lost: inventory.lost,
            indexes: (inventory.indexes.into_iter().map(|object| object.name)).collect(),
            damaged_indexes: inventory.damaged_indexes,
        })
    }

    /// Whether every blob known to be damaged or lost has an intact copy. `index` must come from this catalogue.
    pub fn is_whole(&self, index: &Index) -> bool {
        let missing = self.missing.values().flat_map(|pack| &pack.slots);
        let damages = self.packs.iter().filter_map(|pack| pack.damage.as_ref());
        let bad = damages.flat_map(|damage| &damage.bad);
        let mut all = missing.map(|slot| &slot.id).chain(bad).chain(&self.lost);
        // The contents of a pack without a list are unknown.
        let is_known = |pack: &Pack| !pack.slots.is_empty();
        all.all(|blob| index.has(blob)) && self.packs.iter().all(is_known)
    }

    /// Builds the index of all readable blobs. New backups must not reuse blobs that are only in `garbage` packs.
    pub fn index(&self, garbage: &HashSet<PackId>) -> Index {
        let mut packs: Vec<&Pack> = self.packs.iter().collect();
        // The last pack that has a blob wins.
        packs.sort_by_key(|pack| !garbage.contains(&pack.id));
        let mut index = Index::new(SpillMap::in_memory(), false);
        for pack in packs {
            let entry = IndexedPack {
                id: pack.id,
                is_garbage: garbage.contains(&pack.id),
                has_copy: false.into(),
            };
            let added = index.add(entry, &pack.slots, pack.damage.as_ref());
            added.expect("an index in memory does no IO");
        }
        index
    }
}

/// Reads a whole pack and records its unreadable blobs, so that backups do not reuse them and a prune replaces the
/// pack. Clears the record of blobs that are readable again. Returns the pack with its current damage. A
/// store that is full or read-only keeps no record, which is logged.
///
/// # Errors
/// Store errors.
pub async fn examine(repository: &Arc<Repository>, pack: Pack) -> Result<Pack> {
    let name = format!("{DAMAGED}/{}", pack.id);
    let was_damaged = pack.damage.is_some();
    let pack = check_pack(repository, pack).await?;
    let recorded = match &pack.damage {
        Some(damage) => {
            let bad: Vec<&BlobId> = damage.bad.iter().collect();
            repository.write(&name, DAMAGED_VERSION, &bad).await
        }
        None if was_damaged => repository.store.remove(&name).await,
        None => Ok(()),
    };
    match recorded {
        Err(error) if is_unwritable(&error) => {
            let id = pack.id;
            tracing::warn!("cannot record the state of {PACKS}/{id} for later backups: {error}");
        }
        recorded => recorded?,
    }
    Ok(pack)
}

/// Whether a store has refused a write that a command can do without.
pub(super) fn is_unwritable(error: &Error) -> bool {
    is_full(error)
        || is_retained(error)
        || matches!(error.code, Code::AccessDenied | Code::ReadOnly)
}

async fn check_pack(repository: &Arc<Repository>, mut pack: Pack) -> Result<Pack> {
    let name = format!("{PACKS}/{}", pack.id);
    let bytes = match repository.store.get(&name, None).await {
        Ok(bytes) => bytes,
        // A prune has just deleted the pack as garbage.
        Err(error) if error.code == Code::NotFound => {
            pack.damage = None;
            return Ok(pack);
        }
        Err(error) if is_damage(&error) => {
            if pack.slots.is_empty() {
                match read_list(repository, PACKS, pack.id, pack.len).await {
                    Err(error) if !is_damage(&error) => return Err(error),
                    read => pack.slots = read.unwrap_or_default(),
                }
            }
            pack.damage = Some(check_blobs(repository, &pack).await?);
            return Ok(pack);
        }
        Err(error) => return Err(error),
    };
    let repository = repository.clone();
    let checked = task::spawn_blocking(move || check(&repository, pack, &bytes));
    checked.await.map_err(failed_task)
}

/// Checks the blobs one by one. A disk that fails to read the whole pack may still read most of them.
async fn check_blobs(repository: &Repository, pack: &Pack) -> Result<Damage> {
    let name = format!("{PACKS}/{}", pack.id);
    let mut bad = HashSet::new();
    let mut at = HEAD_LEN;
    for slot in &pack.slots {
        let range = at..at + u64::from(slot.stored_len);
        at = range.end;
        let read = match repository.store.get(&name, Some(range)).await {
            Err(error) if !is_damage(&error) => return Err(error),
            read => read.and_then(|stored| pack::load(&repository.keys, slot, stored)),
        };
        if read.is_err() {
            bad.insert(slot.id);
        }
    }
    Ok(Damage::new(bad, pack.slots.len()))
}

fn check(repository: &Repository, mut pack: Pack, bytes: &Bytes) -> Pack {
    // An empty list would make the pack look unreferenced.
    if pack.slots.is_empty() {
        pack.slots = pack::list_of(&repository.keys, bytes).unwrap_or_default();
    }
    if blake3::hash(bytes) == pack.id.0 && !pack.slots.is_empty() {
        pack.damage = None;
        return pack;
    }
    let mut at = HEAD_LEN as usize;
    let is_bad = |slot: &&Slot| {
        let begin = at;
        at += slot.stored_len as usize;
        at > bytes.len() || pack::load(&repository.keys, slot, bytes.slice(begin..at)).is_err()
    };
    let bad: HashSet<BlobId> = pack
        .slots
        .iter()
        .filter(is_bad)
        .map(|slot| slot.id)
        .collect();
    pack.damage = Some(Damage::new(bad, pack.slots.len()));
    pack
}

/// Records the blobs that backups need and that no pack holds.
///
/// # Errors
/// Store errors.
pub async fn write_lost(repository: &Repository, lost: &[BlobId]) -> Result<()> {
    let name = format!("{DAMAGED}/{LOST}");
    if lost.is_empty() {
        repository.store.remove(&name).await
    } else {
        repository.write(&name, DAMAGED_VERSION, &lost).await
    }
}

/// Reads the recorded damaged blobs of each pack, and the lost blobs.
pub(super) async fn marks(
    repository: &Repository,
) -> Result<(HashMap<PackId, HashSet<BlobId>>, Vec<BlobId>)> {
    let mut marks = HashMap::new();
    let mut lost = Vec::new();
    for object in repository.store.list(DAMAGED).await? {
        let name = format!("{DAMAGED}/{}", object.name);
        let blobs: Vec<BlobId> = match repository.read(&name, DAMAGED_VERSION).await {
            Ok(blobs) => blobs,
            // The record was just deleted, or is damaged itself, so the damage must be detected again.
            Err(error) if error.code == Code::NotFound || is_damage(&error) => continue,
            Err(error) => return Err(error),
        };
        match PackId::parse(&object.name) {
            Some(pack) => drop(marks.insert(pack, blobs.into_iter().collect())),
            None => lost = blobs,
        }
    }
    Ok((marks, lost))
}

/// Writes the index of `packs`, in as many objects as needed.
///
/// # Errors
/// Store errors. If the store is full, the objects written so far are removed.
pub async fn write_index(
    repository: &Repository,
    run: &BackupId,
    packs: Vec<Indexed>,
) -> Result<()> {
    let entry = |number: usize| Ok(packs[number].clone());
    write_index_from(repository, run, packs.len(), entry).await
}

/// Like [`write_index`] for `count` packs, but holds only the entries of one object at a time.
pub(super) async fn write_index_from(
    repository: &Repository,
    run: &BackupId,
    count: usize,
    entry: impl Fn(usize) -> Result<Indexed>,
) -> Result<()> {
    let mut written: Vec<String> = Vec::new();
    let mut next = 0;
    while next < count {
        let mut blobs = 0;
        let mut some = Vec::new();
        while blobs < BLOBS_FULL && next < count {
            let pack = entry(next)?;
            next += 1;
            blobs += pack.slots.len();
            some.push(pack);
        }
        let name = format!("{INDEX}/{run}-{:08x}", rand::random::<u32>());
        match repository.write(&name, INDEX_VERSION, &some).await {
            Err(error) if is_full(&error) => {
                for name in &written {
                    repository.store.remove(name).await?;
                }
                return Err(error);
            }
            stored => stored?,
        }
        written.push(name);
    }
    Ok(())
}

/// Whether an object begins like a pack. Without that or an index entry, nothing shows that Quarry wrote it.
pub(super) async fn has_pack_header(
    repository: &Repository,
    folder: &str,
    id: PackId,
) -> Result<bool> {
    let name = format!("{folder}/{id}");
    match repository.store.get(&name, Some(0..HEAD_LEN)).await {
        Ok(head) => Ok(head.starts_with(pack::MAGIC)),
        Err(error) if error.code == Code::NotFound || is_unreadable(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Reads the list at the end of a pack.
pub(super) async fn read_list(
    repository: &Repository,
    folder: &str,
    id: PackId,
    len: u64,
) -> Result<Vec<Slot>> {
    let name = format!("{folder}/{id}");
    let end = |tail: u64| Some(len.saturating_sub(tail)..len);
    let mut tail = repository.store.get(&name, end(TAIL_LEN)).await?;
    let needed = pack::tail_len(len, &tail).map_err(|error| error.context(&name))?;
    if needed > tail.len() as u64 {
        tail = repository.store.get(&name, end(needed)).await?;
    }
    let tail = tail.slice(tail.len().saturating_sub(needed as usize)..);
    pack::list(&repository.keys, &tail).map_err(|error| error.context(&name))
}
