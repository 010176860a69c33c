//! Keeps space for the index when another program fills the file system. Without it, the disk could not start.

use super::trash::Trash;
use crate::disk::directory::space::{INDEX_FREE_LEN, Space};
use quarry_common::Result;
use quarry_common::limits::kept_from_clients;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::{self, File};
use std::path::Path;

/// An empty file with allocated blocks.
const FILE: &str = "ballast";

fn len(space: Space) -> u64 {
    INDEX_FREE_LEN.min(space.total / 200)
}

/// Empties the trash as far as the index needs, even during a hold, and gives up the ballast if nothing else is left.
pub(in crate::disk) fn make_index_space(root: &Path, space: Space, trash: &Trash) -> Result<()> {
    let lacking = space.lacking(0, INDEX_FREE_LEN);
    trash.free(lacking)?;
    if lacking > 0 && Space::of(root)?.free < len(space) && fs::remove_file(root.join(FILE)).is_ok()
    {
        tracing::warn!(
            "{} has no space left: check what else uses its file system",
            root.display()
        );
    }
    Ok(())
}

/// Creates the ballast if it is missing and clients have space. Some file systems cannot allocate it.
pub(in crate::disk) fn restore(root: &Path, space: Space) {
    if space.free > kept_from_clients(space.total) + len(space)
        && let Ok(file) = File::create_new(root.join(FILE))
    {
        fallocate(file, FallocateFlags::KEEP_SIZE, 0, len(space)).ok();
    }
}
