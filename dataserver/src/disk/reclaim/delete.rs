//! Deletes a chunk.

use crate::disk::directory::data_file::sync_directory;
use crate::disk::format::entry::Entry;
use crate::disk::format::name::ChunkName;
use crate::disk::shared::Shared;
use quarry_common::{Code, Error, Result};

/// Deletes a chunk; see [`crate::disk::Disk::delete`].
///
/// The order matters after a crash. The file is removed before its entry: recovery reports an entry without a file
/// to the metaservers, but would index a file without an entry again. A quarantine marker is removed last, once the
/// deletion is durable, so that a bad copy cannot come back without it.
pub fn delete(shared: &Shared, name: ChunkName, allowed: impl FnOnce() -> bool) -> Result<bool> {
    shared.health.check()?;
    if shared.trash.hold.keeps_all() {
        let text = "nothing is deleted until the restore of the metadata is confirmed";
        return Err(Error::new(Code::Busy, text));
    }
    let busy = || {
        let text = format!("{name} is being written on disk {}", shared.identity.disk);
        Error::new(Code::Busy, text)
    };
    // Under this claim the chunk has no durable bytes, so the disk can no longer confirm that it has the chunk.
    let claim = shared.open_chunks.claim_again(name, || Ok(None))?;
    let claim = claim.ok_or_else(busy)?;
    let entry = shared.index.get(name)?;
    let path = shared.chunk_path(name);
    let is_bad = shared.quarantine.reason(name).is_some();
    // A bad copy may have a file and no entry.
    let has_file = matches!(entry, Some(Entry::File { .. })) || (is_bad && path.exists());
    if (entry.is_none() && !is_bad) || !allowed() {
        return Ok(false);
    }
    if has_file && path.exists() {
        shared.trash.put(&path)?;
    }
    shared
        .index
        .remove(name)
        .map_err(|error| shared.index_failed(&error))?;
    shared.missing.forget(name);
    if is_bad {
        sync_directory(&shared.paths.folder(name.folder()), &shared.health)?;
        let flushed = shared.index.flush();
        flushed.map_err(|error| shared.index_failed(&error))?;
        shared.quarantine.remove(name, &shared.health)?;
    }
    drop(claim);
    Ok(true)
}
