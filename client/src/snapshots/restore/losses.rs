//! Keeps a restore from replacing readable files with versions whose data is lost.

use crate::client::Client;
use crate::client::fsck::{FileState, Unreadable};
use crate::client::namespace::{child_path, shown};
use quarry_common::error::{Code, Error, Result};
use quarry_common::wire::meta::{Attr, FileKind};

impl Client {
    /// Fails if restoring `old` from this client's snapshot over `there` would make a file unreadable. The check runs
    /// only for admins, because other users may not query the disks.
    pub(super) async fn check_no_loss(&self, old: &Attr, to: &[u8], there: &Attr) -> Result<()> {
        let present = self.live();
        if !present.user().await?.admin {
            return Ok(());
        }
        // A restore changes only metadata, so it must also work when the disks cannot be asked.
        let Ok(lost) = Unreadable::find(self, old.inode, false).await else {
            return Ok(());
        };
        let mut pairs =
            Vec::from_iter((!lost.is_empty()).then(|| (old.clone(), to.to_vec(), there.clone())));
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
            } else if lost.state_of(&old).await? == Some(FileState::Lost)
                && !Unreadable::is_in(&present, &there).await?
            {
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
