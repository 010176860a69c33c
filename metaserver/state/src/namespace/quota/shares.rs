//! Stores a shard's shares of the quotas whose trees span shards.
//!
//! A share is the usage up to which the shard may grow without asking the others. The shares of a limit add up to no
//! more than the limit, and a transaction sets all of them at once. A missing share is 0, so a new shadow, a changed
//! limit and an upgraded cluster all start safely.

use crate::engine::txn::Txn;
use crate::format::op_error::OpResult;
use crate::format::quota_demand::Unit;
use crate::format::records::{InodeRecord, NumberRecord};
use crate::format::step::Step;
use quarry_common::ids::{InodeId, SessionId, ShardId};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::Op;
use quarry_common::wire::meta::quota::Quota;
use quarry_metaserver_store::Family;

/// The prefix in `system`. The id of the directory and the unit follow.
const PREFIX: &[u8] = b"quota_share/";

fn key(dir: InodeId, unit: Unit) -> Vec<u8> {
    [PREFIX, &dir.0.to_be_bytes(), &[unit as u8]].concat()
}

/// One shard's part of one limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// The directory with the quota.
    pub dir: InodeId,
    /// The limit.
    pub unit: Unit,
    /// The usage that the shard may reach.
    pub amount: u64,
}

impl Share {
    /// The step that gives a shard this share: a `SetQuota` that is local to it. A client's `SetQuota` always becomes
    /// a [`Step::Shadowed`] instead.
    pub fn step(self, shard: ShardId) -> Step {
        let dir = self.dir;
        let change = self.unit.set(self.amount);
        Step::Local {
            shard,
            session: SessionId::NONE,
            op: Box::new(Op::SetQuota { dir, change }),
            new_inode: None,
        }
    }

    /// Reads [`Share::step`].
    pub(crate) fn of_step(txn: &Txn<'_>, step: &Step) -> Option<Share> {
        let Step::Local { op, .. } = step else {
            return None;
        };
        match **op {
            Op::SetQuota { dir, change } if txn.level() >= FeatureLevel::V3 => {
                Unit::ALL.into_iter().find_map(|unit| {
                    let amount = unit.limit(Quota::NONE.changed(change))?;
                    Some(Share { dir, unit, amount })
                })
            }
            _ => None,
        }
    }

    /// Stores the share. The lock keeps the usage from growing between the vote and the commit.
    pub(crate) fn store(self, txn: &mut Txn<'_>) {
        txn.lock_quota(self.dir);
        let key = key(self.dir, self.unit);
        txn.put(Family::System, key, &NumberRecord(self.amount));
    }
}

/// Whether the quota of a directory or shadow is divided into shares.
pub(super) fn is_divided(txn: &Txn<'_>, record: &InodeRecord) -> bool {
    txn.level() >= FeatureLevel::V3 && (record.is_shadow() || !record.shadowed_by().is_empty())
}

/// This shard's share of a divided limit.
pub(super) fn amount(txn: &Txn<'_>, dir: InodeId, unit: Unit) -> OpResult<u64> {
    let record: Option<NumberRecord> = txn.get(Family::System, &key(dir, unit))?;
    Ok(record.unwrap_or_default().0)
}

/// Gives up this shard's shares, because the quota has changed or the metadata is restored.
pub(crate) fn revoke(txn: &mut Txn<'_>, dir: InodeId) {
    if txn.level() >= FeatureLevel::V3 {
        for unit in Unit::ALL {
            txn.delete(Family::System, key(dir, unit));
        }
    }
}
