//! Opening files by inode so that all handles of an inode share one [`SharedFile`], as a mount or a gateway needs.

use crate::client::Client;
use crate::context::attr_of;
use crate::file::{Reader, SharedFile};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, FileKind, NewMode, Op, OpReply};
use std::sync::Arc;
use std::time::Duration;

impl Client {
    /// The open file of an inode, the same for all who hold it, and its attributes. It is read and written as the user of this
    /// client, whomever the client acts as. Whoever opens it sees what was committed before; one that lost bytes is not shared
    /// any more.
    ///
    /// # Errors
    /// `Stale`, `IsDirectory`; `Invalid` for what has no contents; `Overloaded` for too many open files.
    pub async fn open_shared(&self, inode: InodeId) -> Result<(Arc<SharedFile>, Attr)> {
        // Known attributes are as good as new ones, and ask nobody.
        let attr = self.context.as_own_user().stat_inode(inode).await?;
        Ok((self.shared_file(&attr)?, attr))
    }

    /// The same, after a check whether the user of this client may do all that with it (bits of a class of a mode). From then on
    /// it may, as POSIX has it, whatever becomes of the mode.
    ///
    /// # Errors
    /// `AccessDenied`; as [`Client::open_shared`].
    pub async fn open_shared_to(
        &self,
        inode: InodeId,
        want: u8,
    ) -> Result<(Arc<SharedFile>, Attr)> {
        let (attr, opening) = self.context.as_own_user().open_token(inode, want).await?;
        let file = self.shared_file(&attr)?;
        file.context().tokens.add_all(opening);
        Ok((file, attr))
    }

    /// Makes a regular file, under a name that must be free or without one, and opens it to read and write, whatever its mode is.
    ///
    /// # Errors
    /// `Exists`, `Stale` for the directory, `AccessDenied`; as [`Client::open_shared`].
    pub async fn make_shared(
        &self,
        parent: InodeId,
        name: Option<&[u8]>,
        mode: NewMode,
    ) -> Result<(Arc<SharedFile>, Attr)> {
        let op = match name {
            Some(name) => Op::Create {
                parent,
                name: name.to_vec(),
                mode,
                exclusive: true,
            },
            None => Op::CreateUnnamed { parent, mode },
        };
        let (attr, opening) = match self.mutate(op).await? {
            OpReply::Made { attr, opening } => (attr, Some(opening)),
            other => (attr_of(other)?, None),
        };
        let file = self.shared_file(&attr)?;
        file.context().tokens.add_all(opening);
        Ok((file, attr))
    }

    /// The same for a file whose attributes were asked for just now.
    ///
    /// # Errors
    /// As [`Client::open_shared`].
    pub fn shared_file(&self, attr: &Attr) -> Result<Arc<SharedFile>> {
        let inode = attr.inode;
        let name = format!("inode {inode}");
        match attr.kind {
            FileKind::File => {}
            FileKind::Directory => {
                let text = format!("{name}: is a directory");
                return Err(Error::new(Code::IsDirectory, text));
            }
            _ => {
                let text = format!("{name}: not a regular file");
                return Err(Error::new(Code::Invalid, text));
            }
        }
        self.files.get_or_open(attr, || {
            Reader::open(
                self.context.as_own_user(),
                self.prefetcher.clone(),
                inode,
                name,
            )
        })
    }

    /// How often bytes of open files were lost: what was read before may be what is nowhere any more.
    pub fn losses(&self) -> u64 {
        self.files.losses()
    }

    /// The open file of an inode, if anybody in this client holds it.
    pub fn shared_if_open(&self, inode: InodeId) -> Option<Arc<SharedFile>> {
        self.files.get(inode)
    }

    /// Syncs all open files, each for at most so long; returns those of which bytes are lost, and why.
    pub async fn sync_shared(&self, timeout: Duration) -> Vec<(InodeId, Error)> {
        self.files.sync_all(timeout).await
    }

    /// Refuses what the caller may not do with an inode: bits of a class of a mode, as access(2) has them.
    ///
    /// # Errors
    /// `AccessDenied`, `Stale`.
    pub async fn check_access(&self, inode: InodeId, want: u8) -> Result<Attr> {
        Ok(self.context.open_token(inode, want).await?.0)
    }

    /// The same client, which has an inode open from now on: whatever becomes of its mode.
    ///
    /// # Errors
    /// `AccessDenied`, `Stale`.
    pub async fn with_open_file(&self, inode: InodeId, want: u8) -> Result<(Client, Attr)> {
        let (attr, opening) = self.context.open_token(inode, want).await?;
        let client = self.with_context(self.context.as_own_user());
        client.context.tokens.add_all(opening);
        Ok((client, attr))
    }
}
