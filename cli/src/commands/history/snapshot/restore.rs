//! `quarry snapshot restore`: restores files and directories from a snapshot.

use crate::context::Context;
use crate::error::UsageError;
use crate::files::target::lstat_if_exists;
use crate::files::transfer::{self, TransferReporter};
use crate::os::confirm::confirm;
use crate::output::format::local_rounded_up;
use crate::parse::at::wanted;
use crate::parse::path::{RemotePath, escaped};
use anyhow::{Context as _, Result, anyhow};
use quarry_client::{
    Change, Client, Difference, LocatedSnapshot, Replaced, SnapshotSelector, TreeOptions,
};
use quarry_common::wire::meta::{Attr, FileKind};
use quarry_common::{Code, byte_path, note};
use std::ffi::OsString;
use std::io::IsTerminal;
use std::os::unix::ffi::OsStrExt;

/// Restore files or directories from a snapshot
///
/// The snapshot is the one that 'quarry cat --at' reads, and may be of a directory above. On a terminal, the command asks
/// before it rolls back a directory. A directory that has become more private stays so.
///
/// Files are restored atomically with their owners and attributes. They share their data with the snapshot, so a
/// restore is fast and needs no extra space. Only a file that was moved in from another metadata shard is copied.
///
/// Existing directories keep their current quotas, policies and schedules, and deleted ones get theirs back.
///
/// Restoring the whole of a directory that has snapshots takes several steps if more than 5,000 of its direct entries
/// are added, removed or changed. Each subdirectory always counts as one entry. The limit is lower with long names,
/// hundreds of snapshots or deeply nested directories.
///
/// Existing files are replaced, and 'quarry undelete' can recover them. If you are not an admin, replaced directories
/// are recovered under a different name, which the command prints.
///
/// An interrupted restore can leave a .quarry-restore-* directory in or next to the destination. It holds the entries
/// that were being restored and, if you are not an admin, the replaced directories.
#[derive(Debug, clap::Args)]
pub struct Restore {
    /// Directory in the cluster
    dir: OsString,
    /// Snapshot to restore from, by name or time
    #[arg(long, value_name = "NAME|TIME")]
    at: OsString,
    /// Path to restore, inside the directory [default: the whole directory]
    path: Option<OsString>,
    /// Restore into this directory, creating it if needed, and leave the current files unchanged
    #[arg(long, value_name = "DIR")]
    to: Option<OsString>,
    /// List what the restore would create (+), delete (-), modify (M) or rename (R), and change nothing
    #[arg(short = 'n', long, conflicts_with = "to")]
    dry_run: bool,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    /// Also restore the permissions of directories that have become more private
    #[arg(long)]
    reopen: bool,
}

impl Restore {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn run(self, context: &Context) -> Result<()> {
        let dir = RemotePath::parse(&self.dir)?;
        let from = match &self.path {
            Some(path) => inside(&dir, path)?,
            None => RemotePath::parse(&self.dir)?,
        };
        let into = self.to.as_ref().map(RemotePath::parse).transpose()?;
        let snapshot = wanted(&self.at)?;
        let mut started = None;
        let restore = async |client: &Client| {
            let located = Box::pin(locate(client, &dir, &from, &snapshot)).await?;
            let then = located.view(client);
            let snapshot = &located.snapshot;
            let source = format!(
                "snapshot '{}' of {}, taken at {}",
                escaped(&snapshot.name),
                escaped(&located.dir),
                local_rounded_up(snapshot.taken_at())
            );
            then.lstat(from.trimmed())
                .await
                .with_context(|| source.clone())?;
            if into.is_none()
                && !Box::pin(self.review(context, client, (&from, &located), &source)).await?
            {
                return Ok(None);
            }
            let to = match &into {
                None => from.clone(),
                Some(into) => {
                    client
                        .mkdir_all(into.trimmed(), crate::os::umask::new_mode(0o777))
                        .await?;
                    let name = match from.name() {
                        Some(name) => name,
                        None => &snapshot.name,
                    };
                    let to = into.join(name);
                    if lstat_if_exists(client, &to).await?.is_some() {
                        return Err(anyhow!(
                            "{}: already exists and was left unchanged",
                            to.shown()
                        ));
                    }
                    to
                }
            };
            let reporter = started.insert(TransferReporter::start(context, TreeOptions::default()));
            let transfer = &reporter.transfer;
            let replaced = then
                .restore_with(from.trimmed(), to.trimmed(), self.reopen, transfer)
                .await?;
            Ok(Some((
                format!("restored {} from {source}", to.shown()),
                replaced,
            )))
        };
        let done = Box::pin(context.with_transfer_client(restore)).await;
        let (done, found) = match done {
            Ok(found) => (Ok(()), found),
            Err(error) => (Err(error), None),
        };
        transfer::finish(context, started, done, "restored")?;
        let Some((summary, replaced)) = found else {
            return Ok(());
        };
        if !context.json {
            note!("{summary}");
        }
        if let Some(Replaced::Kept(path)) = &replaced {
            note!(
                "quarry: snapshot: {}: the replaced directory is kept here because it has snapshots of its own: \
                 remove it with 'quarry rm -r --snapshots'",
                escaped(path)
            );
        }
        if let Some(Replaced::Removed(path)) = &replaced {
            note!(
                "quarry: snapshot: {}: the replaced directories were deleted under this name: to recover them, pass \
                 it to 'quarry undelete' with --to PATH",
                escaped(path)
            );
        }
        Ok(())
    }

    /// Shows the changes of a dry run, or asks on a terminal. Returns whether to restore.
    async fn review(
        &self,
        context: &Context,
        client: &Client,
        (path, snapshot): (&RemotePath, &LocatedSnapshot),
        source: &str,
    ) -> Result<bool> {
        let asks = !self.yes && std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
        let is_directory = |attr: Attr| attr.kind == FileKind::Directory;
        if !(self.dry_run
            || asks
                && lstat_if_exists(client, path)
                    .await?
                    .is_some_and(is_directory))
        {
            return Ok(true);
        }
        let mut changes = client.diff_path(path.trimmed(), snapshot, None).await?;
        changes.iter_mut().for_each(reverse);
        let count = |change| changes.iter().filter(|one| one.change == change).count();
        let plan = format!(
            "roll {} back to {source} ({} to delete, {} to change, {} to bring back)",
            path.shown(),
            count(Change::Deleted),
            count(Change::Modified) + count(Change::Renamed),
            count(Change::Created)
        );
        if self.dry_run {
            super::diff::print(context, &changes)?;
            note!("dry run: would {plan}");
        } else if !confirm(context.command, &plan).await? {
            return Err(anyhow!(
                "nothing was changed: --dry-run lists the changes, and --to restores a copy"
            ));
        }
        Ok(!self.dry_run)
    }
}

/// Turns a change since a snapshot into the change that undoes it.
fn reverse(one: &mut Difference) {
    std::mem::swap(&mut one.old, &mut one.new);
    if let Some(from) = &mut one.from {
        std::mem::swap(from, &mut one.path);
    }
    one.change = match one.change {
        Change::Created => Change::Deleted,
        Change::Deleted => Change::Created,
        other => other,
    };
}

/// Finds the snapshot to restore `path` from. If `dir` has one of the wanted name, the command has named that one.
async fn locate(
    client: &Client,
    dir: &RemotePath,
    path: &RemotePath,
    wanted: &SnapshotSelector,
) -> Result<LocatedSnapshot> {
    match client
        .snapshot(dir.bytes(), &SnapshotSelector::named(&wanted.name[..]))
        .await
    {
        Err(error) if matches!(error.code, Code::NotFound | Code::NotDirectory) => {}
        named => {
            return Ok(LocatedSnapshot {
                dir: dir.trimmed().to_vec(),
                snapshot: named?,
            });
        }
    }
    // A symbolic link is restored itself, so the snapshots of its target do not count.
    let is_link = client
        .lstat(path.trimmed())
        .await
        .is_ok_and(|attr| attr.kind == FileKind::Symlink);
    let parent =
        byte_path::split(path.trimmed()).filter(|_| is_link && path.trimmed() != dir.trimmed());
    Ok(client
        .locate_snapshot(parent.map_or(path.trimmed(), |(parent, _)| parent), wanted)
        .await?)
}

/// A path in the directory, or an absolute one below it.
fn inside(dir: &RemotePath, typed: &OsString) -> Result<RemotePath> {
    let bytes = typed.as_bytes();
    let path = match bytes.first() {
        Some(b'/') => RemotePath::parse(typed)?,
        _ => dir.join(bytes),
    };
    let rest = path.trimmed().strip_prefix(dir.trimmed());
    let is_inside = dir.trimmed() == b"/" || rest.is_some_and(|rest| rest.starts_with(b"/"));
    // In a snapshot '..' stops at the directory, but in the live tree it leaves it.
    let mut names = rest.unwrap_or_default().split(|byte| *byte == b'/');
    if is_inside && names.any(|name| name == b"..") {
        let text = format!(
            "{}: a path in a snapshot cannot contain '..'",
            escaped(bytes)
        );
        return Err(UsageError::new(text).into());
    }
    if is_inside && path.trimmed() != dir.trimmed() {
        Ok(path)
    } else {
        let text = format!("{}: is not in {}", escaped(bytes), dir.shown());
        Err(UsageError::new(text).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_comes_back_is_in_the_directory() {
        let dir = RemotePath::parse(&"/a/b/".into()).unwrap();
        let path = |typed: &str| Some(inside(&dir, &typed.into()).ok()?.shown());
        assert_eq!(path("c/d").as_deref(), Some("/a/b/c/d"));
        assert_eq!(path("/a/b/c").as_deref(), Some("/a/b/c"));
        for outside in ["/a/bc", "/a/b", "/a", "", "../c", "/a/b/c/../../d"] {
            assert_eq!(path(outside), None, "{outside}");
        }
        let root = RemotePath::parse(&"/".into()).unwrap();
        assert_eq!(inside(&root, &"/a".into()).unwrap().shown(), "/a");
        let above = RemotePath::parse(&"/a/b/..".into()).unwrap();
        assert_eq!(inside(&above, &"c".into()).unwrap().shown(), "/a/b/../c");
    }
}
