//! Gives the target's directories the quotas, policies and schedules of the source's.

use super::Replay;
use super::plan::resolve;
use crate::mirror::failback::{self, Sent};
use crate::mirror::record::Writer;
use crate::snapshots::side::{Side, each};
use crate::tree::{TransferEvent, path_of};
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::map::Redundancy;
use quarry_common::sync::lock;
use quarry_common::wire::meta::FileKind;
use quarry_common::wire::meta::convert::RedundancyPolicy;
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

/// The origin of the settings of a directory in the target.
#[derive(Default)]
struct Original {
    /// `None` if neither it nor a note about it has settings.
    inode: Option<InodeId>,
    path: Vec<u8>,
    settings: DirectorySettings,
}

impl Replay {
    /// Redundancy policies and schedules have no history, so all directories with settings are compared.
    pub(super) async fn copy_settings(&self) -> Result<()> {
        let Writer {
            client, dir, id, ..
        } = &self.writer;
        let notes = failback::notes(client, *id).await?;
        let has_notes = notes.is_supported;
        let mut own = notes.entries.clone();
        own.retain(|_, _| !self.is_rollback());
        let by_peer: BTreeMap<_, _> = own
            .iter()
            .filter_map(|(dir, sent)| Some((sent.peer?, *dir)))
            .collect();
        let mut originals = self.originals(&by_peer).await?;

        // A directory that was recreated takes over the note of its predecessor.
        let mut moved = Vec::new();
        for (dir, original) in &originals {
            let former = original.inode.and_then(|inode| by_peer.get(&inode));
            moved.extend(former.and_then(|former| Some((*dir, own.remove(former)?))));
        }
        own.extend(moved);
        let mut present = client.settings_below(*dir).await?;
        let noted = self
            .live_target()
            .paths(own.keys().copied().collect())
            .await?;
        for dir in present.keys().chain(noted.keys()) {
            originals.entry(*dir).or_default();
        }

        let mut sent = BTreeMap::new();
        for (
            dir,
            Original {
                inode,
                path,
                settings,
            },
        ) in originals
        {
            let (present, _) = present
                .remove(&dir)
                .unwrap_or_default()
                .split(Purpose::RestoreInPlace);
            let merged = own
                .get(&dir)
                .map_or_else(|| settings.clone(), |own| own.merged(&settings));
            let (mut wanted, _) = merged.split(Purpose::RestoreElsewhere);
            if !has_notes
                && wanted.redundancy.is_none()
                && self.source_refuses(present.redundancy).await?
            {
                wanted.redundancy = present.redundancy;
            }
            let applied = self.set_settings(dir, &path, &present, &wanted).await?;
            if let Some(inode) = inode.filter(|_| !settings.is_empty()) {
                let copied = failback::merge(&wanted, &settings, &applied);
                sent.insert(
                    inode,
                    Sent {
                        peer: Some(dir),
                        own: settings,
                        copied,
                    },
                );
            }
        }
        if self.is_rollback() {
            return Ok(());
        }
        notes.replace(&own).await?;
        let source = self.source.client.live();
        failback::notes(&source, *id).await?.replace(&sent).await
    }

    fn live_target(&self) -> Side {
        Side {
            client: self.writer.client.clone(),
            dir: self.writer.dir,
        }
    }

    /// The source's directories that have settings or are keys of `noted`, by their inodes in the target.
    async fn originals(
        &self,
        noted: &BTreeMap<InodeId, InodeId>,
    ) -> Result<BTreeMap<InodeId, Original>> {
        let Side { client, dir } = &self.source;
        let mut dirs = Vec::from_iter(client.live().irreplaceable(*dir).await?.into_keys());
        let touched = self
            .counterparts
            .values()
            .filter(|one| one.new.kind == FileKind::Directory);
        dirs.extend(touched.map(|one| one.new.inode));
        dirs.append(&mut lock(&self.recreated));
        dirs.extend(noted.keys());
        let mut paths = self.source.paths(dirs).await?;
        let mut found = client.settings_of(paths.keys().copied().collect()).await?;
        paths.retain(|dir, _| found.contains_key(dir) || noted.contains_key(dir));
        let originals = paths.into_iter().map(|(dir, path)| Original {
            inode: Some(dir),
            path,
            settings: found
                .remove(&dir)
                .unwrap_or_default()
                .split(Purpose::RestoreInPlace)
                .0,
        });
        let resolved = each(originals.collect(), |original: Original| {
            let resolved = resolve(self.live_target(), original.path.clone());
            async move { Ok((resolved.await?.1.inode, original)) }
        });
        Ok(BTreeMap::from_iter(resolved.await?))
    }

    /// Whether the source has no pool for a policy, so that its absence there means nothing.
    async fn source_refuses(&self, policy: Option<RedundancyPolicy>) -> Result<bool> {
        let Some(RedundancyPolicy::Erasure { scheme, .. }) = policy else {
            return Ok(false);
        };
        let map = self.source.client.update_map().await?;
        let mut pools = map.topology.pools.values();
        Ok(pools.all(|pool| pool.redundancy != Redundancy::Erasure(scheme)))
    }

    /// Returns the settings that the directory has afterwards.
    async fn set_settings(
        &self,
        dir: InodeId,
        path: &[u8],
        present: &DirectorySettings,
        wanted: &DirectorySettings,
    ) -> Result<DirectorySettings> {
        let client = &self.writer.client;
        if present == wanted {
            return Ok(wanted.clone());
        }
        for text in client
            .replace_settings(dir, present, wanted.clone())
            .await?
        {
            self.transfer
                .notify(TransferEvent::Warning(path_of(path), &text));
        }
        Ok(client
            .settings_of(vec![dir])
            .await?
            .remove(&dir)
            .unwrap_or_default())
    }
}
