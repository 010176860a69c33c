//! `quarry put`: uploads files, directory trees and standard input.

use crate::context::Context;
use crate::error::UsageError;
use crate::files::target::{Target, lstat_if_exists, stat_if_exists};
use crate::files::transfer::{self, TransferReporter};
use crate::os::stdin::standard_input;
use crate::os::umask::new_mode;
use crate::parse::path::{RemotePath, escaped, local as local_path};
use anyhow::{Context as _, Result, anyhow, bail};
use quarry_client::{Client, PublishOptions, TreeOptions};
use quarry_common::wire::meta::FileKind;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use tokio::task::JoinSet;

/// Upload local files or directories to the cluster
///
/// Preserves modes, timestamps, symbolic links and extended attributes. Each file
/// appears atomically, even if the command is interrupted. When the command
/// succeeds, all data is on stable storage.
///
/// A file that changes during the upload is reported as an error. It is still
/// stored as it was read, unless it shrank.
///
/// As with cp, if REMOTE is an existing directory, the sources are placed inside
/// it. When you upload a single file onto a symbolic link, the link is followed.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Put {
    /// Upload directories recursively
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Number of files to transfer concurrently
    #[arg(short, long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=1024))]
    jobs: u16,
    /// Preserve the owner, group and ACLs (requires an admin)
    #[arg(long)]
    owners: bool,
    /// Fail instead of overwriting an existing file
    #[arg(short, long)]
    no_clobber: bool,
    /// Local source paths, or '-' for standard input
    #[arg(required = true, value_name = "LOCAL")]
    local: Vec<OsString>,
    /// Destination path in the cluster
    remote: OsString,
}

/// One source and its destination.
struct Job {
    local: PathBuf,
    remote: RemotePath,
    is_directory: bool,
}

impl Put {
    /// Runs the command.
    ///
    /// # Errors
    /// A local file cannot be read, or a request fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let remote = RemotePath::parse(&self.remote)?;
        if self.local.iter().any(|name| name == "-") && self.local.len() > 1 {
            return Err(UsageError::new(
                "'-' (standard input) cannot be combined with other sources",
            )
            .into());
        }
        // Check the local sources before sending anything.
        let mut local = Vec::new();
        for name in self.local.iter().filter(|name| *name != "-") {
            let path = local_path(name)?.to_path_buf();
            let found = std::fs::metadata(&path).or_else(|_| std::fs::symlink_metadata(&path));
            let is_directory = found.with_context(|| escaped(name.as_bytes()))?.is_dir();
            if is_directory && !self.recursive {
                let shown = escaped(name.as_bytes());
                return Err(UsageError::new(format!(
                    "{shown}: is a directory: use -r to upload it recursively"
                ))
                .into());
            }
            local.push((path, is_directory));
        }
        let mut started = None;
        let done = context
            .with_transfer_client(async |client| match local.is_empty() {
                true => {
                    self.standard_input(context, client, &remote, &mut started)
                        .await
                }
                false => {
                    let jobs = plan(client, local, &remote).await?;
                    let reporter = started.insert(TransferReporter::start(context, self.options()));
                    self.transfer(client, jobs, reporter).await;
                    Ok(())
                }
            })
            .await;
        transfer::finish(context, started, done, "stored")
    }

    fn options(&self) -> TreeOptions {
        TreeOptions {
            jobs: usize::from(self.jobs),
            owners: self.owners,
            replace: !self.no_clobber,
        }
    }

    async fn standard_input(
        &self,
        context: &Context,
        client: &Client,
        remote: &RemotePath,
        started: &mut Option<TransferReporter>,
    ) -> Result<()> {
        if let Target::Into(dir) = Target::find(client, remote, false).await? {
            bail!(
                "{}: is a directory: standard input needs a file name as its destination",
                dir.shown()
            );
        }
        let reporter = started.insert(TransferReporter::start(context, self.options()));
        let progress = reporter.transfer.progress();
        let options = PublishOptions {
            mode: new_mode(0o666),
            replace: !self.no_clobber,
            progress: Some(progress.clone()),
            ..PublishOptions::default()
        };
        let published = client
            .publish(remote.bytes(), standard_input(), options)
            .await;
        if published.is_ok() {
            progress.files.fetch_add(1, Ordering::Relaxed);
        }
        reporter.handle(b"-", remote.bytes(), published);
        Ok(())
    }

    async fn transfer(&self, client: &Client, jobs: Vec<Job>, reporter: &TransferReporter) {
        let (trees, files): (Vec<Job>, Vec<Job>) =
            jobs.into_iter().partition(|job| job.is_directory);
        if !put_files(client, files, usize::from(self.jobs), reporter).await {
            return;
        }
        for job in trees {
            if !reporter.should_continue() {
                return;
            }
            let transfer = &reporter.transfer;
            let done =
                quarry_client::put_tree(client, &job.local, job.remote.bytes(), transfer).await;
            reporter.handle(job.local.as_os_str().as_bytes(), job.remote.bytes(), done);
        }
    }
}

/// Determines the destination of each source.
async fn plan(
    client: &Client,
    local: Vec<(PathBuf, bool)>,
    remote: &RemotePath,
) -> Result<Vec<Job>> {
    // A tree may be uploaded to a new directory, with or without a trailing slash.
    let one_tree = matches!(local.as_slice(), [(_, true)]);
    let missing = one_tree && lstat_if_exists(client, remote).await?.is_none();
    let target = match missing {
        true => Target::As(remote.clone()),
        false => Target::find(client, remote, local.len() > 1).await?,
    };
    let mut jobs = Vec::new();
    for (path, is_directory) in local {
        let remote = match (name_of(&path), &target) {
            (None, Target::Into(dir)) => dir.clone(),
            (None, Target::As(path)) => path.clone(),
            (Some(name), target) => target.path_of(name.as_bytes()),
        };
        check_kinds(client, &path, is_directory, &remote).await?;
        // A link on the command line is followed; links inside a tree are preserved.
        let local = match is_directory {
            true => std::fs::canonicalize(&path)
                .with_context(|| escaped(path.as_os_str().as_bytes()))?,
            false => path,
        };
        jobs.push(Job {
            local,
            remote,
            is_directory,
        });
    }
    let mut names: Vec<&[u8]> = jobs.iter().map(|job| job.remote.bytes()).collect();
    names.sort_unstable();
    if let Some(twice) = names
        .windows(2)
        .find(|pair| pair[0] == pair[1] && target_is_one(&jobs, pair[0]))
    {
        return Err(UsageError::new(format!(
            "{}: two source files have this same destination",
            escaped(twice[0])
        ))
        .into());
    }
    Ok(jobs)
}

/// Two trees may be merged into one directory, but two files cannot share a name.
fn target_is_one(jobs: &[Job], path: &[u8]) -> bool {
    jobs.iter()
        .any(|job| job.remote.bytes() == path && !job.is_directory)
}

/// Returns the name that a local path gets inside a destination directory. Returns `None` for a
/// path that ends in `.` or `..`, which stands for its contents, as with `cp`.
fn name_of(path: &Path) -> Option<&OsStr> {
    let bytes = path.as_os_str().as_bytes();
    let last = bytes.rsplit(|byte| *byte == b'/').next();
    match last {
        Some(b"." | b"..") => None,
        _ => path.file_name(),
    }
}

async fn check_kinds(
    client: &Client,
    local: &Path,
    is_directory: bool,
    remote: &RemotePath,
) -> Result<()> {
    let found = match is_directory {
        true => lstat_if_exists(client, remote).await?,
        false => stat_if_exists(client, remote).await?,
    };
    let Some(attr) = found else {
        return Ok(());
    };
    let there = attr.kind == FileKind::Directory;
    match (is_directory, there) {
        (true, false) => Err(anyhow!(
            "{}: exists and is not a directory: cannot overwrite it with directory {}; choose another name or remove it",
            remote.shown(),
            escaped(local.as_os_str().as_bytes())
        )),
        (false, true) => Err(anyhow!(
            "{}: is a directory: cannot overwrite it with file {}; choose another name or remove it",
            remote.shown(),
            escaped(local.as_os_str().as_bytes())
        )),
        _ => Ok(()),
    }
}

/// Transfers files concurrently. Returns false if it gave up before trying all of them.
async fn put_files(
    client: &Client,
    files: Vec<Job>,
    jobs: usize,
    reporter: &TransferReporter,
) -> bool {
    let mut waiting = files.into_iter().peekable();
    let mut running = JoinSet::new();
    let mut should_continue = true;
    loop {
        while should_continue && running.len() < jobs && waiting.peek().is_some() {
            should_continue = reporter.should_continue();
            if should_continue && let Some(job) = waiting.next() {
                let (client, transfer) = (client.clone(), reporter.transfer.clone());
                running.spawn(async move {
                    let to = job.remote.bytes();
                    let done = quarry_client::put_file(&client, &job.local, to, &transfer).await;
                    (job, done)
                });
            }
        }
        match running.join_next().await {
            None => return should_continue,
            Some(Ok((job, done))) => {
                reporter.handle(job.local.as_os_str().as_bytes(), job.remote.bytes(), done);
            }
            Some(Err(failed)) => {
                reporter.fail(&anyhow!("a transfer task failed: {failed}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_that_ends_in_a_dot_stands_for_its_contents() {
        assert_eq!(name_of(Path::new("a/b")), Some(OsStr::new("b")));
        assert_eq!(name_of(Path::new("a/b/")), Some(OsStr::new("b")));
        assert_eq!(name_of(Path::new("a/b/.")), None);
        assert_eq!(name_of(Path::new(".")), None);
        assert_eq!(name_of(Path::new("..")), None);
        assert_eq!(name_of(Path::new("/")), None);
    }
}
