//! The index of a run: maps each readable blob to its location. Large indexes live in a temporary file.

use crate::format::ids::{BlobId, PackId};
use crate::format::pack::{HEAD_LEN, Slot};
use crate::repository::catalogue::Damage;
use crate::repository::temporary::spill::SpillMap;
use crate::repository::writer::Kind;
use quarry_common::error::Result;
use std::sync::atomic::{AtomicBool, Ordering};

/// The location of a blob in a pack.
#[derive(Clone, Copy, Debug)]
pub struct BlobLocation {
    /// Whether the pack has a [tree copy](crate::repository::tree_copies).
    pub(in crate::repository) has_copy: bool,
    is_garbage: bool,
    /// The blob's offset in the pack.
    pub offset: u32,
    /// The blob's stored length in the pack.
    pub stored_len: u32,
    /// The blob's uncompressed length.
    pub len: u32,
}

/// A pack in an [`Index`].
pub(in crate::repository) struct IndexedPack {
    pub(in crate::repository) id: PackId,
    pub(in crate::repository) is_garbage: bool,
    pub(in crate::repository) has_copy: AtomicBool,
}

/// The locations of all readable blobs.
#[derive(Default)]
pub struct Index {
    packs: Vec<IndexedPack>,
    /// Pack number, offset, stored length and length. They are big-endian, so the last pack that has a blob wins.
    places: SpillMap<16>,
    /// Whether trees count as stored only in a pack that has a tree copy.
    needs_copies: bool,
}

impl Index {
    pub(in crate::repository) fn new(places: SpillMap<16>, needs_copies: bool) -> Index {
        Index {
            packs: Vec::new(),
            places,
            needs_copies,
        }
    }

    /// Adds the undamaged blobs of a pack. They take precedence over those of earlier packs.
    pub(in crate::repository) fn add(
        &mut self,
        pack: IndexedPack,
        slots: &[Slot],
        damage: Option<&Damage>,
    ) -> Result<()> {
        let number = self.packs.len() as u32;
        self.packs.push(pack);
        let mut offset = HEAD_LEN as u32;
        for slot in slots {
            if damage.is_none_or(|damage| !damage.bad.contains(&slot.id)) {
                let fields = [number, offset, slot.stored_len, slot.len].map(u32::to_be_bytes);
                let mut place = [0; 16];
                place.copy_from_slice(fields.as_flattened());
                self.places.insert(slot.id.0, place)?;
            }
            offset = offset.saturating_add(slot.stored_len);
        }
        Ok(())
    }

    /// Prepares for lookups after the last [`Index::add`].
    pub(in crate::repository) fn finish(mut self) -> Result<Index> {
        self.places.compact()?;
        Ok(self)
    }

    /// Finds a blob. Returns `None` if it is missing or damaged.
    ///
    /// # Errors
    /// `Configuration` if the index's temporary file cannot be read.
    pub fn locate(&self, id: &BlobId) -> Result<Option<(PackId, BlobLocation)>> {
        Ok(self.places.get(&id.0)?.map(|place| {
            let (fields, _) = place.as_chunks::<4>();
            let [number, offset, stored_len, len] =
                [0, 1, 2, 3].map(|field| u32::from_be_bytes(fields[field]));
            let pack = &self.packs[number as usize];
            let place = BlobLocation {
                has_copy: pack.has_copy.load(Ordering::Relaxed),
                is_garbage: pack.is_garbage,
                offset,
                stored_len,
                len,
            };
            (pack.id, place)
        }))
    }

    /// Whether a new backup may refer to the stored blob instead of storing it again.
    pub(in crate::repository) fn is_reusable(&self, id: &BlobId, kind: Kind) -> Result<bool> {
        let needs_copy = self.needs_copies && kind == Kind::Tree;
        let found = self.locate(id)?;
        Ok(found.is_some_and(|(_, place)| !place.is_garbage && (place.has_copy || !needs_copy)))
    }

    /// Records that the selected packs now have a tree copy.
    pub(in crate::repository) fn handle_copied(&self, is_copied: impl Fn(&PackId) -> bool) {
        for pack in self.packs.iter().filter(|pack| is_copied(&pack.id)) {
            pack.has_copy.store(true, Ordering::Relaxed);
        }
    }

    /// Like [`Index::locate`], but a failed lookup counts as a missing blob. Never decide a deletion with it.
    pub fn find(&self, id: &BlobId) -> Option<(PackId, BlobLocation)> {
        self.locate(id).unwrap_or_else(|error| {
            tracing::warn!("{error}");
            None
        })
    }

    /// Whether [`Index::find`] finds a readable copy of the blob.
    pub fn has(&self, id: &BlobId) -> bool {
        self.find(id).is_some()
    }

    /// Whether [`Index::find`] finds the blob in a pack that is not garbage.
    pub fn keeps(&self, id: &BlobId) -> bool {
        self.find(id).is_some_and(|(_, place)| !place.is_garbage)
    }

    /// Bytes of memory held for blobs.
    #[cfg(test)]
    pub(in crate::repository) fn resident(&self) -> usize {
        self.places.resident()
    }
}
