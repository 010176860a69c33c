//! A shard's reports on itself, for the leader of shard 0.

use crate::serve::ShardService;
use quarry_common::wire::meta::Caller;
use quarry_common::wire::meta::dashboard::{DashboardReply, ListedSchedule, SCHEDULES_MAX};
use quarry_common::wire::meta::shards::{ShardReport, ShardTotals};
use quarry_common::{Code, Result};
use quarry_metaserver_state::ops::history::schedules::schedules;
use quarry_metaserver_state::read::{self, PathEnd};
use quarry_metaserver_store as store;

/// A list of schedules ends after this many bytes of paths and messages.
pub(in crate::serve) const SCHEDULES_LEN_MAX: usize = 1 << 20;

impl ShardService {
    /// This shard's totals. Without `scans` they come from counters and memory alone, and `orphans` is 0.
    pub(super) async fn shard_totals(&self, scans: bool) -> Result<ShardTotals> {
        let totals = self.own_totals(scans).await?;
        Ok(ShardTotals {
            bytes: totals.bytes,
            files: totals.files,
            directories: totals.directories,
            sessions: totals.sessions,
            orphans: totals.orphans,
            unreferenced_chunks: totals.unreferenced_chunks,
            doomed_chunks: self.doomed_chunks()?,
        })
    }

    /// The warnings about this shard's leader, members and schedules.
    pub(in crate::serve) fn shard_warnings(&self) -> Result<Vec<String>> {
        let mut warnings = Vec::from_iter(store::warning(&self.settings.dir));
        warnings.extend(self.consensus.warnings());
        warnings.extend(self.failed_schedules()?);
        warnings.extend(self.retention_warning()?);
        Ok(warnings)
    }

    pub(in crate::serve) async fn shard_report(&self) -> Result<ShardReport> {
        Ok(ShardReport {
            leader: self.own_id()?,
            members: self.metaservers().await?,
            totals: self.shard_totals(true).await?,
            warnings: self.shard_warnings()?,
        })
    }

    /// This shard's schedules in directories that `caller` may enter. Only an admin gets a path that crosses a border.
    pub(in crate::serve) fn visible_schedules(&self, caller: &Caller) -> Result<DashboardReply> {
        let view = self.kv.view();
        let mut listed = Vec::new();
        let mut len = 0;
        let mut more = false;
        for (dir, number, record) in schedules(&*view, None)? {
            let mut path = match self.path_of(dir) {
                Err(error) if error.code == Code::NotFound => continue,
                path => path?,
            };
            // The final dot makes the walk check the directory itself too.
            let inside = [&path[..], b"/."].concat();
            let end = PathEnd::Existing { follow: false };
            let is_visible = match read::resolve(&*view, caller, &inside, end) {
                // Shadows have no permissions, so the client asks each shard for its part of the path.
                Err(error) if error.code == Code::CrossDevice && !caller.superuser => {
                    path.clear();
                    read::may_search(&*view, caller, dir)?
                }
                resolved => resolved.is_ok(),
            };
            if !caller.superuser && !is_visible {
                continue;
            }
            if listed.len() == SCHEDULES_MAX || len > SCHEDULES_LEN_MAX {
                more = true;
                break;
            }
            len += path.len() + record.failed.as_ref().map_or(0, String::len);
            let has_backup = record.backed_up != number;
            listed.push(ListedSchedule {
                path,
                backed_up: has_backup.then(|| record.backed_up.time()),
                schedule: record.told_to(caller, dir, number),
            });
        }
        let schedules = listed;
        Ok(DashboardReply::Schedules { schedules, more })
    }
}
