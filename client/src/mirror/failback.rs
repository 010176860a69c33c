//! Keeps a source's directory settings through a failover and a failback.
//!
//! A standby may refuse a setting, and misses the latest changes. So the source's cluster notes what the standby has, and
//! a failback takes over only the values that were changed there.

use super::notes::Notes;
use super::record::Writer;
use crate::client::Client;
use crate::snapshots::side::Side;
use quarry_common::error::Result;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::Plan;
use quarry_common::wire::meta::settings::DirectorySettings;
use serde::{Deserialize, Serialize};

/// The note about a directory of a present or former source. This is a stored format.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Sent {
    /// The directory's copy in the other cluster.
    pub peer: Option<InodeId>,
    pub own: DirectorySettings,
    /// The directory's settings that have reached the copy.
    pub copied: DirectorySettings,
}

impl Sent {
    /// The directory's settings, with the changes that have made `theirs` of the copy's.
    pub fn merged(&self, theirs: &DirectorySettings) -> DirectorySettings {
        merge(&self.copied, &self.own, theirs)
    }
}

/// Applies the changes between `base` and `theirs` to `ours`. Pausing a schedule is not a change.
pub(super) fn merge(
    base: &DirectorySettings,
    ours: &DirectorySettings,
    theirs: &DirectorySettings,
) -> DirectorySettings {
    fn pick<T: PartialEq + Copy>(base: T, ours: T, theirs: T) -> T {
        if theirs == base { ours } else { theirs }
    }
    let has =
        |all: &DirectorySettings, plan: &Plan| all.schedules.iter().any(|(one, _)| one == plan);
    let kept = ours
        .schedules
        .iter()
        .filter(|(plan, _)| has(theirs, plan) || !has(base, plan));
    let added = theirs
        .schedules
        .iter()
        .filter(|(plan, _)| !has(ours, plan) && !has(base, plan));
    DirectorySettings {
        quota: pick(base.quota, ours.quota, theirs.quota),
        undelete: pick(base.undelete, ours.undelete, theirs.undelete),
        redundancy: pick(base.redundancy, ours.redundancy, theirs.redundancy),
        schedules: kept.chain(added).cloned().collect(),
        // It is copied with the other extended attributes.
        spreads: false,
    }
}

/// A cluster's notes for a mirror, by its own directories.
pub(super) async fn notes(client: &Client, id: u64) -> Result<Notes<InodeId, Sent>> {
    Notes::read(client, &format!("settings/{id:x}")).await
}

/// Notes the present settings of a source that is about to become the target.
pub(super) async fn save_settings(client: &Client, id: u64, dir: InodeId) -> Result<()> {
    let old = notes(client, id).await?;
    let mut new = old.entries.clone();
    let live = Side {
        client: client.clone(),
        dir,
    };
    // A deleted directory keeps its note, because the failback may bring it back.
    for dir in live.paths(new.keys().copied().collect()).await?.into_keys() {
        new.entry(dir).or_default().own = DirectorySettings::default();
    }
    for (dir, own) in client.settings_below(dir).await? {
        new.entry(dir).or_default().own = own;
    }
    old.replace(&new).await
}

/// Resumes the schedules that ran when the target was the source.
pub(super) async fn resume_schedules(
    Writer {
        client, id, dir, ..
    }: &Writer,
) -> Result<()> {
    let sent = notes(client, *id).await?.entries;
    for (dir, present) in client.settings_below(*dir).await? {
        let mut wanted = present.clone();
        for (plan, paused) in &mut wanted.schedules {
            let running = (plan.clone(), false);
            *paused &= !sent
                .get(&dir)
                .is_some_and(|sent| sent.own.schedules.contains(&running));
        }
        if wanted != present {
            client.replace_settings(dir, &present, wanted).await?;
        }
    }
    Ok(())
}
