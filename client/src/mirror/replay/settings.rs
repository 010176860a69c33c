//! Gives the target's directories the quotas, policies and schedules of the source's.

use super::Replay;
use super::plan::resolve;
use crate::mirror::record::Writer;
use crate::snapshots::side::{Side, each};
use crate::tree::{TransferEvent, path_of};
use quarry_common::error::Result;
use quarry_common::sync::lock;
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::quota::Quota;
use quarry_common::wire::meta::settings::{DirectorySettings, Purpose};
use std::collections::BTreeMap;

/// Removes the quotas in the target. The end of a replay sets them again.
pub(super) async fn lift_quotas(writer: &Writer) -> Result<()> {
    for (dir, present) in writer.client.settings_below(writer.dir).await? {
        let wanted = DirectorySettings {
            quota: Quota::NONE,
            ..present.clone()
        };
        writer
            .client
            .replace_settings(dir, &present, wanted)
            .await?;
    }
    Ok(())
}

impl Replay {
    /// Redundancy policies and schedules have no history, so all directories with settings are compared.
    pub(super) async fn copy_settings(&self) -> Result<()> {
        let Writer { client, dir, .. } = &self.writer;
        let mut dirs = Vec::from_iter(
            self.source
                .client
                .live()
                .irreplaceable(self.source.dir)
                .await?
                .into_keys(),
        );
        let touched = self
            .counterparts
            .values()
            .filter(|one| one.new.kind == FileKind::Directory);
        dirs.extend(touched.map(|one| one.new.inode));
        dirs.append(&mut lock(&self.recreated));
        let mut present = client.settings_below(*dir).await?;
        let mut paths = self.source.paths(dirs).await?;
        let found = self
            .source
            .client
            .settings_of(paths.keys().copied().collect())
            .await?;
        let found = found
            .into_iter()
            .filter_map(|(dir, settings)| Some((paths.remove(&dir)?, settings)));
        let wanted = each(found.collect(), |(path, settings)| {
            let resolved = resolve(
                Side {
                    client: client.clone(),
                    dir: *dir,
                },
                path.clone(),
            );
            async move {
                Ok((
                    resolved.await?.1.inode,
                    (path, settings.split(Purpose::RestoreElsewhere).0),
                ))
            }
        });
        let mut wanted = BTreeMap::from_iter(wanted.await?);
        for dir in present.keys() {
            wanted.entry(*dir).or_default();
        }
        for (dir, (path, wanted)) in wanted {
            let (present, _) = present
                .remove(&dir)
                .unwrap_or_default()
                .split(Purpose::RestoreInPlace);
            if present != wanted {
                for text in client.replace_settings(dir, &present, wanted).await? {
                    self.transfer
                        .notify(TransferEvent::Warning(path_of(&path), &text));
                }
            }
        }
        Ok(())
    }
}
