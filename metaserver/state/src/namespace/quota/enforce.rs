//! Refuses the commands that would take a directory over its quota.

use super::record::{self, ancestry, path_of};
use crate::engine::txn::Txn;
use crate::engine::usage::{self, UsageChange};
use crate::format::op_error::{OpError, OpResult};
use crate::format::records::InodeRecord;
use crate::format::refusal::Subject;
use crate::format::text::quoted;
use quarry_common::ids::InodeId;
use quarry_common::size::format_size;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::quota::Quota;
use quarry_common::{Code, Error};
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
    match txn.shard_state.has_quotas == Some(true) && !txn.is_planning() {
        true => check(txn),
        false => Ok(()),
    }
}

/// Refuses a command that has increased a usage which is now over its limit. Usage must have been settled before it.
pub(crate) fn check(txn: &mut Txn<'_>) -> OpResult<()> {
    if !may_have_quotas(txn) {
        return Ok(());
    }
    let pending = txn.usage().pending();
    if !pending.values().any(|(_, charged)| grows(*charged)) {
        return Ok(());
    }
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
    for (dir, directory) in directories {
        if directory.quota != Quota::NONE && grows(directory.charged) {
            txn.lock_quota(dir);
            directory.check(txn, dir)?;
        }
    }
    Ok(())
}

fn inodes(usage: UsageChange) -> i128 {
    i128::from(usage.files) + i128::from(usage.directories)
}

fn grows(change: UsageChange) -> bool {
    change.bytes > 0 || inodes(change) > 0
}

/// A directory at or above the changes of a command.
#[derive(Default)]
struct Directory {
    parent: Option<InodeId>,
    quota: Quota,
    /// The sum of the changes below it.
    change: UsageChange,
    /// The same without the changes that are never refused.
    charged: UsageChange,
}

impl Directory {
    fn load(txn: &Txn<'_>, dir: InodeId) -> OpResult<Directory> {
        let record = txn.find_ancestor(dir)?;
        Ok(record.map_or_else(Directory::default, |record| Directory {
            parent: (record.parent != dir).then_some(record.parent),
            quota: record.quota(),
            ..Directory::default()
        }))
    }

    fn check(&self, txn: &Txn<'_>, dir: InodeId) -> OpResult<()> {
        let used = UsageChange::from(usage::stored(txn, dir)?);
        // The limit, the usage before the command and its increase.
        let exceeded = |limit: Option<u64>, measure: fn(UsageChange) -> i128| {
            let (limit, used, added) = (limit?, measure(used), measure(self.change));
            let is_over = used.saturating_add(added) > i128::from(limit);
            let shown = |number: i128| u64::try_from(number).unwrap_or(u64::MAX);
            (is_over && added > 0 && measure(self.charged) > 0)
                .then(|| (limit, shown(used), shown(added)))
        };
        let (code, what) = if let Some(bytes) = exceeded(self.quota.bytes, |usage| usage.bytes) {
            let [limit, used, added] = <[u64; 3]>::from(bytes).map(format_size);
            let what = format!("{used} of {limit} in use, and {added} more needed");
            (Code::QuotaExceeded, what)
        } else if let Some((limit, used, added)) = exceeded(self.quota.files, inodes) {
            let what =
                format!("{used} of {limit} files and directories in use, and {added} more needed");
            (Code::FileQuotaExceeded, what)
        } else {
            return Ok(());
        };
        let text = format!(
            "quota of {} exceeded: {what}; delete files, or raise the limit with 'quarry quota set'",
            name_of(txn, dir)?
        );
        Err(Error::new(code, text).into())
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
    Err(Error::new(Code::CrossDevice, text).into())
}
