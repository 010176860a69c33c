//! Collects the settings of directories from the records that store them.

use crate::contents::policies::policies;
use crate::engine::txn::load;
use crate::format::keys;
use crate::format::records::{InodeRecord, XattrRecord};
use crate::namespace::{quota, undelete};
use crate::ops::history::schedules::schedules;
use quarry_common::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::settings::DirectorySettings;
use quarry_common::wire::meta::{PLACEMENT_SPREAD, PLACEMENT_XATTR};
use quarry_metaserver_store::{Family, KvRead};

/// The settings of a directory. Only shard 0 knows its redundancy policy.
pub(crate) fn of(
    state: &dyn KvRead,
    dir: InodeId,
    record: &InodeRecord,
) -> Result<DirectorySettings> {
    let mut settings = in_view(state, state, dir, record)?;
    settings.redundancy = policies(state)?.rules.get(&dir).map(|rule| rule.policy);
    Ok(settings)
}

/// The settings that a directory's own shard stores, as `view` shows them. Schedules have no history, so they come from
/// the `live` state.
pub(crate) fn in_view(
    live: &dyn KvRead,
    view: &dyn KvRead,
    dir: InodeId,
    record: &InodeRecord,
) -> Result<DirectorySettings> {
    let placement: Option<XattrRecord> = match record.xattr_names_len {
        0 => None,
        _ => load(view, Family::Xattrs, &keys::xattr(dir, PLACEMENT_XATTR))?,
    };
    let schedules = schedules(live, Some(dir))?.into_iter();
    Ok(DirectorySettings {
        quota: record.quota(),
        undelete: record.undelete,
        redundancy: None,
        schedules: schedules.map(|(.., one)| (one.plan, one.paused)).collect(),
        spreads: placement.is_some_and(|found| found.value == PLACEMENT_SPREAD),
    })
}

/// This shard's directories and shadows with a quota, an undelete period or a schedule, some more than once.
pub(crate) fn indexed(state: &dyn KvRead) -> Result<Vec<InodeId>> {
    let mut all = quota::indexed_after(state, InodeId(0), usize::MAX)?;
    all.extend(undelete::with_periods(state)?);
    all.extend(schedules(state, None)?.into_iter().map(|(dir, ..)| dir));
    Ok(all)
}
