//! Merges small index objects, so that a repository which is never pruned does not cost one request per backup.
//!
//! An object is deleted only when others list all its packs, including the missing ones, which are evidence of a loss.

use super::inventory::{IndexObject, Inventory};
use crate::repository::catalogue::{is_unwritable, write_index_from};
use crate::repository::run::Run;
use crate::repository::{AT_ONCE, INDEX, each};
use quarry_common::error::Result;
use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};

/// Longer index objects are left to a prune, which bounds the bytes that a backup rewrites.
const SMALL_LEN_MAX: u64 = 1 << 20;

/// Small index objects are merged from this many on.
const SMALL_MAX: usize = 3;

/// Merges the small index objects if there are too many, unless the store refuses that.
pub(super) async fn compact(run: &Run, inventory: &Inventory) -> Result<()> {
    match merge(run, inventory).await {
        Err(error) if is_unwritable(&error) => {
            tracing::info!("cannot merge index objects: {error}");
            Ok(())
        }
        merged => merged,
    }
}

async fn merge(run: &Run, inventory: &Inventory) -> Result<()> {
    // Concurrent runs agree on this order, so no two objects are deleted in favor of each other.
    let mut objects: Vec<&IndexObject> = inventory.indexes.iter().collect();
    objects.sort_by_key(|object| Reverse((object.packs.len(), &object.name)));
    let mut covered = HashSet::new();
    let mut redundant = Vec::new();
    let mut small = Vec::new();
    for object in objects {
        let before = covered.len();
        covered.extend(object.packs.iter().copied());
        if covered.len() == before {
            redundant.push(object);
        } else if object.len <= SMALL_LEN_MAX {
            small.push(object);
        }
    }
    // A store that retains objects stops the merge here, so that it does not get another copy of them in every run.
    remove(run, redundant).await?;
    if small.len() < SMALL_MAX {
        return Ok(());
    }
    let wanted: BTreeSet<_> = small.iter().flat_map(|object| &object.packs).collect();
    let entries = inventory.entries().filter(|(id, ..)| wanted.contains(id));
    let entries: Vec<_> = entries.collect();
    let entry = |number: usize| inventory.entry(entries[number]);
    write_index_from(&run.repository, &run.id, entries.len(), entry).await?;
    remove(run, small).await
}

async fn remove(run: &Run, objects: Vec<&IndexObject>) -> Result<()> {
    let names = objects
        .iter()
        .map(|object| format!("{INDEX}/{}", object.name));
    let removed = each(Vec::from_iter(names), AT_ONCE, |name| {
        let repository = run.repository.clone();
        async move { repository.store.remove(&name).await }
    });
    removed.await.map(drop)
}
