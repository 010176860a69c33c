//! `quarry backup restore`: restores a backup to the local disk or into a cluster.

use super::choice::Choice;
use super::place::{Password, Target, other_cluster};
use crate::context::Context;
use crate::error::{Incomplete, Reported, UsageError, report_one};
use crate::output::format::local_rounded_up;
use crate::output::progress::ProgressDisplay;
use crate::parse::exclude::listed;
use crate::parse::path::{RemotePath, escaped, local};
use anyhow::{Result, anyhow};
use quarry_backup::format::entry::{Entry, Node};
use quarry_backup::format::manifest::Manifest;
use quarry_backup::repository::Repository;
use quarry_backup::repository::blobs::Blobs;
use quarry_backup::repository::damage::record_failed_reads;
use quarry_backup::restore::cluster::Cluster;
use quarry_backup::restore::local::{Disk, new_name};
use quarry_backup::restore::{Destination, Failures, Warnings, find, restore, restore_one};
use quarry_client::Progress;
use quarry_client::local::{Onto, onto};
use quarry_common::{Code, note};
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Restore files from a backup
///
/// Restores modes, times, links, extended attributes, access control lists, pipes and devices. Owners are restored when
/// run as root or, into a cluster, as an admin. The source cluster is not needed. In a cluster, directories also get
/// their quotas, policies and schedules; the schedules are paused.
///
/// Existing files are never overwritten, and DEST keeps its mode and owner if it contains other entries. If DEST
/// rejects a name, a file size, an owner or an attribute, the error is reported and the restore continues. Metadata that
/// DEST cannot store at all gets a warning.
///
/// The exit code is 3 if the restored files are incomplete because the backup is. A directory that has become more private
/// since the backup stays so.
///
/// To resume after an interruption, run the command again. Existing files are compared with the hashes in the backup,
/// and kept if they are complete.
#[derive(Debug, clap::Args)]
#[command(override_usage = "quarry backup restore [OPTIONS] <TARGET> [PATH] <DEST>")]
pub struct Restore {
    #[command(flatten)]
    password: Password,
    /// Also restore the permissions of directories that have become more private
    #[arg(long)]
    reopen: bool,
    #[command(flatten)]
    choice: Choice,
    /// Backup repository; append :ID to select a backup [default: the newest]
    target: OsString,
    /// PATH is the file or directory to restore, as listed by 'quarry backup show TARGET /' [default: the whole
    /// backup]. DEST is the path it is restored as: a local path or quarry://CLUSTER/PATH (quarry:///PATH uses the
    /// cluster of --cluster). A single file can also be written to a pipe, a device, or - for standard output
    // Not two arguments: clap would take a PATH with a flag after it for DEST.
    #[arg(required = true, num_args = 1..=2, value_name = "[PATH] DEST")]
    words: Vec<OsString>,
}

impl Restore {
    /// Runs the command.
    ///
    /// # Errors
    /// Repository and destination errors; [`Reported`] if something could not be restored; [`Incomplete`] if the backup
    /// lacks something.
    pub async fn run(self, context: &Context) -> Result<()> {
        let target = Target::parse(&self.target);
        let (path, destination) = match &self.words[..] {
            [destination] => (b"/".to_vec(), destination),
            [path, destination] => (RemotePath::parse(path)?.trimmed().to_vec(), destination),
            _ => return Err(UsageError::new("missing destination: expected [PATH] DEST").into()),
        };
        if !destination.as_encoded_bytes().starts_with(b"quarry://") {
            crate::parse::local::destination(destination)?;
        }
        if destination == "-" && context.json {
            let text = "--json cannot be combined with restoring to standard output";
            return Err(UsageError::new(text).into());
        }
        let progress = Arc::new(Progress::default());
        let shown = ProgressDisplay::start(progress.clone(), !context.json, "restore");
        let bring = async |repository: Arc<Repository>| {
            let backup = self.choice.find(&target, &repository).await?;
            let manifest = &backup.1;
            let blobs = Arc::new(Blobs::load(&repository).await?);
            let entry = look_up(&blobs, manifest, &path).await?;
            let is_tree = matches!(entry.node, Node::Directory { .. });
            let (done, warnings) = match other_cluster(context, destination).await? {
                Some((client, to)) => {
                    let there = Arc::new(
                        Cluster::new(client.clone())
                            .with_settings(manifest)
                            .reopening(self.reopen),
                    );
                    let done = into_cluster(&blobs, entry, &there, &to, &progress).await;
                    client.close().await?;
                    (done, warnings(&*there))
                }
                None => {
                    let disk = Arc::new(Disk::of_caller().reopening(self.reopen));
                    let done = to_disk(&blobs, entry, &disk, destination, &progress).await;
                    (done, warnings(&*disk))
                }
            };
            if let Err(error) = record_failed_reads(&blobs).await {
                tracing::warn!("cannot record the damage for later backups: {error}");
            }
            Ok((done?, warnings, backup, is_tree))
        };
        let done = target.open(context, &self.password, bring).await;
        shown.clear();
        let (failures, mut warnings, (id, manifest), is_tree) = done?;
        if is_tree {
            warnings.extend(omissions(&manifest).into_iter().chain(manifest.warnings()));
        }
        let is_complete = manifest.unreadable_at(&path).next().is_none()
            && !manifest.notes().unwrap_or_default().excludes_all;
        warnings.extend(gaps(&manifest, &path));
        for (path, error) in &failures {
            report_one(context.command, &anyhow!("{}: {error}", escaped(path)));
        }
        for warning in &warnings {
            note!("quarry: {}: warning: {warning}", context.command);
        }
        if context.json {
            let mut summary = shown.json(failures.len(), 0);
            summary["warnings"] = warnings.into();
            summary["id"] = id.as_str().into();
            summary["complete"] = (is_complete && failures.is_empty()).into();
            context.print_json(&summary)?;
        } else {
            note!(
                "{}, as of {} (backup {id})",
                shown.summary("restored"),
                local_rounded_up(manifest.snapshot.at.time())
            )
        }
        if !failures.is_empty() {
            Err(Reported.into())
        } else if is_complete {
            Ok(())
        } else {
            Err(Incomplete.into())
        }
    }
}

/// Describes the entries in or above `path` that the backup could not read.
fn gaps<'a>(manifest: &'a Manifest, path: &'a [u8]) -> impl Iterator<Item = String> {
    manifest.unreadable_at(path).map(|unread| {
        format!(
            "{} is missing or outdated, because the backup could not read it: {}",
            escaped(&unread.path),
            unread.why
        )
    })
}

/// Names the patterns of a backup, if it has any.
fn omissions(manifest: &Manifest) -> Option<String> {
    let patterns = listed(manifest.patterns());
    (!patterns.is_empty())
        .then(|| format!("the backup lacks what its patterns exclude: {patterns}"))
}

/// Looks up a path in a backup.
///
/// # Errors
/// As [`find`]. The error for a missing path says why the backup may lack it.
pub async fn look_up(blobs: &Blobs, manifest: &Manifest, path: &[u8]) -> Result<Entry> {
    find(blobs, &manifest.root, path)
        .await
        .map_err(|mut error| {
            if let (Code::NotFound, Some(omitted)) = (
                error.code,
                gaps(manifest, path).next().or_else(|| omissions(manifest)),
            ) {
                error.text = format!("{}; {omitted}", error.text);
            }
            error.into()
        })
}

fn warnings(destination: &impl Destination) -> Vec<String> {
    let warnings = destination.warnings();
    warnings.map(Warnings::lines).unwrap_or_default()
}

async fn to_disk(
    blobs: &Arc<Blobs>,
    mut entry: Entry,
    disk: &Arc<Disk>,
    to: &OsStr,
    progress: &Arc<Progress>,
) -> Result<Failures> {
    let to = match (to == "-", &entry.node) {
        (true, Node::File { .. }) => Path::new("/dev/stdout"),
        (true, _) => {
            let text = "only a regular file can be restored to standard output (use ./- for a path of that name)";
            return Err(UsageError::new(text).into());
        }
        (false, _) => local(to)?,
    };
    if let Node::File { contents, .. } = &entry.node
        && let Ok(Onto::Stream(stream)) = onto(to)
    {
        stream
            .write(to, blobs.file(contents).await?, progress)
            .await?;
        progress.files.fetch_add(1, Ordering::Relaxed);
        return Ok(Failures::new());
    }
    disk.check_is_outside(blobs, to).await?;
    if !matches!(entry.node, Node::Directory { .. }) {
        let folder = new_name(to, &mut entry);
        restore_one(blobs, &entry, &**disk, &folder, progress).await?;
        return Ok(Failures::new());
    }
    let top = disk.top(to)?;
    Ok(restore(blobs, &entry, disk, top, progress).await?)
}

async fn into_cluster(
    blobs: &Arc<Blobs>,
    mut entry: Entry,
    cluster: &Arc<Cluster>,
    to: &[u8],
    progress: &Arc<Progress>,
) -> Result<Failures> {
    cluster.check_is_outside(blobs, to).await?;
    if !matches!(entry.node, Node::Directory { .. }) {
        let folder = cluster.new_name(to, &mut entry).await?;
        restore_one(blobs, &entry, &**cluster, &folder, progress).await?;
        return Ok(Failures::new());
    }
    let top = cluster.top(to).await?;
    Ok(restore(blobs, &entry, cluster, top, progress).await?)
}
