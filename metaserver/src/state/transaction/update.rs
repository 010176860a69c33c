//! The changes of user transactions, objects and gateway calls that are not operations. A transaction across shards
//! carries them as steps.

use super::Run;
use crate::state::gateway::calls;
use crate::state::op_error::OpResult;
use crate::state::txn::{Actor, Txn};
use quarry_common::ids::{Gid, InodeId, ShardId};
use quarry_common::wire::meta::CallKey;
use serde::{Deserialize, Serialize};

/// A change in one shard.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Update {
    /// Gives an unnamed file the group of the directory in which it will be named.
    Group(InodeId, Gid),
    /// Sets the extended attributes of a new object or of a directory above one.
    Attach {
        /// The inode.
        inode: InodeId,
        /// The digest of its contents, if it has one. Its stamp contains the version of the commit.
        digest: Vec<u8>,
        /// Names and values.
        values: Vec<(Vec<u8>, Vec<u8>)>,
    },
    /// Adds to a counter.
    Add(InodeId, i64),
    /// Remembers a call of a gateway's client in the shard that received it.
    Call(ShardId, CallKey),
}

impl Update {
    /// The shard that it changes.
    pub fn shard(&self) -> ShardId {
        match self {
            Update::Group(inode, _) | Update::Attach { inode, .. } | Update::Add(inode, _) => {
                inode.shard()
            }
            Update::Call(shard, _) => *shard,
        }
    }

    /// Makes the change.
    pub fn run(&self, txn: &mut Txn<'_>, actor: &Actor<'_>) -> OpResult<()> {
        match self {
            Update::Group(inode, gid) => Run::new(txn, actor).set_group(*inode, *gid),
            Update::Attach {
                inode,
                digest,
                values,
            } => {
                let values = values.iter().map(|(name, value)| (&name[..], &value[..]));
                let values: Vec<_> = values.collect();
                Run::new(txn, actor)
                    .attach(*inode, digest, &values)
                    .map(drop)
            }
            Update::Add(inode, amount) => {
                Run::new(txn, actor).add_to_file(*inode, *amount).map(drop)
            }
            Update::Call(_, key) => calls::remember(txn, actor.caller.uid, *key),
        }
    }
}
