//! `quarry get`.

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

/// Fetch files, or with -r whole trees
///
/// Modes, times, symbolic links and extended attributes come along. A local file appears whole or
/// not at all, also if get is interrupted. A file that is written to while it is read is read again;
/// if that has no end it is an error, and what was read is there. '-' is standard output. A local
/// symbolic link is followed, and a device or a pipe gets the bytes; within a tree such things stay as
/// they are: an error.
#[derive(Debug, clap::Args)]
pub struct Get {
    /// Directories with all that is in them
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Files under way at a time
    #[arg(short, long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=1024))]
    jobs: u16,
    /// Keep owner, group and access control lists (for root)
    #[arg(long)]
    owners: bool,
    /// Leave local files that are there already as they are: an error
    #[arg(short, long)]
    no_clobber: bool,
    #[command(flatten)]
    at: At,
    /// Paths of the cluster
    #[arg(required = true, value_name = "REMOTE")]
    remote: Vec<OsString>,
    /// A local path, '-' is standard output
    local: OsString,
}

/// One thing of the cluster and where it goes.
struct Job {
    /// Sees it.
    client: Client,
    remote: RemotePath,
    local: PathBuf,
    is_directory: bool,
}

impl Get {
    /// Runs it.
    ///
    /// # Errors
    /// What the cluster or the local disk says.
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
                "{shown}: several things can only go into a directory that exists"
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
                    "{}: is a directory: use -r to get it with all that is in it",
                    path.shown()
                );
                return Err(UsageError::new(text).into());
            }
            if !into && wants_directory && !is_directory {
                bail!("{shown}: there is no such local directory: make it first");
            }
            let to = match (into, path.name()) {
                (true, Some(name)) => local.join(OsStr::from_bytes(name)),
                _ => local.to_path_buf(),
            };
            check_kinds(&to, is_directory, &path)?;
            if !is_directory && jobs.iter().any(|job| job.local == to) {
                return Err(UsageError::new(format!(
                    "{}: two of the files would go there",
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
            "{}: exists and is not a directory, so the tree {} can not go there",
            local.display(),
            remote.shown()
        ),
        (false, true) => bail!(
            "{}: is a directory, the file {} can not replace it",
            local.display(),
            remote.shown()
        ),
        _ => Ok(()),
    }
}

/// Several files at a time; false if the rest was not tried.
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
                reporter.fail(&anyhow!("a transfer ended without an answer: {failed}"));
            }
        }
    }
}
