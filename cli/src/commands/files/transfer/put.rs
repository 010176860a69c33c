//! `quarry put`: uploads files, directory trees and standard input.

use crate::context::Context;
use crate::error::UsageError;
use crate::files::target::{Target, identity, lstat_if_exists, stat_if_exists};
use crate::files::transfer::{self, TransferFlags, TransferReporter};
use crate::files::unfinished::Unfinished;
use crate::os::stdin::{is_sparse, named_input, regular_input};
use crate::os::umask::new_mode;
use crate::parse::local::destination;
use crate::parse::path::{RemotePath, escaped, local as local_path};
use anyhow::{Context as _, Result, anyhow, bail};
use quarry_client::local::{LocalFile, ReaderSource};
use quarry_client::{Client, Transfer, put_file, put_stream, put_tree};
use quarry_common::wire::meta::FileKind;
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Upload local files or directories to the cluster
///
/// Preserves modes, timestamps, symbolic links and extended attributes. Each file
/// appears atomically, even if the command is interrupted. When the command
/// succeeds, all data is on stable storage. Running an interrupted command again
/// resumes a large file, and completes a tree where the first run was putting it.
///
/// A file that changes during the upload is reported as an error. It is still
/// stored as it was read, unless it shrank.
///
/// A pipe or device that is named as a source, such as <(COMMAND) or /dev/sda, is
/// read to its end. With -r, special files are stored as such instead. A file that
/// is overwritten from a pipe or standard input keeps its mode, owner and ACL.
///
/// As with cp, if REMOTE is an existing directory, the sources are placed inside
/// it. When you upload a single file onto a symbolic link, the link is followed.
#[derive(Debug, clap::Args)]
#[command(
    override_usage = "quarry put [OPTIONS] <LOCAL>... <REMOTE>",
    verbatim_doc_comment
)]
pub struct Put {
    #[command(flatten)]
    flags: TransferFlags,
    /// Local source paths, or '-' for standard input, and then the destination in the cluster
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<OsString>,
}

/// How a source is uploaded.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    File,
    Directory,
    /// Standard input, a pipe or a device, whose contents are stored.
    Stream,
    /// A special file or dangling link that is stored as such.
    Node,
}

/// One source and its destination.
struct Job {
    local: PathBuf,
    remote: RemotePath,
    kind: Kind,
}

impl Put {
    /// Runs the command.
    ///
    /// # Errors
    /// A local file cannot be read, or a request fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let Some((remote, local @ [_, ..])) = self.paths.split_last() else {
            let text = "missing the destination REMOTE: add a path in the cluster, as in 'quarry put FILE /'";
            return Err(UsageError::new(text).into());
        };
        let remote = RemotePath::parse(remote)?;
        if local.iter().any(|name| name == "-") && local.len() > 1 {
            return Err(UsageError::new(
                "'-' (standard input) cannot be combined with other sources",
            )
            .into());
        }
        // Check the local sources before sending anything.
        let local = local.iter().map(|name| self.examine(name));
        let local = local.collect::<Result<Vec<_>>>()?;
        let mut started = None;
        let mut unfinished = Unfinished::default();
        let done = context
            .with_transfer_client(async |client| {
                let jobs = plan(client, local, &remote, &mut unfinished).await?;
                let reporter = started.insert(self.flags.start(context, jobs.len()));
                let identity = async || identity(client, &remote).await.ok()?;
                unfinished
                    .during(self.transfer(client, jobs, reporter), identity)
                    .await;
                Ok(())
            })
            .await;
        unfinished.end(transfer::finish(context, started, done, "stored"))
    }

    fn examine(&self, name: &OsStr) -> Result<(PathBuf, Kind)> {
        let path = local_path(name)?.to_path_buf();
        if name == "-" {
            return Ok((path, Kind::Stream));
        }
        let shown = escaped(name.as_bytes());
        let found = path.symlink_metadata();
        if found.is_err() {
            // Explains a name that looks remote or unexpanded.
            destination(name)?;
        }
        let is_link = found.with_context(|| shown.clone())?.is_symlink();
        let kind = match (path.metadata(), self.flags.is_recursive()) {
            (Ok(meta), true) if meta.is_dir() => Kind::Directory,
            (Ok(meta), false) if meta.is_dir() => {
                let text = format!("{shown}: is a directory: use -r to upload it recursively");
                return Err(UsageError::new(text).into());
            }
            (Ok(meta), _) if meta.is_file() => Kind::File,
            (Ok(_), recursive) if is_link || !recursive => Kind::Stream,
            (_, true) => Kind::Node,
            // The upload reports the dangling link.
            (_, false) => Kind::File,
        };
        Ok((path, kind))
    }

    async fn transfer(&self, client: &Client, jobs: Vec<Job>, reporter: &TransferReporter) {
        let start = |job: Job| {
            let client = client.clone();
            let transfer = reporter.transfer.clone();
            async move {
                let from = &job.local;
                let to = job.remote.bytes();
                let done = match job.kind {
                    Kind::File => put_file(&client, from, to, &transfer).await.map(drop),
                    Kind::Stream => Box::pin(stream(&client, from, to, &transfer)).await,
                    Kind::Directory | Kind::Node => {
                        Box::pin(put_tree(&client, from, to, &transfer))
                            .await
                            .map(drop)
                    }
                };
                (from.as_os_str().as_bytes().to_vec(), to.to_vec(), done)
            }
        };
        // A tree is concurrent in itself, and a stream's memory is outside the upload budget.
        let (files, others): (Vec<Job>, Vec<Job>) =
            jobs.into_iter().partition(|job| job.kind == Kind::File);
        let files = files.into_iter().map(start);
        if reporter.run_all(files, self.flags.jobs()).await {
            reporter.run_all(others.into_iter().map(start), 1).await;
        }
    }
}

/// Stores the contents of standard input, a pipe or a device.
async fn stream(
    client: &Client,
    from: &Path,
    to: &[u8],
    transfer: &Transfer,
) -> quarry_common::Result<()> {
    let mode = new_mode(0o666).keeping_access();
    let Some(file) = regular_input(from).filter(is_sparse) else {
        let source = ReaderSource::new(named_input(from.to_path_buf()));
        let stored = put_stream(client, source, from, to, mode, transfer);
        return stored.await.map(drop);
    };
    let mut file = LocalFile::start(from, || Ok(file), false, None).await?.file;
    put_stream(client, &mut file, from, to, mode, transfer).await?;
    file.finish()
}

/// Determines the destination of each source.
async fn plan(
    client: &Client,
    local: Vec<(PathBuf, Kind)>,
    remote: &RemotePath,
    unfinished: &mut Unfinished,
) -> Result<Vec<Job>> {
    // A tree may be uploaded to a new directory, with or without a trailing slash.
    let is_new = match local.as_slice() {
        [(tree, Kind::Directory)] => {
            let command = (
                "put",
                client.file().cluster,
                std::path::absolute(tree)?,
                remote.trimmed(),
            );
            unfinished.begin(command, identity(client, remote).await?)
        }
        _ => false,
    };
    let target = if is_new {
        Target::As(remote.clone())
    } else {
        Target::find(client, remote, local.len() > 1).await?
    };
    let mut jobs: Vec<Job> = Vec::new();
    let mut taken: HashMap<Vec<u8>, Vec<usize>> = HashMap::new();
    for (path, kind) in local {
        if let (Target::Into(dir), true) = (&target, path.as_os_str() == "-") {
            bail!(
                "{}: is a directory: standard input needs a file name as its destination",
                dir.shown()
            );
        }
        let is_directory = kind == Kind::Directory;
        let remote = match (name_of(&path), &target) {
            (None, Target::Into(dir)) => dir.clone(),
            (None, Target::As(path)) => path.clone(),
            (Some(name), target) => target.path_of(name.as_bytes()),
        };
        check_kinds(client, &path, is_directory, &remote).await?;
        // A link on the command line is followed; links inside a tree are preserved.
        let local = if is_directory {
            std::fs::canonicalize(&path).with_context(|| escaped(path.as_os_str().as_bytes()))?
        } else {
            path
        };
        let earlier = taken.entry(remote.bytes().to_vec()).or_default();
        if earlier.iter().any(|at| jobs[*at].local == local) {
            continue;
        }
        // Two trees may be merged into one directory, but two files cannot share a name.
        if (earlier.first()).is_some_and(|at| !is_directory || jobs[*at].kind != Kind::Directory) {
            let text = format!(
                "{}: two source files have this same destination",
                remote.shown()
            );
            return Err(UsageError::new(text).into());
        }
        earlier.push(jobs.len());
        jobs.push(Job {
            local,
            remote,
            kind,
        });
    }
    Ok(jobs)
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
    let found = if is_directory {
        lstat_if_exists(client, remote).await?
    } else {
        stat_if_exists(client, remote).await?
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
