//! `quarry get`: downloads files and directory trees.

use crate::context::Context;
use crate::error::UsageError;
use crate::files::transfer::{self, TransferReporter};
use crate::parse::at::At;
use crate::parse::path::{RemotePath, escaped, local};
use anyhow::{Result, anyhow, bail};
use quarry_client::{Client, TreeOptions};
use quarry_common::wire::meta::FileKind;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tokio::io::AsyncWriteExt;
use tokio::task::JoinSet;

/// Download files or directories from the cluster
///
/// Preserves modes, timestamps, symbolic links and extended attributes. Each local
/// file appears atomically, even if the command is interrupted.
///
/// A file that changes during the download is read again. If it keeps changing, the
/// command reports an error and keeps the data that it read.
///
/// If the destination is a symbolic link, it is followed. If it is a device or a
/// pipe, the data is written to it. Inside a tree, such existing entries are left
/// untouched and reported as errors.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Get {
    /// Download directories recursively
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Number of files to transfer concurrently
    #[arg(short, long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=1024))]
    jobs: u16,
    /// Preserve the owner, group and ACLs (requires root)
    #[arg(long)]
    owners: bool,
    /// Fail instead of overwriting an existing local file
    #[arg(short, long)]
    no_clobber: bool,
    #[command(flatten)]
    at: At,
    /// Source paths in the cluster
    #[arg(required = true, value_name = "REMOTE")]
    remote: Vec<OsString>,
    /// Local destination, or '-' for standard output
    local: OsString,
}

/// One source and its destination.
struct Job {
    /// A client for the live tree or the snapshot that contains the source.
    client: Client,
    remote: RemotePath,
    local: PathBuf,
    is_directory: bool,
}

impl Get {
    /// Runs the command.
    ///
    /// # Errors
    /// A request fails, or a local file cannot be written.
    pub async fn run(self, context: &Context) -> Result<()> {
        let remote = RemotePath::parse_all(&self.remote)?;
        local(&self.local)?;
        let mut started = None;
        let done = context
            .with_transfer_client(async |client| {
                if self.local == "-" {
                    return self.standard_output(client, &remote).await;
                }
                let jobs = self.plan(client, remote).await?;
                let options = TreeOptions {
                    jobs: usize::from(self.jobs),
                    owners: self.owners,
                    replace: !self.no_clobber,
                };
                let reporter = started.insert(TransferReporter::start(context, options));
                self.transfer(jobs, reporter).await;
                Ok(())
            })
            .await;
        transfer::finish(context, started, done, "fetched")
    }

    async fn standard_output(&self, client: &Client, remote: &[RemotePath]) -> Result<()> {
        let mut out = tokio::io::stdout();
        for path in remote {
            let client = self.at.client(client, path).await?;
            client.read_to(path.bytes(), &mut out, None, None).await?;
        }
        Ok(out.flush().await?)
    }

    async fn plan(&self, client: &Client, remote: Vec<RemotePath>) -> Result<Vec<Job>> {
        let local = Path::new(&self.local);
        let shown = escaped(self.local.as_bytes());
        let into = local.is_dir();
        let wants_directory = self.local.as_bytes().ends_with(b"/");
        if !into && remote.len() > 1 {
            return Err(UsageError::new(format!(
                "{shown}: the destination of multiple sources must be an existing directory"
            ))
            .into());
        }
        let mut jobs: Vec<Job> = Vec::new();
        for path in remote {
            let client = self.at.client(client, &path).await?;
            let attr = client.stat(path.bytes()).await?;
            let is_directory = attr.kind == FileKind::Directory;
            if is_directory && !self.recursive {
                let text = format!(
                    "{}: is a directory: use -r to download it recursively",
                    path.shown()
                );
                return Err(UsageError::new(text).into());
            }
            if !into && wants_directory && !is_directory {
                bail!("{shown}: no such local directory: create it first");
            }
            let to = match (into, path.name()) {
                (true, Some(name)) => local.join(OsStr::from_bytes(name)),
                _ => local.to_path_buf(),
            };
            check_kinds(&to, is_directory, &path)?;
            if !is_directory && jobs.iter().any(|job| job.local == to) {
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
                is_directory,
            });
        }
        Ok(jobs)
    }

    async fn transfer(&self, jobs: Vec<Job>, reporter: &TransferReporter) {
        let (trees, files): (Vec<Job>, Vec<Job>) =
            jobs.into_iter().partition(|job| job.is_directory);
        if !get_files(files, usize::from(self.jobs), reporter).await {
            return;
        }
        for job in trees {
            if !reporter.should_continue() {
                return;
            }
            let transfer = &reporter.transfer;
            let done =
                quarry_client::get_tree(&job.client, job.remote.bytes(), &job.local, transfer)
                    .await;
            reporter.handle(job.remote.bytes(), job.local.as_os_str().as_bytes(), done);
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

/// Transfers files concurrently. Returns false if it gave up before trying all of them.
async fn get_files(files: Vec<Job>, jobs: usize, reporter: &TransferReporter) -> bool {
    let mut waiting = files.into_iter().peekable();
    let mut running = JoinSet::new();
    let mut should_continue = true;
    loop {
        while should_continue && running.len() < jobs && waiting.peek().is_some() {
            should_continue = reporter.should_continue();
            if should_continue && let Some(job) = waiting.next() {
                let transfer = reporter.transfer.clone();
                running.spawn(async move {
                    let from = job.remote.bytes();
                    let done =
                        quarry_client::get_file(&job.client, from, &job.local, &transfer).await;
                    (job, done)
                });
            }
        }
        match running.join_next().await {
            None => return should_continue,
            Some(Ok((job, done))) => {
                reporter.handle(job.remote.bytes(), job.local.as_os_str().as_bytes(), done);
            }
            Some(Err(failed)) => {
                reporter.fail(&anyhow!("a transfer task failed: {failed}"));
            }
        }
    }
}
