//! Loads the stored data that a new backup builds on.

use super::compaction::compact;
use super::inventory::Inventory;
use crate::format::manifest::Manifest;
use crate::repository::blobs::Blobs;
use crate::repository::catalogue::write_index_from;
use crate::repository::run::Run;
use crate::repository::tree_copies;
use quarry_common::error::Result;
use std::sync::Arc;

/// The stored data that a new backup builds on.
pub(crate) struct Base {
    pub(crate) blobs: Blobs,
    /// Whether the backup may reuse directories of the previous backup without reading them.
    pub(crate) is_whole: bool,
}

impl Base {
    /// `previous` must have been read before this call, so that its packs are in the listing.
    pub(crate) async fn load(run: &Run, previous: Option<&Manifest>) -> Result<Base> {
        let repository = &run.repository;
        let inventory = Inventory::load(repository).await?;
        let garbage = run.garbage();
        let index = Arc::new(inventory.index(&garbage)?);
        let mut is_whole = inventory.is_whole(&index)?;
        if repository.store.can_archive() {
            // This backup may reuse the packs of an interrupted run, whose own lists become unreadable once archived.
            let mut adopted = Vec::new();
            for pack in &inventory.packs {
                if !pack.is_indexed && pack.slots.count > 0 && !garbage.contains(&pack.id) {
                    adopted.push(pack);
                }
            }
            let entry = |number: usize| inventory.indexed(adopted[number]);
            write_index_from(repository, &run.id, adopted.len(), entry).await?;
        }
        compact(run, &inventory).await?;
        drop(inventory);
        let blobs = Blobs::new(repository.clone(), index);
        if let Some(previous) = previous {
            is_whole &= tree_copies::cover(repository, &blobs, &previous.root).await?;
        }
        Ok(Base { blobs, is_whole })
    }
}
