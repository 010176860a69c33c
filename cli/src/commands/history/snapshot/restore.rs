//! `quarry snapshot restore`: restores files and directories from a snapshot.

use crate::context::Context;
use crate::error::UsageError;
use crate::files::transfer::{self, TransferReporter};
use crate::parse::at::wanted;
use crate::parse::path::{RemotePath, escaped};
use anyhow::{Result, anyhow};
use quarry_client::{Client, Replaced, TreeOptions};
use quarry_common::note;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

/// Restore files or directories from a snapshot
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
    /// Directory in the cluster that has snapshots
    dir: OsString,
    /// Snapshot to restore from, by name or time
    #[arg(long, value_name = "NAME|TIME")]
    at: OsString,
    /// Path to restore, inside the directory [default: the whole directory]
    path: Option<OsString>,
    /// Restore into this directory, creating it if needed, and leave the current files unchanged
    #[arg(long, value_name = "DIR")]
    to: Option<OsString>,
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
            let snapshot = client.snapshot(dir.bytes(), &snapshot).await?;
            let then = client.in_snapshot(&snapshot, dir.trimmed());
            let to = match &into {
                None => from.clone(),
                Some(into) => {
                    // Nothing is made for what does not exist.
                    then.lstat(from.trimmed()).await?;
                    client
                        .mkdir_all(into.trimmed(), crate::os::umask::new_mode(0o777))
                        .await?;
                    let name = match from.name() {
                        Some(name) => name,
                        None => &snapshot.name,
                    };
                    let to = into.join(name);
                    if crate::files::target::lstat_if_exists(client, &to)
                        .await?
                        .is_some()
                    {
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
            Ok((
                to.clone(),
                then.restore(from.trimmed(), to.trimmed(), transfer).await?,
            ))
        };
        let done = Box::pin(context.with_transfer_client(restore)).await;
        let (done, found) = match done {
            Ok(found) => (Ok(()), Some(found)),
            Err(error) => (Err(error), None),
        };
        transfer::finish(context, started, done, "restored")?;
        let replaced = found.and_then(|(_, replaced)| replaced);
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
    // In the snapshot it would end at the directory, and now it leads out of it.
    let mut names = rest.unwrap_or_default().split(|byte| *byte == b'/');
    if is_inside && names.any(|name| name == b"..") {
        let text = format!(
            "{}: a path in a snapshot cannot contain '..'",
            escaped(bytes)
        );
        return Err(UsageError::new(text).into());
    }
    match is_inside && path.trimmed() != dir.trimmed() {
        true => Ok(path),
        false => {
            let text = format!("{}: is not in {}", escaped(bytes), dir.shown());
            Err(UsageError::new(text).into())
        }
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
