//! `quarry backup list` and `quarry backup show`: list backups and their contents.

use super::choice::Choice;
use super::create::json;
use super::place::{Password, Target};
use super::restore::look_up;
use crate::commands::files::inspect::ls::{JsonList, Line, show_long};
use crate::context::Context;
use crate::error::Reported;
use crate::output::format::{counted, grouped, human, local, local_rounded_up};
use crate::output::table::Table;
use crate::parse::path::{RemotePath, escaped, join};
use anyhow::Result;
use quarry_backup::format::entry::{Entry, Node};
use quarry_backup::format::ids::BackupId;
use quarry_backup::format::manifest::Manifest;
use quarry_backup::repository::blobs::Blobs;
use quarry_backup::repository::{ListedBackup, Repository, damage};
use quarry_common::acl;
use quarry_common::wire::meta::Attr;
use serde_json::json;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::sync::Arc;

/// List the backups in a repository
#[derive(Debug, clap::Args)]
pub struct List {
    #[command(flatten)]
    password: Password,
    /// Backup repository
    target: OsString,
}

impl List {
    /// Runs the command.
    ///
    /// # Errors
    /// Repository errors; [`Reported`] if a backup is damaged.
    pub async fn run(self, context: &Context) -> Result<()> {
        let target = Target::parse(&self.target);
        let list = async |repository: Arc<Repository>| {
            let backups = repository.backups().await?;
            let lost = damage::known(&repository, &backups).await?;
            Ok((backups, lost))
        };
        let (backups, lost) = target.whole()?.open(context, &self.password, list).await?;
        let is_damaged = backups.iter().any(|backup| backup.manifest.is_err());
        if context.json {
            let shown = backups.iter().map(|backup| match &backup.manifest {
                Ok(manifest) => {
                    let mut fields = json(&backup.id, manifest);
                    let has_lost_data = lost.contains(&backup.id);
                    fields["lost_data"] = has_lost_data.into();
                    fields["whole"] = (manifest.is_whole() && !has_lost_data).into();
                    fields
                }
                Err(error) => json!({ "id": backup.id.as_str(), "damaged": error.text }),
            });
            context.print_json(&shown.collect())?;
        } else {
            context.print(&text(&backups, &lost))?
        }
        if is_damaged { Err(Reported.into()) } else { Ok(()) }
    }
}

/// The table of `backups`, of which those in `lost` need data that the repository has lost.
fn text(backups: &[ListedBackup], lost: &BTreeSet<BackupId>) -> String {
    let head = [
        "id",
        "started",
        "directory",
        "files",
        "size",
        "new",
        "snapshot taken",
        "",
    ];
    let mut table = Table::new(&head, &[3, 4, 5]);
    for backup in backups {
        table.row(match &backup.manifest {
            Ok(manifest) => {
                let below = manifest.below();
                vec![
                    backup.id.to_string(),
                    local(manifest.begun),
                    escaped(&manifest.path),
                    match manifest.unreadable().count() as u64 {
                        0 if manifest.patterns().next().is_some() => {
                            format!("{} (filtered)", grouped(below.files))
                        }
                        0 => grouped(below.files),
                        unread => {
                            format!("{} ({} not read)", grouped(below.files), grouped(unread))
                        }
                    },
                    human(below.bytes),
                    human(manifest.added),
                    local_rounded_up(manifest.snapshot.at.time()),
                    remarks(manifest, lost.contains(&backup.id)),
                ]
            }
            Err(error) => vec![backup.id.to_string(), "damaged".into(), error.text.clone()],
        });
    }
    table.text()
}

fn remarks(manifest: &Manifest, has_lost_data: bool) -> String {
    let damaged = has_lost_data.then(|| "DAMAGED".to_owned());
    let incomplete = (!manifest.is_whole()).then(|| "INCOMPLETE".to_owned());
    let warnings = manifest
        .warnings()
        .into_iter()
        .map(|text| format!("warning: {text}"));
    Vec::from_iter(damaged.into_iter().chain(incomplete).chain(warnings)).join("; ")
}

/// Keys of `ls --json` that a backup does not record.
const UNKNOWN: [&str; 6] = ["stored", "links", "ctime", "atime", "btime", "data_version"];

/// Show the details or contents of a backup
///
/// With PATH, lists that directory or file of the backup like 'quarry ls -l'. 'quarry backup restore' accepts the same
/// paths. The size of a directory is the total size of all files below it.
#[derive(Debug, clap::Args)]
pub struct Show {
    #[command(flatten)]
    password: Password,
    #[command(flatten)]
    choice: Choice,
    /// Backup repository; append :ID to select a backup [default: the newest]
    target: OsString,
    /// Directory or file in the backup, where / is the directory that was backed up [default: show totals only]
    path: Option<OsString>,
}

impl Show {
    /// Runs the command.
    ///
    /// # Errors
    /// Repository errors.
    pub async fn run(self, context: &Context) -> Result<()> {
        let target = Target::parse(&self.target);
        if let Some(path) = &self.path {
            let path = RemotePath::parse(path)?;
            return self.list(context, &target, path.trimmed()).await;
        }
        let find = async |repository| self.choice.find(&target, &repository).await;
        let (id, manifest) = target.open(context, &self.password, find).await?;
        if context.json {
            return context.print_json(&json(&id, &manifest));
        }
        let below = manifest.below();
        let mut text = format!(
            "{id}\n  directory  {} of cluster {}\n  snapshot   {}\n  started    {}\n  ended      {}\n  contents   {}, \
             {}, {}\n  new        {}\n",
            escaped(&manifest.path),
            manifest.cluster,
            escaped(&manifest.snapshot.name),
            local(manifest.begun),
            local(manifest.ended),
            counted(below.files, "file", "files"),
            counted(below.directories, "directory", "directories"),
            human(below.bytes),
            human(manifest.added),
        );
        for rule in manifest.patterns() {
            text.push_str(&format!("  pattern    {}\n", escaped(rule)));
        }
        for warning in manifest.warnings() {
            text.push_str(&format!("  warning    {warning}\n"));
        }
        for unread in manifest.unreadable() {
            let line = format!("  not read   {}: {}\n", escaped(&unread.path), unread.why);
            text.push_str(&line);
        }
        context.print(&text)
    }

    async fn list(&self, context: &Context, target: &Target, path: &[u8]) -> Result<()> {
        let look = async |repository: Arc<Repository>| {
            let (_, manifest) = self.choice.find(target, &repository).await?;
            lines(&manifest, &repository, path).await
        };
        let lines = target.open(context, &self.password, look).await?;
        if !context.json {
            return show_long(context, &lines, None, false);
        }
        let mut list = JsonList::new(true);
        for mut value in lines.iter().filter_map(Line::json) {
            if let Some(fields) = value.as_object_mut() {
                fields.retain(|key, _| !UNKNOWN.contains(&key.as_str()));
            }
            list.add(&value)?;
        }
        list.end()
    }
}

/// Lists a directory of a backup, or a single file. Reads only the directories on its path.
async fn lines(
    manifest: &Manifest,
    repository: &Arc<Repository>,
    path: &[u8],
) -> Result<Vec<Line>> {
    let blobs = Blobs::load(repository).await?;
    let found = look_up(&blobs, manifest, path).await?;
    let Node::Directory { contents, .. } = &found.node else {
        return Ok(vec![line(path.to_vec(), path.to_vec(), &found)]);
    };
    let entries = blobs.entries(contents).await?;
    let lines = entries.iter().map(|entry| {
        let path = join(path, &entry.name);
        line(entry.name.clone(), path, entry)
    });
    Ok(lines.collect())
}

fn line(name: Vec<u8>, path: Vec<u8>, entry: &Entry) -> Line {
    let attr = entry.attr();
    let (size, target) = match &entry.node {
        Node::Directory { below, .. } => (below.bytes, None),
        Node::Symlink(target) => (attr.size, Some(target.clone())),
        _ => (attr.size, None),
    };
    let mut xattrs = entry.xattrs.iter();
    Line {
        name,
        path,
        kind: attr.kind,
        attr: Some(Attr {
            size,
            // A backup records only whether a file has several links.
            links: 0,
            has_acl: xattrs.any(|(name, _)| name == acl::ACCESS || name == acl::DEFAULT),
            ..attr
        }),
        target,
    }
}
