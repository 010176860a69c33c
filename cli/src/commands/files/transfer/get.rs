//! `quarry get`: downloads files and directory trees.

use crate::context::Context;
use crate::error::UsageError;
use crate::files::glob::expand_at;
use crate::files::transfer::{self, TransferFlags, TransferReporter};
use crate::files::unfinished::{Unfinished, local_identity};
use crate::parse::at::At;
use crate::parse::local::destination;
use crate::parse::path::{RemotePath, escaped};
use anyhow::{Result, bail};
use quarry_client::{Client, get_file, get_tree};
use quarry_common::Code;
use quarry_common::wire::meta::FileKind;
use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tokio::io::AsyncWriteExt;

/// Download files or directories from the cluster
///
/// Preserves modes, timestamps, symbolic links and extended attributes. Each local
/// file appears atomically, even if the command is interrupted. Running the same
/// command again resumes a large file.
///
/// A file that changes during the download is read again. If it keeps changing, the
/// command reports an error and keeps the data that it read.
///
/// If the destination is a symbolic link, it is followed. If it is a device, a pipe
/// or /dev/stdout, the data is written to it. Inside a tree, such existing entries
/// are left untouched and reported as errors.
///
/// Metadata that the local file system cannot store is reported as a warning. Of two
/// names that it treats as equal, such as README and readme on exFAT, one fails.
#[derive(Debug, clap::Args)]
#[command(
    override_usage = "quarry get [OPTIONS] <REMOTE>\n       quarry get [OPTIONS] <REMOTE>... <LOCAL>",
    verbatim_doc_comment
)]
pub struct Get {
    #[command(flatten)]
    flags: TransferFlags,
    #[command(flatten)]
    at: At,
    /// Source paths or quoted patterns in the cluster, and then the local destination, or '-' for standard output.
    /// A single path is downloaded to the current directory
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<OsString>,
}

/// One source and its destination.
struct Job {
    /// A client for the live tree or the snapshot that contains the source.
    client: Client,
    remote: RemotePath,
    local: PathBuf,
    /// False for a regular file.
    is_tree: bool,
}

impl Get {
    /// Runs the command.
    ///
    /// # Errors
    /// A request fails, or a local file cannot be written.
    pub async fn run(self, context: &Context) -> Result<()> {
        let (remote, local) = match self.paths.split_last() {
            Some((local, remote)) if !remote.is_empty() => (remote, local.as_os_str()),
            _ => (&self.paths[..], OsStr::new(".")),
        };
        let remote = RemotePath::parse_all(remote)?;
        destination(local)?;
        let mut started = None;
        let mut unfinished = Unfinished::default();
        let done = context
            .with_transfer_client(async |client| {
                let remote = expand_at(client, &self.at, &remote).await?;
                if local == "-" {
                    return self.standard_output(client, &remote).await;
                }
                let jobs = self.plan(client, remote, local, &mut unfinished).await?;
                let reporter = started.insert(self.flags.start(context, jobs.len()));
                let identity = async || local_identity(Path::new(local));
                unfinished
                    .during(self.transfer(jobs, reporter), identity)
                    .await;
                Ok(())
            })
            .await;
        unfinished.end(transfer::finish(context, started, done, "fetched"))
    }

    async fn standard_output(&self, client: &Client, remote: &[RemotePath]) -> Result<()> {
        let mut out = tokio::io::stdout();
        for path in remote {
            let client = self.at.client(client, path).await?;
            client.read_to(path.bytes(), &mut out, None, None).await?;
            out.flush().await?;
        }
        Ok(())
    }

    async fn plan(
        &self,
        client: &Client,
        remote: Vec<RemotePath>,
        typed: &OsStr,
        unfinished: &mut Unfinished,
    ) -> Result<Vec<Job>> {
        let local = Path::new(typed);
        let shown = escaped(typed.as_bytes());
        let mut into = local.is_dir();
        let is_alone = remote.len() == 1;
        let wants_directory = typed.as_bytes().ends_with(b"/");
        if !into && remote.len() > 1 {
            return Err(UsageError::new(format!(
                "{shown}: the destination of multiple sources must be an existing directory"
            ))
            .into());
        }
        let mut jobs: Vec<Job> = Vec::new();
        let mut sources = HashSet::new();
        let mut targets = HashMap::new();
        let recursive = self.flags.is_recursive();
        for path in remote {
            // Patterns may overlap.
            if !sources.insert(path.trimmed().to_vec()) {
                continue;
            }
            let client = self.at.client(client, &path).await?;
            let attr = match client.stat(path.bytes()).await {
                Err(error) if recursive && error.code == Code::NotFound => {
                    client.lstat(path.bytes()).await?
                }
                found => found?,
            };
            let is_directory = attr.kind == FileKind::Directory;
            if is_directory && !recursive {
                let text = format!(
                    "{}: is a directory: use -r to download it recursively",
                    path.shown()
                );
                return Err(UsageError::new(text).into());
            }
            if is_directory && is_alone {
                let command = (
                    "get",
                    client.file().cluster,
                    path.trimmed(),
                    std::path::absolute(local)?,
                );
                into &= !unfinished.begin(command, local_identity(local));
            }
            if !into && wants_directory && !is_directory {
                bail!("{shown}: no such local directory: create it first");
            }
            let to = match (into, path.name()) {
                (true, Some(name)) => local.join(OsStr::from_bytes(name)),
                _ => local.to_path_buf(),
            };
            // As in cp(1), a tree is not merged through a link inside the destination.
            if is_directory && to != local && to.is_symlink() {
                bail!(
                    "{}: is a symbolic link: cannot overwrite it with directory {}; remove it first",
                    to.display(),
                    path.shown()
                );
            }
            check_kinds(&to, is_directory, &path)?;
            // Two trees may be merged into one directory, but two files cannot share a name.
            let earlier = targets.insert(to.clone(), is_directory);
            if earlier.is_some_and(|was_directory| !(was_directory && is_directory)) {
                return Err(UsageError::new(format!(
                    "{}: two source files have this same destination",
                    to.display()
                ))
                .into());
            }
            jobs.push(Job {
                client,
                remote: path,
                local: to,
                is_tree: recursive && attr.kind != FileKind::File,
            });
        }
        Ok(jobs)
    }

    async fn transfer(&self, jobs: Vec<Job>, reporter: &TransferReporter) {
        let start = |job: Job| {
            let transfer = reporter.transfer.clone();
            async move {
                let client = &job.client;
                let from = job.remote.bytes();
                let to = &job.local;
                let done = if job.is_tree {
                    Box::pin(get_tree(client, from, to, &transfer))
                        .await
                        .map(drop)
                } else {
                    get_file(client, from, to, &transfer).await.map(drop)
                };
                (from.to_vec(), to.as_os_str().as_bytes().to_vec(), done)
            }
        };
        // A tree is concurrent in itself.
        let (trees, files): (Vec<Job>, Vec<Job>) = jobs.into_iter().partition(|job| job.is_tree);
        let files = files.into_iter().map(start);
        if reporter.run_all(files, self.flags.jobs()).await {
            reporter.run_all(trees.into_iter().map(start), 1).await;
        }
    }
}

fn check_kinds(local: &Path, is_directory: bool, remote: &RemotePath) -> Result<()> {
    let Ok(there) = local.metadata() else {
        return Ok(());
    };
    match (is_directory, there.is_dir()) {
        (true, false) => bail!(
            "{}: exists and is not a directory: cannot overwrite it with directory {}",
            local.display(),
            remote.shown()
        ),
        (false, true) => bail!(
            "{}: is a directory: cannot overwrite it with file {}",
            local.display(),
            remote.shown()
        ),
        _ => Ok(()),
    }
}
