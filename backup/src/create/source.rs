//! The snapshot that a backup reads.
//!
//! The backup places a hold named `backup REPOSITORY ID` on the snapshot and keeps it afterwards, so that the next
//! backup can read only the changes since then. That backup releases the hold, and deletes the snapshot if a backup
//! created it.

use crate::format::ids::BackupId;
use crate::format::manifest::{self, Manifest};
use crate::repository::Repository;
use crate::repository::run::Run;
use quarry_client::{Client, LocatedSnapshot, SnapshotSelector, escaped};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::InodeId;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::backups::{HOLD_PREFIX, SNAPSHOT_PREFIX};
use quarry_common::wire::meta::{Snapshot, SnapshotChange, Touched};
use std::collections::HashSet;

/// With more changes than this, a full walk is just as fast.
const TOUCHED_MAX: usize = 1 << 20;

/// The snapshot that is being backed up.
pub struct Source {
    /// Reads from the snapshot.
    pub client: Client,
    /// The directory.
    pub path: Vec<u8>,
    /// The snapshot of it, or of a directory above it.
    pub snapshot: Snapshot,
    /// Whether the snapshot is of the directory itself.
    pub is_own: bool,
}

/// The prefix of this repository's snapshot holds. A space and the backup id follow.
fn hold_prefix(repository: &Repository) -> String {
    format!("{HOLD_PREFIX}{}", repository.id)
}

/// The backup that has placed a hold with this prefix.
fn holder(hold: &str, hold_prefix: &str) -> Option<BackupId> {
    BackupId::parse(hold.strip_prefix(hold_prefix)?.trim_start())
}

/// Whether a backup took the snapshot, rather than a user.
fn is_taken_for_backup(snapshot: &Snapshot) -> bool {
    let name = std::str::from_utf8(&snapshot.name).ok();
    let id = name.and_then(|name| name.strip_prefix(SNAPSHOT_PREFIX));
    id.is_some_and(|id| BackupId::parse(id).is_some())
}

/// Releases the holds of backups that no longer need the snapshot. If that leaves none and a backup created the
/// snapshot, also deletes it, unless a person has locked it.
fn changes(
    snapshot: &Snapshot,
    hold_prefix: &str,
    needs_it: impl Fn(&BackupId) -> bool,
) -> Vec<SnapshotChange> {
    let ours = snapshot
        .holds
        .iter()
        .filter(|hold| hold.starts_with(hold_prefix));
    let done: Vec<&String> = ours
        .filter(|hold| !holder(hold, hold_prefix).is_some_and(|backup| needs_it(&backup)))
        .collect();
    let is_free = done.len() == snapshot.holds.len() && snapshot.locked_until == Nanos(0);
    let goes = !done.is_empty() && is_free && is_taken_for_backup(snapshot);
    let done = done.into_iter().cloned().map(SnapshotChange::LetGo);
    done.chain(goes.then_some(SnapshotChange::Delete)).collect()
}

impl Source {
    /// Places a hold on the selected snapshot of a directory, or on a new one.
    ///
    /// # Errors
    /// `NotFound`; `NotPermitted` if the caller may not take a snapshot.
    pub async fn take(
        run: &Run,
        client: &Client,
        path: &[u8],
        at: Option<&SnapshotSelector>,
    ) -> Result<Source> {
        let LocatedSnapshot { dir, snapshot } = match at {
            Some(at) => client.locate_snapshot(path, at).await?,
            None => {
                let name = format!("{SNAPSHOT_PREFIX}{}", run.id);
                let taken = client.take_snapshot(path, name.as_bytes()).await;
                let snapshot = taken.map_err(|error| match error.code {
                    Code::NotPermitted => {
                        let text = format!(
                            "{}: ask for a snapshot to be taken ('quarry snapshot create'), then back it up with --at NAME",
                            error.text
                        );
                        Error::new(error.code, text)
                    }
                    _ => error,
                })?;
                LocatedSnapshot {
                    dir: path.to_vec(),
                    snapshot,
                }
            }
        };
        let hold = SnapshotChange::Hold(format!("{} {}", hold_prefix(&run.repository), run.id));
        match client.change_snapshot(&snapshot, hold).await {
            Ok(()) => {}
            Err(error) if error.code == Code::NotPermitted && at.is_some() => {
                let name = escaped(&snapshot.name);
                tracing::warn!(
                    "cannot place a hold on snapshot {name}; do not delete it before the backup ends: {error}"
                );
            }
            Err(error) => {
                if at.is_none() {
                    // The first error is the one to report.
                    let _ = client
                        .change_snapshot(&snapshot, SnapshotChange::Delete)
                        .await;
                }
                return Err(error);
            }
        }
        Ok(Source {
            client: client.in_snapshot(&snapshot, &dir),
            is_own: dir == path,
            path: path.to_vec(),
            snapshot,
        })
    }

    /// The possible changes since an earlier backup's snapshot. Returns `None` if that snapshot is gone or there are
    /// too many changes.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn touched_since(
        &self,
        older: &manifest::Snapshot,
    ) -> Result<Option<HashSet<Touched>>> {
        let present = self.client.live();
        let all = present.snapshots_of(self.snapshot.dir).await?;
        let older = all.iter().find(|snapshot| snapshot.at == older.at);
        let Some(older) = older.filter(|older| older.at <= self.snapshot.at) else {
            return Ok(None);
        };
        let mut all = HashSet::new();
        let mut after = None;
        loop {
            match present.touched(older, Some(&self.snapshot), after).await {
                Ok((touched, next)) => {
                    all.extend(touched);
                    after = next;
                }
                // It was deleted just now.
                Err(error) if matches!(error.code, Code::Stale | Code::NotFound) => {
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
            if all.len() > TOUCHED_MAX {
                return Ok(None);
            }
            if after.is_none() {
                return Ok(Some(all));
            }
        }
    }

    /// Releases the directory's snapshots, except those of the newest backup and of running backups, and deletes the
    /// ones that backups created. The next backup retries anything that fails.
    ///
    /// # Errors
    /// Store and cluster errors.
    pub async fn let_go(&self, run: &Run, client: &Client, is_committed: bool) -> Result<()> {
        let hold_prefix = hold_prefix(&run.repository);
        // In this order, each holder is either running, or has its backup listed, or has failed.
        let all = client.snapshots_of(self.snapshot.dir).await?;
        let at_work = run.others().await?;
        let holders = |snapshot: &Snapshot| -> Vec<BackupId> {
            let holds = snapshot.holds.iter();
            holds
                .filter_map(|hold| holder(hold, &hold_prefix))
                .collect()
        };
        let latest = (all.iter().rev()).find_map(|snapshot| holders(snapshot).into_iter().max());
        let done = if is_committed && self.is_own && latest.as_ref() == Some(&run.id) {
            // No other backup can be the newest.
            vec![run.id.clone()]
        } else {
            run.repository.ids().await?
        };
        let newest = all.iter().rev().find_map(|snapshot| {
            // No backup builds on the snapshot of a directory above its own.
            holders(snapshot)
                .into_iter()
                .filter(|id| done.contains(id) && (self.is_own || *id != run.id))
                .max()
        });
        let needs_it = |backup: &BackupId| {
            let is_at_work = || at_work.iter().any(|other| other.name == backup.as_str());
            newest.as_ref() == Some(backup) || !done.contains(backup) && is_at_work()
        };
        release(client, all, &hold_prefix, needs_it).await
    }
}

/// Releases the snapshot of a backup whose directory has been replaced, so that the directory can be removed.
///
/// # Errors
/// Cluster errors.
pub async fn release_replaced(
    run: &Run,
    client: &Client,
    (id, dir): &(BackupId, InodeId),
) -> Result<()> {
    let released = async {
        let all = client.snapshots_of(*dir).await?;
        release(client, all, &hold_prefix(&run.repository), |backup| {
            backup != id
        })
        .await
    };
    match released.await {
        // It is gone, or belongs to another user.
        Err(error)
            if matches!(
                error.code,
                Code::Stale | Code::NotFound | Code::AccessDenied | Code::NotPermitted
            ) =>
        {
            Ok(())
        }
        released => released,
    }
}

async fn release(
    client: &Client,
    all: Vec<Snapshot>,
    hold_prefix: &str,
    needs_it: impl Fn(&BackupId) -> bool,
) -> Result<()> {
    for snapshot in all {
        for change in changes(&snapshot, hold_prefix, &needs_it) {
            match client.change_snapshot(&snapshot, change).await {
                // Another backup has deleted the snapshot.
                Err(error) if error.code == Code::NotFound => break,
                changed => changed?,
            }
        }
    }
    Ok(())
}

/// A client that reads from a backup's source snapshot; `None` if that was deleted.
///
/// # Errors
/// Cluster errors.
pub async fn snapshot_of(client: &Client, manifest: &Manifest) -> Result<Option<Client>> {
    if client.file().cluster != manifest.cluster {
        return Ok(None);
    }
    let all = match client.snapshots_of(manifest.root.inode).await {
        Err(error) if matches!(error.code, Code::Stale | Code::NotFound) => return Ok(None),
        all => all?,
    };
    let found = all
        .iter()
        .find(|snapshot| snapshot.at == manifest.snapshot.at);
    Ok(found.map(|snapshot| client.in_snapshot(snapshot, &manifest.path)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::Version;

    #[test]
    fn only_the_holds_of_finished_backups_are_released() {
        let [one, other] = [1, 2].map(|seconds| BackupId::new(Nanos::from_parts(seconds, 0)));
        let hold = |backup: &BackupId| format!("backup r {backup}");
        let changes = |name: &str, holds: Vec<String>, needing: &[&BackupId]| {
            let snapshot = Snapshot {
                dir: InodeId(1),
                at: Version(1),
                name: name.into(),
                bytes: 0,
                files: 0,
                directories: 0,
                holds,
                locked_until: Nanos(0),
                schedule: None,
            };
            changes(&snapshot, "backup r", |backup| needing.contains(&backup))
        };
        let both = || vec![hold(&one), "a person".to_owned(), hold(&other)];
        let let_go = |backup| SnapshotChange::LetGo(hold(backup));
        assert_eq!(changes("monday", both(), &[&one]), [let_go(&other)]);
        assert_eq!(changes("monday", both(), &[&one, &other]), []);
        assert_eq!(changes("monday", vec!["backup x 1".into()], &[]), []);
        let taken = format!("{SNAPSHOT_PREFIX}{one}");
        assert_eq!(changes(&taken, both(), &[&other]), [let_go(&one)]);
        let all = [let_go(&one), let_go(&other), SnapshotChange::Delete];
        assert_eq!(changes(&taken, both(), &[]), all[..2]);
        assert_eq!(changes(&taken, vec![hold(&one), hold(&other)], &[]), all);
    }
}
