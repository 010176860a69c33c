//! Selects one backup of a repository: by its id, by a time, or the newest.

use super::place::Target;
use crate::error::UsageError;
use crate::output::format::local_rounded_up;
use crate::parse::at::wanted;
use crate::parse::path::{RemotePath, escaped};
use anyhow::{Context as _, Result, anyhow, bail};
use quarry_backup::format::ids::BackupId;
use quarry_backup::format::manifest::Manifest;
use quarry_backup::repository::series::{Backup, Series, by_age};
use quarry_backup::repository::{ListedBackup, Repository};
use quarry_common::note;
use std::ffi::OsString;
use std::sync::Arc;

/// The flags that select a backup without its id.
#[derive(Debug, Default, clap::Args)]
pub struct Choice {
    /// Use the backup of this snapshot, or of the newest one taken at or before this time, such as 2026-11-20T10:00 or 3d
    #[arg(long, value_name = "NAME|TIME")]
    at: Option<OsString>,
    /// Use a backup of this directory, if the repository has backups of several
    #[arg(long, value_name = "DIR")]
    directory: Option<OsString>,
}

/// A selected backup.
pub struct Chosen {
    /// The backup's id.
    pub id: BackupId,
    /// The backup's manifest.
    pub manifest: Manifest,
    /// The paths of all directories that could have been meant.
    pub directories: Vec<String>,
}

impl Choice {
    /// Returns the selected backup.
    ///
    /// # Errors
    /// There is none, or it cannot be read; a [`UsageError`] if several directories could be meant.
    pub async fn find(&self, target: &Target, repository: &Arc<Repository>) -> Result<Backup> {
        let chosen = self.choose(target, repository, false).await?;
        Ok((chosen.id, chosen.manifest))
    }

    /// Like [`Choice::find`]. Of several directories, `takes_any` selects the one with the newest backup.
    pub async fn choose(
        &self,
        target: &Target,
        repository: &Arc<Repository>,
        takes_any: bool,
    ) -> Result<Chosen> {
        if let Ok(text) = target.backup() {
            if self.at.is_some() || self.directory.is_some() {
                bail!(UsageError::new(
                    "a backup id cannot be combined with --at or --directory"
                ));
            }
            let id = BackupId::find(text, repository.ids().await?.iter())?;
            let manifest = repository.manifest(&id).await?;
            return Ok(Chosen {
                id,
                manifest,
                directories: Vec::new(),
            });
        }
        let all = self
            .series(repository)
            .await
            .with_context(|| target.shown())?;
        let directories = paths(&all);
        if all.len() > 1 && !takes_any && self.directory.is_none() {
            bail!(UsageError::new(format!(
                "{}: has backups of several directories ({}): select one with :ID or --directory (see 'quarry backup list')",
                target.shown(),
                directories.join(", ")
            )));
        }
        // One path has several series if two clusters took turns at it, as around a failover.
        let meant = if self.directory.is_some() { &all[..] } else { &all[..1] };
        let mut backups: Vec<&Backup> = meant.iter().flat_map(Series::backups).collect();
        backups.sort_by(|one, other| by_age(one, other));
        let (id, manifest) = self.among(&backups)?.clone();
        if meant.len() > 1 {
            note!(
                "several directories had this path: backup {id} is of {} in cluster {}",
                escaped(&manifest.path),
                manifest.cluster
            );
        }
        Ok(Chosen {
            id,
            manifest,
            directories,
        })
    }

    /// The series that `--directory` allows, of which there is at least one.
    async fn series(&self, repository: &Arc<Repository>) -> Result<Vec<Series>> {
        let mut backups = Vec::new();
        for ListedBackup { id, manifest } in repository.backups().await? {
            // An unreadable backup may be the one that is meant.
            let manifest = manifest
                .with_context(|| format!("cannot read backup {id} (select another with :ID)"))?;
            backups.push((id, manifest));
        }
        let mut all = Series::all(backups);
        if all.is_empty() {
            bail!("no backups yet: create one with 'quarry backup create'");
        }
        if let Some(dir) = self.directory.as_ref().map(RemotePath::parse).transpose()? {
            let others = paths(&all).join(", ");
            all.retain(|series| series.has_path(dir.trimmed()));
            if all.is_empty() {
                bail!("has no backups of {}, only of {others}", dir.shown());
            }
        }
        Ok(all)
    }

    /// Applies `--at` to backups, which are ordered oldest first and not empty.
    fn among<'a>(&self, backups: &[&'a Backup]) -> Result<&'a Backup> {
        let Some(at) = &self.at else {
            return Ok(backups[backups.len() - 1]);
        };
        let found = wanted(at)?.select(backups, |(_, one)| (&one.snapshot.name, one.snapshot.at));
        found.copied().ok_or_else(|| {
            anyhow!(
                "no backup is of a snapshot named '{}' or taken at or before that time: the oldest was taken at {}",
                escaped(at.as_encoded_bytes()),
                local_rounded_up(backups[0].1.snapshot.at.time())
            )
        })
    }
}

fn paths(all: &[Series]) -> Vec<String> {
    all.iter()
        .rev()
        .map(|series| escaped(&series.newest().1.path))
        .collect()
}
