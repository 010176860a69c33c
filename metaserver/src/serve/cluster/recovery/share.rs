//! Remembers the file system on which each metaserver has found the directory of scheduled checkpoints.

use crate::recovery::Share;
use crate::serve::cluster::ClusterService;
use quarry_common::time::Nanos;
use quarry_common::version::FeatureLevel;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::cluster::recovery::{self, Change};
use std::path::{Path, PathBuf};

impl ClusterService {
    /// The directory of the schedule that was set at `set_at`.
    pub(super) fn share(&self, set_at: Nanos) -> Result<Share> {
        let view = self.kv.view();
        let own = self.identity.name().server_id()?;
        let status = recovery::checkpoints(&*view)?.schedule;
        let status = status
            .filter(|status| status.set_at == set_at)
            .ok_or_else(|| Error::new(Code::Stopping, "the schedule was replaced"))?;
        let mut mounts = recovery::mounts(&*view, set_at)?;
        Ok(Share {
            dir: status.schedule.dir.into(),
            own_mount: mounts.remove(&own).map(PathBuf::from),
            other_mounts: mounts.into_values().map(PathBuf::from).collect(),
            wrote_last: status.last.is_some_and(|last| last.server == Some(own)),
        })
    }

    /// Records the result of [`Share::check`], if it is new.
    pub(super) async fn note_mount(&self, set_at: Nanos, found: Option<PathBuf>) -> Result<()> {
        let Some(point) = found.as_deref().and_then(Path::to_str) else {
            return Ok(());
        };
        if self.level()? < FeatureLevel::V4 || self.share(set_at)?.own_mount == found {
            return Ok(());
        }
        self.change_recovery(Change::NoteMount {
            set_at,
            server: self.identity.name().server_id()?,
            point: point.to_owned(),
        })
        .await
    }
}
