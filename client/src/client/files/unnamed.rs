//! Deleting unnamed files before the session ends.

use crate::client::Client;
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::{Expectation, Op, SetAttr};

/// The start of the names of deleted files that no user has deleted: the parts of uploads, and released unnamed files at
/// feature level 1. They are not restored with a tree.
pub(crate) const RELEASED_PREFIX: &str = ".quarry-released-";

/// The start of the names of the parts of uploads, which are not listed either.
pub(crate) const PART_PREFIX: &str = ".quarry-released-part-";

impl Client {
    /// Deletes an unnamed file of this client's session, and frees its space. Does nothing if the file has got a name
    /// or no longer exists.
    ///
    /// `dir` is a directory that the caller may change, normally the one in which the file was created. Only a cluster at
    /// feature level 1 needs it: there the file is emptied, named and deleted in one step.
    ///
    /// # Errors
    /// Same as [`Client::mutate`]. At feature level 1, also `AccessDenied` or `NotFound` for `dir`.
    pub async fn release_unnamed(&self, dir: InodeId, inode: InodeId) -> Result<()> {
        match self.mutate(Op::ReleaseUnnamed { inode }).await {
            Err(error) if error.code == Code::NotSupported => {
                self.link_and_unlink(dir, inode).await
            }
            released => released.map(drop),
        }
    }

    #[inline(never)]
    fn link_and_unlink(&self, parent: InodeId, inode: InodeId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let session = self.context.shared.sessions_of(inode).current();
            let modified_at = match self.context.stat_inodes(&[inode]).await?.swap_remove(0) {
                Ok(attr) if attr.links == 0 => attr.modified_at,
                Err(error) if error.code != Code::Stale => return Err(error),
                _ => return Ok(()),
            };
            let set = |mode, size| Op::SetAttr {
                inode,
                set: SetAttr {
                    mode,
                    size,
                    ..SetAttr::default()
                },
            };
            let name = format!("{RELEASED_PREFIX}{inode}").into_bytes();
            let ops = vec![
                set(Some(0o600), None),
                // Undelete keeps the deleted name, and would keep the contents with it.
                set(None, Some(0)),
                Op::Link {
                    inode,
                    parent,
                    name: name.clone(),
                },
                Op::Unlink { parent, name },
            ];
            // A file that gets a name in the meantime must not be emptied.
            let expectations = vec![Expectation::Inode { inode, modified_at }];
            let all = Op::List { expectations, ops };
            match self.context.submit_in(session, all).await {
                // The session's unnamed files ended with it.
                Err(error) if error.code == Code::SessionLost => Ok(()),
                done => done.map(drop),
            }
        })
    }
}
