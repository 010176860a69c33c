//! Creates names in the cluster during a transfer. A conflicting entry is replaced if the options allow it, and a
//! hard link that already exists is kept.

use super::mismatch::Mismatch;
use super::transfer::Transfer;
use crate::client::Client;
use crate::context::attr_of;
use crate::meta::list_op;
use quarry_common::error::{Code, Kind, Result};
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, Op, OpReply, SetAttr, XattrMode};

/// The permissions that the owner needs to fill a directory.
pub(super) const OWNER_ALL: u16 = 0o700;

impl Transfer {
    /// Creates a name with `op`. If the options allow it, an existing non-directory is replaced atomically.
    pub(super) async fn make(
        &self,
        client: &Client,
        (parent, name): (InodeId, &[u8]),
        op: Op,
    ) -> Result<Attr> {
        let made = match client.mutate_grouped(op.clone()).await {
            Err(error) if error.code == Code::Exists && self.options.replace => {
                let unlink = Op::Unlink {
                    parent,
                    name: name.to_vec(),
                };
                let both = list_op(vec![unlink, op.clone()]);
                match client.mutate(both).await {
                    Ok(OpReply::List(mut replies)) if replies.len() == 2 => Ok(replies.remove(1)),
                    Err(gone) if gone.code == Code::NotFound => client.mutate(op).await,
                    other => other,
                }
            }
            made => made,
        };
        attr_of(made?)
    }

    /// Gives an inode one more name, which it may have already.
    pub(crate) async fn link(
        &self,
        client: &Client,
        inode: InodeId,
        (parent, name): (InodeId, &[u8]),
    ) -> Result<()> {
        let op = Op::Link {
            inode,
            parent,
            name: name.to_vec(),
        };
        match client.mutate(op.clone()).await {
            Err(error) if error.code == Code::Exists => {}
            linked => return linked.map(drop),
        }
        let there = client.lookup(parent, name).await;
        if there.is_ok_and(|there| there.inode == inode) {
            return Ok(());
        }
        self.make(client, (parent, name), op).await.map(drop)
    }
}

/// Sets extended attributes of an inode in order, and returns those that the metaserver rejected.
pub(crate) async fn set_xattrs(
    client: &Client,
    inode: InodeId,
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
) -> Result<Vec<Mismatch>> {
    let mut rejected = Vec::new();
    for (name, value) in xattrs {
        let set = client.set_xattr_inode(inode, &name, &value, XattrMode::Set);
        match set.await {
            Err(error) if error.code == Code::Stale => return Err(error),
            Err(error) if matches!(error.kind(), Kind::Posix(_)) => {
                rejected.push(Mismatch::rejected(&name, error.text));
            }
            set => set?,
        }
    }
    Ok(rejected)
}

/// Lets the owner fill a read-only directory, and returns whether its mode was changed. The caller sets the real mode
/// afterwards. Another user's directory stays as it is.
pub(crate) async fn reopen_directory(client: &Client, directory: &Attr) -> Result<bool> {
    if directory.mode & OWNER_ALL == OWNER_ALL {
        return Ok(false);
    }
    let set = SetAttr {
        mode: Some(directory.mode | OWNER_ALL),
        ..SetAttr::default()
    };
    match client.set_attr_inode(directory.inode, set).await {
        Err(error) if error.code == Code::NotPermitted => Ok(false),
        set => set.map(|_| true),
    }
}
