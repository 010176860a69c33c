//! The state of one garbage collection pass: the existing packs, the live blobs, and the steps that [`super`] orders.

use crate::format::entry::Entry;
use crate::format::ids::{BackupId, BlobId, PackId};
use crate::format::pack::SHORT_LEN;
use crate::repository::blobs::Blobs;
use crate::repository::catalogue::{Index, examine, write_index_from, write_lost};
use crate::repository::damage::LOST_MAX;
use crate::repository::listing::Listing;
use crate::repository::lookup::inventory::{Inventory, PackInfo};
use crate::repository::reachability::Marker;
use crate::repository::temporary::spill::SpillMap;
use crate::repository::writer::{Kind, StoredPacks, Writer};
use crate::repository::{
    ListedBackup, PACKS, Repository, is_archived, is_damage, is_full, is_retained, tree_copies,
};
use quarry_common::error::{Code, Error, Result};
use quarry_common::time::Nanos;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// A pack is repacked if less than `1 / NEEDED_PART` of it is live.
const NEEDED_PART: u64 = 2;

/// Packs shorter than [`SHORT_LEN`] are merged when there are more than this many.
const SHORT_MAX: usize = 32;

/// Index objects are merged if there are more than this.
const INDEXES_MAX: usize = 64;

/// Maximum number of packs in one list. The rest go into the next list.
const LISTED_MAX: usize = 100_000;

/// The value of a tree blob in [`Sweep::needed`]. It is greater than that of a data blob, so it wins.
const TREE: [u8; 1] = [1];

/// The existing packs and the live blobs.
pub(in crate::repository) struct Sweep {
    repository: Arc<Repository>,
    pub(in crate::repository) inventory: Inventory,
    /// Packs that are in a garbage list.
    pub(in crate::repository) listed: HashSet<PackId>,
    index: Arc<Index>,
    /// The live blobs and their kinds.
    needed: SpillMap<1>,
    /// Stored bytes of live blobs in each pack that has any. A blob counts only in the pack that the index names.
    live: HashMap<PackId, u64>,
    /// Live blobs that are in no pack, up to [`LOST_MAX`].
    lost: Vec<BlobId>,
    /// Packs with live trees and no tree copy.
    uncopied: HashSet<PackId>,
}

/// The root directories of backups, all of which must be readable.
pub(in crate::repository) fn roots(backups: Vec<ListedBackup>) -> Result<Vec<(BackupId, Entry)>> {
    let root = |ListedBackup { id, manifest }| match manifest {
        Ok(manifest) => Ok((id, manifest.root)),
        Err(error) => Err(unreadable_backup(error, &id)),
    };
    backups.into_iter().map(root).collect()
}

impl Sweep {
    /// Finds the live blobs of all stored backups, after checking damaged packs once more.
    pub(in crate::repository) async fn begin(
        repository: &Arc<Repository>,
        listed: HashSet<PackId>,
    ) -> Result<Sweep> {
        let roots = roots(Listing::load(repository, &[]).await?.read().await?)?;
        let mut inventory = Inventory::load(repository).await?;
        // A blob that was unreadable once may be readable now, and is lost when its pack is deleted.
        for number in 0..inventory.packs.len() {
            if inventory.packs[number].damage.is_none() {
                continue;
            }
            let pack = inventory.pack(&inventory.packs[number])?;
            let id = pack.id;
            match examine(repository, pack).await {
                Err(error) if is_archived(&error) => drop(inventory.opaque.insert(id, error)),
                examined => inventory.handle_examined(number, examined?)?,
            }
        }
        Sweep::mark(repository, inventory, listed, &roots).await
    }

    /// Finds the blobs that `roots` reference. Writes nothing to the repository.
    pub(in crate::repository) async fn mark(
        repository: &Arc<Repository>,
        inventory: Inventory,
        listed: HashSet<PackId>,
        roots: &[(BackupId, Entry)],
    ) -> Result<Sweep> {
        let index = Arc::new(inventory.index(&listed)?);
        let blobs = Blobs::new(repository.clone(), index.clone());
        let mut marker = Marker::default();
        let mut needed = SpillMap::default();
        for (id, root) in roots {
            let mut note = |blob: BlobId, kind: Kind| {
                needed.insert(blob.0, if kind == Kind::Tree { TREE } else { [0] })
            };
            let lost = match marker.add(&blobs, root, &mut note).await {
                Err(error) if is_archived(&error) => return Err(archived_backup(error, id)),
                lost => lost?,
            };
            if lost.unknown > 0 {
                if let Some(error) = inventory.opaque_error() {
                    return Err(archived_backup(error, id));
                }
                let text = format!(
                    "{} of its directories and large files cannot be read",
                    lost.unknown
                );
                let error = Error::new(Code::ChecksumMismatch, text);
                return Err(unreadable_backup(error, id));
            }
        }
        drop((marker, blobs));
        let mut live = HashMap::new();
        let mut lost = Vec::new();
        let mut uncopied = HashSet::new();
        needed.for_each(|blob, kind| {
            match index.locate(&BlobId(blob))? {
                Some((pack, place)) => {
                    *live.entry(pack).or_insert(0) += u64::from(place.stored_len);
                    if kind == TREE && !place.has_copy {
                        uncopied.insert(pack);
                    }
                }
                None if lost.len() < LOST_MAX => lost.push(BlobId(blob)),
                None => {}
            }
            Ok(())
        })?;
        Ok(Sweep {
            repository: repository.clone(),
            inventory,
            listed,
            index,
            needed,
            live,
            lost,
            uncopied,
        })
    }

    /// Whether a pack holds live blobs that no other pack provides.
    pub(in crate::repository) fn is_needed(&self, pack: &PackId) -> bool {
        self.live.contains_key(pack)
    }

    /// Whether an object's contents are unknown, so that it may be another program's or hold lost blobs.
    pub(in crate::repository) fn is_unknown(&self, pack: &PackId) -> bool {
        self.inventory.opaque.contains_key(pack) || self.inventory.foreign.contains(pack)
    }

    /// Bytes that no backup needs: whole packs, and the dead blobs of the others.
    pub(in crate::repository) fn unneeded(&self) -> u64 {
        let dead = |pack: &PackInfo| match self.live.get(&pack.id) {
            Some(live) => pack.slots.stored_len.saturating_sub(*live),
            None => pack.len,
        };
        self.inventory.packs.iter().map(dead).sum()
    }

    /// Selects unlisted packs stored before `since` that are damaged, mostly dead, or short and worth merging.
    pub(in crate::repository) fn garbage(&self, since: Nanos) -> HashSet<PackId> {
        let is_settled = |pack: &&PackInfo| pack.stored < since && !self.listed.contains(&pack.id);
        let settled: Vec<&PackInfo> = self.inventory.packs.iter().filter(is_settled).collect();
        let short = settled.iter().filter(|pack| pack.len < SHORT_LEN).count();
        let is_garbage = |pack: &&&PackInfo| {
            let live = self.live.get(&pack.id);
            pack.damage.is_some()
                || live.is_none_or(|live| live * NEEDED_PART < pack.slots.stored_len)
                || pack.len < SHORT_LEN && short > SHORT_MAX
        };
        let garbage = settled.iter().filter(is_garbage).take(LISTED_MAX);
        garbage.map(|pack| pack.id).collect()
    }

    /// Copies the live blobs of the selected packs into new packs, and returns those. Adds the packs that cannot be read
    /// because they are archived to `archived`: they must stay.
    pub(in crate::repository) async fn copy(
        &self,
        selected: &HashSet<PackId>,
        archived: &mut HashSet<PackId>,
    ) -> Result<StoredPacks> {
        let blobs = Blobs::new(self.repository.clone(), self.index.clone());
        let writer = Writer::new(self.repository.clone(), Arc::default());
        for pack in &self.inventory.packs {
            if !selected.contains(&pack.id) || !self.is_needed(&pack.id) {
                continue;
            }
            for slot in self.inventory.slots(pack.slots)? {
                let kind = match self.needed.get(&slot.id.0)? {
                    Some(TREE) => Kind::Tree,
                    Some(_) => Kind::Data,
                    None => continue,
                };
                let home = self.index.locate(&slot.id)?;
                if home.is_none_or(|(home, _)| home != pack.id) {
                    continue;
                }
                match blobs.read(&slot.id).await {
                    Ok(bytes) => drop(writer.store(kind, bytes).await?),
                    Err(error) if is_archived(&error) => {
                        archived.insert(pack.id);
                        break;
                    }
                    Err(error) if is_damage(&error) => {
                        return Err(self.found_damaged(pack, error).await?);
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        writer.flush().await
    }

    /// Records the damage to a pack and returns the error that aborts this prune. The next prune skips the damaged
    /// blobs.
    async fn found_damaged(&self, pack: &PackInfo, error: Error) -> Result<Error> {
        let examined = examine(&self.repository, self.inventory.pack(pack)?).await?;
        if examined.damage.is_none() {
            let text = format!(
                "{PACKS}/{} was removed by another prune, or was temporarily unreadable: run the prune again",
                pack.id
            );
            return Ok(Error::new(Code::Busy, text));
        }
        let text = format!(
            "{}: nothing was removed; run the prune again, which skips the damaged data; the next backup stores it \
             again if the cluster still has it",
            error.text
        );
        Ok(Error::new(error.code, text))
    }

    /// Makes the missing tree copies, except for the packs in `replaced`. A full store postpones this.
    pub(in crate::repository) async fn copy_trees(&self, replaced: &HashSet<PackId>) -> Result<()> {
        if !self.repository.store.can_archive() {
            return Ok(());
        }
        match tree_copies::make(&self.repository, &self.uncopied - replaced).await {
            Err(error) if !is_full(&error) => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Records the live blobs that are lost, so that the next backup checks every file.
    pub(in crate::repository) async fn write_lost(&self) -> Result<()> {
        if self.lost.is_empty() && self.inventory.lost.is_empty() {
            return Ok(());
        }
        match write_lost(&self.repository, &self.lost).await {
            // The old record stays. If it names any blob that is still lost, it has the same effect.
            Err(error) if is_retained(&error) => {
                tracing::warn!("cannot update the record of lost data: {error}");
                Ok(())
            }
            written => written,
        }
    }

    /// Whether the index objects need no rewrite if no pack is added or deleted.
    pub(in crate::repository) fn is_index_current(&self) -> bool {
        let inventory = &self.inventory;
        let is_indexed = |pack: &PackInfo| pack.is_indexed || pack.slots.count == 0;
        inventory.missing.is_empty()
            && inventory.damaged_indexes.is_empty()
            && inventory.indexes.len() <= INDEXES_MAX
            && inventory.packs.iter().all(is_indexed)
    }

    /// Writes index objects for all packs that stay. Returns false if the store has no space for them.
    pub(in crate::repository) async fn write_index(
        &self,
        run: &BackupId,
        going: &HashSet<PackId>,
        copied: &StoredPacks,
    ) -> Result<bool> {
        let mut staying = Vec::new();
        for pack in &self.inventory.packs {
            // The contents of a pack without a list are unknown.
            if !going.contains(&pack.id) && pack.slots.count > 0 {
                staying.push(pack);
            }
        }
        let entry = |number: usize| match staying.get(number) {
            Some(pack) => self.inventory.indexed(pack),
            None => copied.indexed(number - staying.len()),
        };
        let count = staying.len() + copied.count();
        match write_index_from(&self.repository, run, count, entry).await {
            Err(error) if is_full(&error) => {
                tracing::info!("not enough space to write a new index: {error}");
                Ok(false)
            }
            written => written.map(|()| true),
        }
    }

    /// Bytes of memory held for blobs.
    #[cfg(test)]
    pub(in crate::repository) fn resident(&self) -> usize {
        self.inventory.resident() + self.index.resident() + self.needed.resident()
    }
}

fn archived_backup(error: Error, backup: &BackupId) -> Error {
    let text = format!(
        "nothing was removed because directories of backup {backup} are archived, so the data it needs is unknown: \
         drop it with 'quarry backup forget', or prune once while the packs are restored, which copies the \
         directories to trees/ ({error})"
    );
    Error::new(error.code, text)
}

pub(in crate::repository) fn unreadable_backup(error: Error, backup: &BackupId) -> Error {
    let text = format!(
        "nothing was removed because backup {backup} cannot be read and the data it needs is unknown: run 'quarry \
         backup verify' for details, or 'quarry backup forget' to drop it ({error})"
    );
    Error::new(error.code, text)
}
