//! The changes of user transactions, objects and gateway calls that are not operations. A transaction across shards
//! carries them as steps.

use super::Run;
use crate::engine::txn::{Actor, Txn};
use crate::format::op_error::OpResult;
use crate::format::step::Update;
use crate::ops::files::overwrite::Access;
use crate::ops::gateway::calls;

/// Applies an update in its shard.
pub(crate) fn run_update(txn: &mut Txn<'_>, actor: &Actor<'_>, update: &Update) -> OpResult<()> {
    match update {
        Update::Group(inode, gid) => Run::new(txn, actor).set_group(*inode, *gid),
        Update::Attach {
            inode,
            digest,
            values,
        } => {
            if let [(name, value)] = &values[..]
                && name.is_empty()
            {
                return Access::run_update(txn, *inode, value);
            }
            let values = values.iter().map(|(name, value)| (&name[..], &value[..]));
            let values: Vec<_> = values.collect();
            Run::new(txn, actor)
                .attach(*inode, digest, &values)
                .map(drop)
        }
        Update::Add(inode, amount) => Run::new(txn, actor).add_to_file(*inode, *amount).map(drop),
        Update::Call(_, key) => calls::remember(txn, actor.caller.uid, *key),
    }
}
