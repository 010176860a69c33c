//! Refuses the commands that would take a directory over its quota.

use super::allowance;
use super::record::{self, ancestry, path_of};
use super::shares::{self, Share};
use crate::engine::txn::Txn;
use crate::engine::usage::{self, UsageChange};
use crate::format::op_error::{OpError, OpResult};
use crate::format::quota_demand::{Demand, Unit};
use crate::format::records::InodeRecord;
use crate::format::refusal::Subject;
use crate::format::reply::Reply;
use crate::format::step::Step;
use crate::format::text::quoted;
use quarry_common::Code;
use quarry_common::ids::InodeId;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::quota::Quota;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Prepares for a command, before any mark to roll back to. Returns whether the shard has quotas. If so, usage is
/// settled, so that the pending changes are those of the command alone.
pub(crate) fn begin(txn: &mut Txn<'_>) -> OpResult<bool> {
    if txn.level() == FeatureLevel::V1 {
        return Ok(false);
    }
    let has_quotas = match txn.shard_state.has_quotas {
        Some(known) => known,
        None => record::any(txn.state()).map_err(OpError::Broken)?,
    };
    txn.shard_state.has_quotas = Some(has_quotas);
    if has_quotas {
        txn.settle_usage()?;
    }
    Ok(has_quotas)
}

/// False if the shard is known to have no quota.
fn may_have_quotas(txn: &Txn<'_>) -> bool {
    txn.level() > FeatureLevel::V1 && txn.shard_state.has_quotas != Some(false)
}

/// As [`check`], within a command. A dry run across shards does not know their usage, and leaves the check to them.
pub(crate) fn check_so_far(txn: &mut Txn<'_>) -> OpResult<()> {
    if txn.shard_state.has_quotas == Some(true) && !txn.is_planning() {
        check(txn)
    } else {
        Ok(())
    }
}

/// Refuses a command that has increased a usage which is now over its limit, and stops one that only exceeds this
/// shard's share. Usage must have been settled before it.
pub(crate) fn check(txn: &mut Txn<'_>) -> OpResult<()> {
    let shortages = shortages(txn)?;
    if shortages.is_empty() {
        return Ok(());
    }
    txn.shortages = shortages;
    Err(txn.needs_transaction())
}

/// The reply to a command that was stopped because it needs other shards.
pub(crate) fn deferral(txn: &mut Txn<'_>) -> Reply {
    if txn.shortages.is_empty() {
        Reply::NeedsTransaction
    } else {
        Reply::NeedsQuota(std::mem::take(&mut txn.shortages))
    }
}

/// As [`check`], after the steps of a transaction. The shares that they set must cover the usage, which may have grown
/// since they were planned.
pub(crate) fn check_part(txn: &mut Txn<'_>, steps: &[Step]) -> OpResult<()> {
    let too_small = |dir: InodeId, unit: Unit| -> OpResult<()> {
        let text = format!("the quota of directory {dir} must be divided among its shards again");
        Err(OpError::refused(unit.code(), text))
    };
    if let Some(demand) = shortages(txn)?.first() {
        return too_small(demand.dir, demand.unit);
    }
    let shares = steps.iter().filter_map(|step| Share::of_step(txn, step));
    let shares: Vec<Share> = shares.collect();
    if shares.is_empty() {
        return Ok(());
    }
    let pending = pending(txn);
    let changed = quotas_above(txn, pending)?;
    for Share { dir, unit, amount } in shares {
        let added = changed.get(&dir).map_or(0, |it| measure(unit, it.change));
        if exceeds(txn, dir, unit, added, amount)? {
            return too_small(dir, unit);
        }
    }
    Ok(())
}

/// The effect of the pending changes on every limit above them.
pub(crate) fn demands(txn: &mut Txn<'_>) -> OpResult<Vec<Demand>> {
    let pending = pending(txn);
    let mut demands = Vec::new();
    for (dir, directory) in quotas_above(txn, pending)? {
        for (unit, limit) in directory.limits() {
            let is_short = directory.is_short(txn, dir, unit, limit)?;
            demands.push(directory.demand(txn, dir, unit, is_short)?);
        }
    }
    Ok(demands)
}

/// The shares that the pending changes exceed. Refuses the changes if they exceed a quota that is not divided.
fn shortages(txn: &mut Txn<'_>) -> OpResult<Vec<Demand>> {
    let mut shortages = Vec::new();
    if !may_have_quotas(txn) {
        return Ok(shortages);
    }
    let pending = pending(txn);
    if !pending.values().any(|(_, charged)| grows(*charged)) {
        return Ok(shortages);
    }
    for (dir, directory) in quotas_above(txn, pending)? {
        if grows(directory.charged) && (txn.level() < FeatureLevel::V3 || grows(directory.change)) {
            txn.lock_quota(dir);
        }
        for (unit, limit) in directory.limits() {
            if !directory.is_short(txn, dir, unit, limit)? {
                continue;
            }
            let demand = directory.demand(txn, dir, unit, true)?;
            if !directory.is_divided {
                let used = unit.used(usage::stored(txn, dir)?);
                return Err(OpError::Refused(demand.refusal(limit, used, demand.added)));
            }
            shortages.push(demand);
        }
    }
    Ok(shortages)
}

pub(super) fn pending(txn: &mut Txn<'_>) -> BTreeMap<InodeId, (UsageChange, UsageChange)> {
    let level = txn.level();
    txn.usage().pending(level)
}

/// Sums the pending changes for each directory with a quota above them.
pub(super) fn quotas_above(
    txn: &Txn<'_>,
    pending: BTreeMap<InodeId, (UsageChange, UsageChange)>,
) -> OpResult<BTreeMap<InodeId, Directory>> {
    let mut directories: BTreeMap<InodeId, Directory> = BTreeMap::new();
    for (dir, (change, charged)) in pending {
        let mut next = Some(dir);
        while let Some(dir) = next {
            let directory = match directories.entry(dir) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(Directory::load(txn, dir)?),
            };
            directory.change.add(change);
            directory.charged.add(charged);
            next = directory.parent;
        }
    }
    directories.retain(|_, directory| directory.quota != Quota::NONE);
    Ok(directories)
}

/// Whether `added` takes a directory's usage beyond `allowed`. If it does so with the reservations, the command must
/// wait for their delegations.
fn exceeds(txn: &Txn<'_>, dir: InodeId, unit: Unit, added: i128, allowed: u64) -> OpResult<bool> {
    let needed = unit.used(usage::stored(txn, dir)?).saturating_add(added);
    if needed.saturating_add(allowance::reserved(txn, dir, unit)) > i128::from(allowed) {
        txn.handle_shortage(dir);
    }
    Ok(needed > i128::from(allowed))
}

pub(super) fn measure(unit: Unit, change: UsageChange) -> i128 {
    match unit {
        Unit::Bytes => change.bytes,
        Unit::Files => i128::from(change.files) + i128::from(change.directories),
    }
}

fn grows(change: UsageChange) -> bool {
    Unit::ALL.iter().any(|unit| measure(*unit, change) > 0)
}

/// A directory at or above the changes of a command.
#[derive(Default)]
pub(super) struct Directory {
    parent: Option<InodeId>,
    quota: Quota,
    /// Whether this shard has only a share of it.
    is_divided: bool,
    /// The sum of the changes below it.
    pub change: UsageChange,
    /// The sum of the changes below the directory, without those that are never refused.
    charged: UsageChange,
}

impl Directory {
    pub fn load(txn: &Txn<'_>, dir: InodeId) -> OpResult<Directory> {
        let record = txn.find_ancestor(dir)?;
        Ok(record.map_or_else(Directory::default, |record| Directory {
            parent: (record.parent != dir).then_some(record.parent),
            quota: record.quota(),
            is_divided: shares::is_divided(txn, &record),
            ..Directory::default()
        }))
    }

    pub fn limits(&self) -> impl Iterator<Item = (Unit, u64)> {
        let limit = |unit: Unit| Some((unit, unit.limit(self.quota)?));
        Unit::ALL.map(limit).into_iter().flatten()
    }

    /// Whether the changes increase the usage beyond what this shard may use of a limit.
    fn is_short(&self, txn: &Txn<'_>, dir: InodeId, unit: Unit, limit: u64) -> OpResult<bool> {
        let added = measure(unit, self.change);
        if added <= 0 || measure(unit, self.charged) <= 0 {
            return Ok(false);
        }
        exceeds(txn, dir, unit, added, self.allowed(txn, dir, unit, limit)?)
    }

    /// The part of a limit that this shard may use.
    pub fn allowed(&self, txn: &Txn<'_>, dir: InodeId, unit: Unit, limit: u64) -> OpResult<u64> {
        if self.is_divided {
            return shares::amount(txn, dir, unit);
        }
        Ok(limit)
    }

    fn demand(&self, txn: &Txn<'_>, dir: InodeId, unit: Unit, is_short: bool) -> OpResult<Demand> {
        Ok(Demand {
            dir,
            name: name_of(txn, dir)?,
            unit,
            added: measure(unit, self.change),
            is_short,
        })
    }
}

fn name_of(txn: &Txn<'_>, dir: InodeId) -> OpResult<String> {
    let above = ancestry(txn.state(), dir).map_err(OpError::Broken)?;
    Ok(match path_of(&above) {
        Some(path) => format!("'{}'", quoted(&path)),
        None => format!("removed directory {dir}"),
    })
}

/// Refuses a further name of a file below a quota that does not count the file. The file would come to count there when
/// its primary name is deleted, which is never refused.
pub(crate) fn check_link(txn: &Txn<'_>, file: &InodeRecord, parent: InodeId) -> OpResult<()> {
    if parent == file.parent || !may_have_quotas(txn) {
        return Ok(());
    }
    let above = |dir| ancestry(txn.state(), dir).map_err(OpError::Broken);
    let has_quota = |(_, record): &(InodeId, InodeRecord)| record.quota() != Quota::NONE;
    // Whatever counts against the nearest quota also counts against those above it.
    let Some((nearest, _)) = above(parent)?.into_iter().find(has_quota) else {
        return Ok(());
    };
    if above(file.parent)?.iter().any(|(dir, _)| *dir == nearest) {
        return Ok(());
    }
    let text = format!(
        "{} is outside the quota of {}, and cannot have a hard link inside: copy it instead",
        Subject::of(file),
        name_of(txn, nearest)?
    );
    Err(OpError::refused(Code::CrossDevice, text))
}
