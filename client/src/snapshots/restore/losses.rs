//! Keeps a restore from replacing readable files with versions whose data is lost.

use crate::client::Client;
use crate::client::fsck::{FileState, Unreadable};
use crate::client::namespace::{child_path, shown};
use crate::tree::Transfer;
use quarry_common::error::{Code, Error, Result};
use quarry_common::sync::lock;
use quarry_common::wire::meta::{Attr, FileKind};

/// Fails if the last restore with `transfer` has brought back files whose data is lost.
pub(super) fn check_restored(transfer: &Transfer) -> Result<()> {
    let Some((count, first)) = lock(&transfer.restored_loss).take() else {
        return Ok(());
    };
    let text = format!(
        "the restore is complete, but includes files that have lost data ({count} in all, such as {}): restore those \
         from a backup",
        shown(&first)
    );
    Err(Error::new(Code::Io, text))
}

impl Client {
    /// Fails if restoring `old` from this client's snapshot over `there` would make a file unreadable. An admin asks the
    /// disks. Other users may not, and rely on what the leader knows.
    pub(super) async fn check_no_loss(
        &self,
        old: &Attr,
        to: &[u8],
        there: &Attr,
        transfer: &Transfer,
    ) -> Result<()> {
        let present = self.live();
        let mut found = None;
        if present.user().await?.admin {
            // A restore changes only metadata, so it must also work when the disks cannot be asked.
            found = Unreadable::find(self, old.inode, false).await.ok();
        }
        let known = transfer.known_loss(self).await;
        let loses_data = async |old: &Attr, there: &Attr, path: &[u8]| -> Result<bool> {
            Ok(match &found {
                Some(found) => {
                    found.state_of(old).await? == Some(FileState::Lost)
                        && !Unreadable::is_in(&present, there).await?
                }
                None => {
                    known.affects(self, old, path).await?
                        && !known.affects(&present, there, path).await?
                }
            })
        };
        if found
            .as_ref()
            .map_or(known.is_empty(), Unreadable::is_empty)
        {
            return Ok(());
        }
        let mut pairs = vec![(old.clone(), to.to_vec(), there.clone())];
        while let Some((old, path, there)) = pairs.pop() {
            if (old.kind, there.kind) == (FileKind::Directory, FileKind::Directory) {
                let mut current = present.entries(there.inode).await?;
                pairs.extend(self.entries(old.inode).await?.into_iter().filter_map(
                    |(name, old)| {
                        Some((
                            old.attr?,
                            child_path(&path, &name),
                            current.remove(&name)?.attr?,
                        ))
                    },
                ));
            } else if loses_data(&old, &there, &path).await? {
                let text = format!(
                    "{}: its data in the snapshot cannot be read, so nothing was changed: move the file away first, or \
                     restore to another path",
                    shown(&path)
                );
                return Err(Error::new(Code::Io, text));
            }
        }
        Ok(())
    }
}
