//! Keeps directories readable when a lifecycle rule moves `packs/` to an archive class.
//!
//! In a store that [can archive](crate::store::Store::can_archive), every pack with directories or span lists is also
//! stored as `trees/HASH`, and readers prefer that copy. `packs/` stays complete, so release 0.1.0, which ignores
//! `trees/`, can still back up, restore and prune, and a lost copy loses no data.

use super::blobs::Blobs;
use super::reachability::Marker;
use super::writer::Kind;
use super::{PACKS, Repository, TREES, each, failed_task, is_damage, is_retained, is_unreadable};
use crate::format::contents::{Contents, Span};
use crate::format::entry::{Entry, Node};
use crate::format::ids::{BlobId, PackId};
use bytes::Bytes;
use quarry_common::error::{Code, Result};
use quarry_common::task;
use std::collections::HashSet;
use std::sync::Arc;

/// Packs that are copied at a time.
const COPIES_AT_ONCE: usize = 3;

/// Reads a whole pack from `folder`. Returns `None` if it is damaged.
async fn read_intact(repository: &Repository, folder: &str, id: PackId) -> Result<Option<Bytes>> {
    let bytes = match repository.store.get(&format!("{folder}/{id}"), None).await {
        Err(error) if is_damage(&error) => return Ok(None),
        read => read?,
    };
    let check = move || (blake3::hash(&bytes) == id.0).then_some(bytes);
    let checked = task::spawn_blocking(check).await;
    checked.map_err(failed_task)
}

/// Copies packs to `trees/` and returns those that were copied. Skips packs that are damaged, archived or gone.
pub(super) async fn make(
    repository: &Arc<Repository>,
    packs: HashSet<PackId>,
) -> Result<HashSet<PackId>> {
    let copied = each(packs, COPIES_AT_ONCE, |id| {
        let repository = repository.clone();
        async move {
            let bytes = match read_intact(&repository, PACKS, id).await {
                Ok(Some(bytes)) => bytes,
                Err(error) if !is_unreadable(&error) && error.code != Code::NotFound => {
                    return Err(error);
                }
                Ok(None) | Err(_) => return Ok(None),
            };
            let name = format!("{TREES}/{id}");
            match repository.store.put(&name, vec![bytes]).await {
                Err(error) if is_retained(&error) => Ok(None),
                stored => stored.map(|()| Some(id)),
            }
        }
    });
    Ok(copied.await?.into_iter().flatten().collect())
}

/// Checks a copy against its name. Removes a damaged copy, so that the next prune makes it again, and returns false.
pub(crate) async fn check(repository: &Repository, id: PackId) -> Result<bool> {
    match read_intact(repository, TREES, id).await {
        Ok(Some(_)) => Ok(true),
        Ok(None) => {
            if let Err(error) = repository.store.remove(&format!("{TREES}/{id}")).await {
                tracing::warn!("cannot remove a damaged copy: {error}");
            }
            Ok(false)
        }
        // A prune has just removed it.
        Err(error) if error.code == Code::NotFound => Ok(true),
        Err(error) => Err(error),
    }
}

/// Makes the missing copies for a backup that a new one builds on. Returns false if some of its directories cannot be
/// read or copied: the new backup must then store its own.
pub(super) async fn cover(
    repository: &Arc<Repository>,
    blobs: &Blobs,
    root: &Entry,
) -> Result<bool> {
    if !repository.store.can_archive() || is_top_copied(blobs, root).await? {
        return Ok(true);
    }
    let index = blobs.index();
    let mut packs = HashSet::new();
    let mut note = |id: BlobId, kind: Kind| -> Result<()> {
        if kind == Kind::Tree
            && let Some((pack, place)) = index.locate(&id)?
            && !place.has_copy
        {
            packs.insert(pack);
        }
        Ok(())
    };
    let is_readable = match Marker::default().add(blobs, root, &mut note).await {
        Ok(lost) => lost.unknown == 0,
        Err(error) if is_unreadable(&error) => false,
        Err(error) => return Err(error),
    };
    let wanted = packs.len();
    let copied = make(repository, packs).await?;
    index.handle_copied(|pack| copied.contains(pack));
    Ok(is_readable && copied.len() == wanted)
}

/// Whether the topmost tree blobs of a backup have copies. Those below then have too, because a run that makes copies
/// makes all that its backup needs. If it was interrupted, the next prune makes the rest.
async fn is_top_copied(blobs: &Blobs, root: &Entry) -> Result<bool> {
    let index = blobs.index();
    let mut pending = vec![root.node.clone()];
    while let Some(node) = pending.pop() {
        let Node::Directory { contents, .. } = node else {
            continue;
        };
        let Contents::Spans { spans, .. } = &contents else {
            let entries = blobs.entries(&contents).await?;
            pending.extend(entries.into_iter().map(|entry| entry.node));
            continue;
        };
        for id in spans.iter().filter_map(Span::blob) {
            if !index.locate(&id)?.is_some_and(|(_, place)| place.has_copy) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}
