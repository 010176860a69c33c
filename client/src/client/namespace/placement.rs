//! Choosing the metadata shard of new directories.

use crate::client::Client;
use crate::client::namespace::shown;
use crate::context::attr_of;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::ShardId;
use quarry_common::wire::meta::op::{PLACEMENT_SPREAD, PLACEMENT_XATTR};
use quarry_common::wire::meta::{Attr, NewMode, Op, XattrMode};

/// Where the new direct subdirectories of a directory are created. Subdirectories do not inherit this policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Placement {
    /// In the directory's own shard.
    #[default]
    Local,
    /// In all shards in turn.
    Spread,
}

impl Client {
    /// Creates a directory in a given shard. Everything that is created below it goes to that shard too.
    ///
    /// # Errors
    /// `Invalid` if the cluster has no such shard; `NotSupported` at feature level 1; otherwise the same as
    /// [`Client::mkdir`].
    pub async fn mkdir_in_shard(
        &self,
        path: &[u8],
        mode: impl Into<NewMode>,
        shard: ShardId,
    ) -> Result<Attr> {
        let mode = mode.into();
        let place = self.resolve_parent(path).await?;
        if place.attr.is_some() {
            let text = format!("{}: already exists", shown(path));
            return Err(Error::new(Code::Exists, text));
        }
        let op = Op::MkdirInShard {
            parent: place.parent.inode,
            name: place.name,
            mode,
            shard,
        };
        let made = self.mutate(op).await.and_then(attr_of);
        made.map_err(|error| error.context(shown(path)))
    }

    /// Returns the placement policy of a directory.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `AccessDenied`.
    pub async fn placement(&self, path: &[u8]) -> Result<Placement> {
        let dir = self.directory(path).await?;
        match self.get_xattr_inode(dir, PLACEMENT_XATTR).await {
            Ok(value) if value == PLACEMENT_SPREAD => Ok(Placement::Spread),
            Err(error) if error.code != Code::NoAttribute => Err(error.context(shown(path))),
            _ => Ok(Placement::Local),
        }
    }

    /// Sets the placement policy of a directory. Existing subdirectories stay in their shards.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`; `AccessDenied` unless the caller may write the directory.
    pub async fn set_placement(&self, path: &[u8], placement: Placement) -> Result<()> {
        let dir = self.directory(path).await?;
        let set = match placement {
            Placement::Spread => {
                self.set_xattr_inode(dir, PLACEMENT_XATTR, PLACEMENT_SPREAD, XattrMode::Set)
                    .await
            }
            Placement::Local => self.remove_xattr_inode(dir, PLACEMENT_XATTR).await,
        };
        match set {
            Err(error) if error.code != Code::NoAttribute => Err(error.context(shown(path))),
            _ => Ok(()),
        }
    }
}
