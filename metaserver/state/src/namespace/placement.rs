//! Chooses the shard of a new directory.

use crate::engine::sharding::shard_table;
use crate::engine::txn::{Txn, load};
use crate::format::keys;
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::{InodeRecord, XattrRecord};
use quarry_common::ids::{InodeId, ShardId};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::{Op, PLACEMENT_SPREAD, PLACEMENT_XATTR};
use quarry_common::{Code, Result};
use quarry_metaserver_store::{Family, KvRead};

/// The shard of the next subdirectory of `parent`: its own, or under `placement=spread` each shard in turn.
pub fn choose(txn: &Txn<'_>, parent: InodeId, record: &InodeRecord) -> OpResult<ShardId> {
    // The id of the directory is already decided in a delegated batch and in a step of a transaction.
    if record.xattr_names_len == 0 || txn.level() == FeatureLevel::V1 || txn.preset.is_some() {
        return Ok(parent.shard());
    }
    let Some(count) = spread_over(txn.state(), parent).map_err(OpError::Broken)? else {
        return Ok(parent.shard());
    };
    // Different parents start at different shards, or shard 0 would get the first subdirectory of each.
    let turn = parent.sequence().wrapping_add(record.subdirectories);
    Ok(ShardId((turn % u64::from(count)) as u32))
}

/// The number of shards, if there are several and the directory spreads its subdirectories.
fn spread_over(state: &dyn KvRead, dir: InodeId) -> Result<Option<u32>> {
    let count = shard_table::count(state)?;
    if count == 1 {
        return Ok(None);
    }
    let key = keys::xattr(dir, PLACEMENT_XATTR);
    let policy: Option<XattrRecord> = load(state, Family::Xattrs, &key)?;
    let is_spread = policy.is_some_and(|policy| policy.value == PLACEMENT_SPREAD);
    Ok(is_spread.then_some(count))
}

/// Refuses with `Invalid` a shard that the cluster does not have.
pub fn check_exists(txn: &Txn<'_>, shard: ShardId) -> OpResult<()> {
    let count = shard_table::count(txn.state()).map_err(OpError::Broken)?;
    if shard.0 < count {
        return Ok(());
    }
    let text = format!(
        "there is no shard {shard}: 'quarry shard list' lists them, 'quarry shard add' adds one"
    );
    Err(OpError::refused(Code::Invalid, text))
}

/// Rewrites the operation of a client that cannot follow remote entries, so that its directories are not spread.
pub fn keep_local(state: &dyn KvRead, op: &mut Op) -> Result<()> {
    match op {
        Op::List { ops, .. } => ops.iter_mut().try_for_each(|op| keep_local(state, op))?,
        Op::Mkdir { parent, name, mode } => {
            let (parent, mode, shard) = (*parent, *mode, parent.shard());
            if spread_over(state, parent)?.is_some() {
                let name = std::mem::take(name);
                *op = Op::MkdirInShard {
                    parent,
                    name,
                    mode,
                    shard,
                };
            }
        }
        _ => {}
    }
    Ok(())
}
