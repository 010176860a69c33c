//! Finds the packs of a repository and the blobs in them, in memory that does not grow with the number of blobs.
//!
//! The store's listing decides which packs exist. Index objects only avoid reading the blob list at the end of each
//! pack, so a missing or damaged one costs time but no data, and the packs of a killed run are found without one.

use super::index::{Index, IndexedPack};
use crate::format::ids::{BlobId, PackId};
use crate::format::pack::Slot;
use crate::repository::catalogue::{
    self, Damage, INDEX_VERSION, Indexed, Pack, has_pack_header, read_list,
};
use crate::repository::temporary::slot_log::{SlotLog, SlotRange};
use crate::repository::temporary::spill::SpillMap;
use crate::repository::{AT_ONCE, INDEX, PACKS, Repository, TREES, each, is_archived, is_damage};
use crate::store::Object;
use quarry_common::error::{Code, Error, Result};
use quarry_common::sync::lock;
use quarry_common::task::BoxFuture;
use quarry_common::time::Nanos;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};

/// Index objects that are read at a time. Each takes up to 15 MB while it is decoded.
const INDEXES_AT_ONCE: usize = 6;

/// An existing pack, without its blob list.
pub(crate) struct PackInfo {
    pub(crate) id: PackId,
    /// The pack's expected length.
    pub(crate) len: u64,
    /// When it was stored, by the clock of the store.
    pub(crate) stored: Nanos,
    /// Empty if the contents are unknown.
    pub(crate) slots: SlotRange,
    pub(crate) damage: Option<Damage>,
    /// Whether an index object lists it.
    pub(crate) is_indexed: bool,
    /// Whether it has a tree copy of the right length.
    pub(crate) has_copy: bool,
}

/// A readable index object.
pub(crate) struct IndexObject {
    pub(crate) name: String,
    pub(crate) len: u64,
    pub(crate) packs: Vec<PackId>,
}

/// The packs and index objects of a repository, and their known damage.
#[derive(Default)]
pub(crate) struct Inventory {
    /// In the order in which they were stored.
    pub(crate) packs: Vec<PackInfo>,
    /// Length and blobs of the indexed packs that do not exist, because they were lost or just deleted.
    pub(crate) missing: HashMap<PackId, (u64, SlotRange)>,
    /// Blobs that some backup needed and that the last prune did not find.
    pub(crate) lost: Vec<BlobId>,
    /// The readable index objects.
    pub(crate) indexes: Vec<IndexObject>,
    /// The unreadable ones.
    pub(crate) damaged_indexes: Vec<(String, Error)>,
    /// The objects in `trees/`.
    pub(crate) copies: HashMap<PackId, Object>,
    /// Packs whose contents are unknown because they are archived and in no index object, each with its read error.
    pub(crate) opaque: HashMap<PackId, Error>,
    /// Objects in `packs/` that have the name of a pack and nothing else of one. They are never deleted.
    pub(crate) foreign: HashSet<PackId>,
    log: SlotLog,
    needs_copies: bool,
}

/// An inventory that concurrent tasks fill.
struct Loading {
    inventory: Inventory,
    /// The packs in the listing that have not been added yet.
    pending: HashMap<PackId, Object>,
    /// Packs seen in an index object. Several may name one pack.
    seen: HashSet<PackId>,
}

impl Loading {
    fn add_indexed(&mut self, indexed: &Indexed) -> Result<()> {
        if !self.seen.insert(indexed.id) {
            return Ok(());
        }
        let inventory = &mut self.inventory;
        let slots = inventory.log.append(&indexed.slots)?;
        match self.pending.remove(&indexed.id) {
            Some(object) => inventory.packs.push(PackInfo {
                id: indexed.id,
                len: indexed.len,
                stored: object.modified,
                slots,
                damage: Damage::of_length(indexed, object.len),
                is_indexed: true,
                has_copy: inventory.has_copy(&indexed.id, indexed.len),
            }),
            None => drop(inventory.missing.insert(indexed.id, (indexed.len, slots))),
        }
        Ok(())
    }

    fn add_unindexed(
        &mut self,
        id: PackId,
        object: &Object,
        list: Result<Vec<Slot>>,
    ) -> Result<()> {
        let inventory = &mut self.inventory;
        let (slots, damage) = match list {
            Ok(slots) => (slots, None),
            Err(error) if is_damage(&error) => {
                let why = error.text;
                let bad = HashSet::new();
                (Vec::new(), Some(Damage { why, bad }))
            }
            Err(error) if is_archived(&error) => {
                inventory.opaque.insert(id, error);
                (Vec::new(), None)
            }
            // A prune has just removed it.
            Err(error) if error.code == Code::NotFound => return Ok(()),
            Err(error) => return Err(error),
        };
        let slots = inventory.log.append(&slots)?;
        inventory.packs.push(PackInfo {
            id,
            len: object.len,
            stored: object.modified,
            slots,
            damage,
            is_indexed: false,
            has_copy: inventory.has_copy(&id, object.len),
        });
        Ok(())
    }
}

async fn list_packs(repository: &Repository, folder: &str) -> Result<HashMap<PackId, Object>> {
    let objects = repository.store.list(folder).await?.into_iter();
    let packs = objects.filter_map(|object| Some((PackId::parse(&object.name)?, object)));
    Ok(packs.collect())
}

/// Reads the index objects that are not among those `tried`. Returns false if one has been replaced meanwhile.
async fn read_indexes(
    repository: &Arc<Repository>,
    loading: &Arc<Mutex<Loading>>,
    tried: &mut HashSet<String>,
) -> Result<bool> {
    let mut objects = repository.index_objects().await?;
    objects.retain(|object| tried.insert(object.name.clone()));
    let read = each(objects, INDEXES_AT_ONCE, |object| {
        let repository = repository.clone();
        let loading = loading.clone();
        async move {
            let name = format!("{INDEX}/{}", object.name);
            let read: Result<Vec<Indexed>> = repository.read(&name, INDEX_VERSION).await;
            let mut loading = lock(&loading);
            match read {
                Ok(packs) => {
                    loading.inventory.indexes.push(IndexObject {
                        name: object.name,
                        len: object.len,
                        packs: packs.iter().map(|pack| pack.id).collect(),
                    });
                    for pack in &packs {
                        loading.add_indexed(pack)?;
                    }
                }
                Err(error) if error.code == Code::NotFound => return Ok(false),
                Err(error) if is_damage(&error) => {
                    loading.inventory.damaged_indexes.push((object.name, error));
                }
                Err(error) => return Err(error),
            }
            Ok(true)
        }
    });
    Ok(!read.await?.contains(&false))
}

async fn read_unindexed(repository: &Arc<Repository>, loading: &Arc<Mutex<Loading>>) -> Result<()> {
    let pending = std::mem::take(&mut lock(loading).pending);
    let read = each(pending, AT_ONCE, |(id, object)| {
        let repository = repository.clone();
        let loading = loading.clone();
        async move {
            let has_copy = lock(&loading).inventory.has_copy(&id, object.len);
            let folder = if has_copy { TREES } else { PACKS };
            let mut list = read_list(&repository, folder, id, object.len).await;
            if has_copy && list.is_err() {
                list = read_list(&repository, PACKS, id, object.len).await;
            }
            if list.as_ref().is_err_and(is_damage)
                && !has_pack_header(&repository, PACKS, id).await?
            {
                lock(&loading).inventory.foreign.insert(id);
                return Ok(());
            }
            lock(&loading).add_unindexed(id, &object, list)
        }
    });
    read.await.map(drop)
}

impl Inventory {
    #[inline(never)]
    pub(crate) fn load(repository: &Arc<Repository>) -> BoxFuture<'_, Result<Inventory>> {
        Box::pin(async move {
            // Packs first: an index object that is written meanwhile only names packs that this run does not use.
            let pending = list_packs(repository, PACKS).await?;
            let mut inventory = Inventory {
                needs_copies: repository.store.can_archive(),
                ..Inventory::default()
            };
            if inventory.needs_copies {
                inventory.copies = list_packs(repository, TREES).await?;
            }
            let loading = Arc::new(Mutex::new(Loading {
                inventory,
                pending,
                seen: HashSet::new(),
            }));
            let mut tried = HashSet::new();
            while !read_indexes(repository, &loading, &mut tried).await? {}
            read_unindexed(repository, &loading).await?;
            let mut inventory = std::mem::take(&mut lock(&loading).inventory);
            let (mut marks, lost) = catalogue::marks(repository).await?;
            inventory.lost = lost;
            for pack in &mut inventory.packs {
                if let Some(bad) = marks.remove(&pack.id) {
                    pack.damage = Some(Damage::new(bad, pack.slots.count));
                }
            }
            let packs = &mut inventory.packs;
            packs.sort_unstable_by_key(|pack| (pack.stored, pack.id));
            Ok(inventory)
        })
    }

    fn has_copy(&self, id: &PackId, len: u64) -> bool {
        self.copies.get(id).is_some_and(|copy| copy.len == len)
    }

    pub(crate) fn slots(&self, range: SlotRange) -> Result<Vec<Slot>> {
        self.log.read(range)
    }

    /// A pack with its blob list.
    pub(crate) fn pack(&self, pack: &PackInfo) -> Result<Pack> {
        Ok(Pack {
            id: pack.id,
            len: pack.len,
            stored: pack.stored,
            slots: self.slots(pack.slots)?,
            damage: pack.damage.clone(),
        })
    }

    /// A pack's entry for an index object.
    pub(crate) fn indexed(&self, pack: &PackInfo) -> Result<Indexed> {
        self.entry((pack.id, pack.len, pack.slots))
    }

    /// The id, length and blobs of all packs, including the missing ones.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (PackId, u64, SlotRange)> {
        let existing = (self.packs.iter()).map(|pack| (pack.id, pack.len, pack.slots));
        let missing = (self.missing.iter()).map(|(&id, &(len, range))| (id, len, range));
        existing.chain(missing)
    }

    /// Reads the blobs of one of the [`Inventory::entries`].
    pub(crate) fn entry(&self, (id, len, range): (PackId, u64, SlotRange)) -> Result<Indexed> {
        let slots = self.slots(range)?;
        Ok(Indexed { id, len, slots })
    }

    /// Applies the result of examining the pack at position `number`.
    pub(crate) fn handle_examined(&mut self, number: usize, examined: Pack) -> Result<()> {
        let pack = &mut self.packs[number];
        if pack.slots.count == 0 {
            pack.slots = self.log.append(&examined.slots)?;
        }
        pack.damage = examined.damage;
        Ok(())
    }

    /// The error to report for a blob that is not in the index but may be in an archived pack.
    pub(crate) fn opaque_error(&self) -> Option<Error> {
        self.opaque.values().next().cloned()
    }

    /// Builds the index of all readable blobs. New backups must not reuse blobs that are only in `garbage` packs.
    pub(crate) fn index(&self, garbage: &HashSet<PackId>) -> Result<Index> {
        let mut packs: Vec<&PackInfo> = self.packs.iter().collect();
        // The last pack that has a blob wins. The sort is stable, so among equals that is the newest.
        packs.sort_by_key(|pack| (!garbage.contains(&pack.id), pack.has_copy));
        let mut index = Index::new(SpillMap::default(), self.needs_copies);
        for pack in packs {
            let entry = IndexedPack {
                id: pack.id,
                is_garbage: garbage.contains(&pack.id),
                has_copy: pack.has_copy.into(),
            };
            index.add(entry, &self.slots(pack.slots)?, pack.damage.as_ref())?;
        }
        index.finish()
    }

    /// Whether every blob known to be damaged or lost has an intact copy, and the contents of all packs are known.
    /// `index` must come from this inventory.
    pub(crate) fn is_whole(&self, index: &Index) -> Result<bool> {
        // An object that looks foreign may be a pack that has lost its first and last bytes.
        if !self.foreign.is_empty() || self.packs.iter().any(|pack| pack.slots.count == 0) {
            return Ok(false);
        }
        for (_, range) in self.missing.values() {
            for slot in self.slots(*range)? {
                if index.locate(&slot.id)?.is_none() {
                    return Ok(false);
                }
            }
        }
        let damages = self.packs.iter().filter_map(|pack| pack.damage.as_ref());
        for blob in damages.flat_map(|damage| &damage.bad).chain(&self.lost) {
            if index.locate(blob)?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Bytes of memory held for blobs.
    #[cfg(test)]
    pub(crate) fn resident(&self) -> usize {
        self.log.resident()
    }
}
