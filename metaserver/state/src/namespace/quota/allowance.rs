//! The parts of quotas that delegations reserve.
//!
//! A batch within its allowance is never refused, because its holder has already answered the calls. Any other command
//! that needs reserved quota waits until the delegations are returned, so the limit stays exact.

use super::enforce::{Directory, measure, pending, quotas_above};
use crate::engine::txn::Txn;
use crate::engine::usage;
use crate::format::op_error::OpResult;
use crate::format::quota_demand::Unit;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::delegation::Allowance;

/// A holder that has used this much returns the delegation, and gets a new one.
const ALLOWANCE_MAX: Allowance = Allowance {
    bytes: 1 << 30,
    files: 100_000,
};

fn amount(allowance: &mut Allowance, unit: Unit) -> &mut u64 {
    match unit {
        Unit::Bytes => &mut allowance.bytes,
        Unit::Files => &mut allowance.files,
    }
}

fn clamped(amount: i128) -> u64 {
    amount.clamp(0, u64::MAX.into()) as u64
}

/// The total reservation of the delegations at or below a directory with a quota.
pub(super) fn reserved(txn: &Txn<'_>, dir: InodeId, unit: Unit) -> i128 {
    let table = &txn.delegations;
    let each = table.below(dir).filter_map(|root| table.reserved_by(root));
    each.map(|mut one| i128::from(*amount(&mut one, unit)))
        .sum()
}

/// The allowance for a new delegation at the start of `path`: half of the least remainder of the quotas on it.
pub(crate) fn grant_allowance(txn: &Txn<'_>, path: &[InodeId]) -> OpResult<Allowance> {
    let mut allowance = Allowance::UNLIMITED;
    for &dir in path {
        let directory = Directory::load(txn, dir)?;
        for (unit, limit) in directory.limits() {
            txn.lock_quota(dir);
            let taken = unit.used(usage::stored(txn, dir)?) + reserved(txn, dir, unit);
            let left = clamped(i128::from(directory.allowed(txn, dir, unit, limit)?) - taken);
            let most = *amount(&mut { ALLOWANCE_MAX }, unit);
            let granted = amount(&mut allowance, unit);
            *granted = left.div_ceil(2).min(most).min(*granted);
        }
    }
    Ok(allowance)
}

/// The net growth of the usage below a quota in the current command, or nothing if it has no quota any more.
pub(crate) fn growth(txn: &mut Txn<'_>, dir: InodeId) -> OpResult<Allowance> {
    let pending = pending(txn);
    let changed = quotas_above(txn, pending)?;
    let of = |unit| clamped(changed.get(&dir).map_or(0, |it| measure(unit, it.change)));
    let (bytes, files) = (of(Unit::Bytes), of(Unit::Files));
    Ok(Allowance { bytes, files })
}
