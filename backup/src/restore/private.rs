//! Keeps a restore from opening a directory that has become more private since the backup.

use super::{Destination, Warnings, in_the_way, is_shared};
use crate::format::entry::Entry;
use quarry_client::escaped;
use quarry_client::local::Aspect;
use quarry_client::preserve::Metadata;
use quarry_common::error::Result;
use quarry_common::ids::Uid;

/// The mode of a directory that a restore has created and not finished. The sticky bit has no effect here, and tells the
/// next run that the mode is temporary.
pub(super) const UNFINISHED: u16 = 0o1700;

/// Removes from `entry`, which has `entries`, the access that an existing directory does not grant.
///
/// # Errors
/// `Exists` if the saved owner would get another user's private files.
pub(super) async fn keep<D: Destination>(
    destination: &D,
    (folder, path): (&D::Folder, &[u8]),
    entry: &mut Entry,
    entries: &[Entry],
) -> Result<()> {
    let Some((inode, present)) = destination.guarded(folder).await? else {
        return Ok(());
    };
    let kept = Metadata::new(&entry.attr(), entry.xattrs.clone()).without_opening(&present);
    let owner = kept.as_ref().map_or(entry.uid, |kept| kept.uid);
    let changes_hands = !present.is_public() && ![present.uid, Uid(0)].contains(&owner);
    if changes_hands && is_shared(destination, folder, entries).await? {
        return Err(in_the_way(
            escaped(&entry.name),
            "a private directory with another user's files",
        ));
    }
    let Some(kept) = kept else {
        return Ok(());
    };
    let is_unfinished =
        present.mode & 0o1777 == UNFINISHED && !is_shared(destination, folder, entries).await?;
    // An empty destination, as from mktemp(1), was made to become the copy.
    let is_blank =
        path.is_empty() && inode != entry.inode.0 && !is_shared(destination, folder, &[]).await?;
    if is_unfinished || is_blank {
        return Ok(());
    }
    (entry.mode, entry.uid, entry.gid, entry.xattrs) = (kept.mode, kept.uid, kept.gid, kept.xattrs);
    if let Some(warnings) = destination.warnings() {
        warnings.note_private(&escaped(if path.is_empty() { b"/" } else { path }));
    }
    Ok(())
}

/// Warns if the saved permissions open an existing file to more users. Its contents are those of the backup.
pub(super) fn check_file(warnings: &Warnings, name: &str, entry: &Entry, present: &Metadata) {
    let saved = Metadata::new(&entry.attr(), entry.xattrs.clone());
    // An interrupted restore leaves a file that is not public with another owner and a narrow mode.
    let has_owner = (saved.uid, saved.gid) == (present.uid, present.gid);
    if (saved.is_public() || has_owner) && saved.without_opening(present).is_some() {
        warnings.add(
            name,
            Aspect::Mode,
            "gets its saved permissions back, which let more users read it",
        );
    }
}
