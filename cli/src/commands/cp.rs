//! `quarry cp`: copies within the cluster by sharing chunks.

use crate::context::Context;
use crate::error::{UsageError, is_fatal};
use crate::files::target::Target;
use crate::files::transfer::{self, TransferReporter};
use crate::os::umask::umask;
use crate::parse::at::At;
use crate::parse::path::RemotePath;
use anyhow::Result;
use quarry_client::{Client, Keep, TreeOptions};
use quarry_common::wire::meta::FileKind;
use std::ffi::OsString;

/// Copy files or directories within the cluster
///
/// A copy shares its chunks with the original, so no data is transferred. Each copy
/// appears atomically. With -r, hard links within the copied files are preserved.
/// When you copy a single file onto a symbolic link, the link is followed.
#[derive(Debug, clap::Args)]
#[command(
    override_usage = "quarry cp [OPTIONS] <FROM>... <TO>",
    verbatim_doc_comment
)]
pub struct Cp {
    /// Copy directories recursively, without following symbolic links
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Number of concurrent requests
    #[arg(short, long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=1024))]
    jobs: u16,
    /// Preserve modes, timestamps and, where permitted, ownership
    #[arg(short, long)]
    preserve: bool,
    /// Fail instead of overwriting an existing file
    #[arg(short, long)]
    no_clobber: bool,
    #[command(flatten)]
    at: At,
    /// Source paths, followed by the destination
    #[arg(required = true, num_args = 2.., value_names = ["FROM", "TO"])]
    paths: Vec<OsString>,
}

impl Cp {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let Some((to, from)) = paths.split_last() else {
            return Err(UsageError::new("expected at least one source and a destination").into());
        };
        let options = TreeOptions {
            jobs: usize::from(self.jobs),
            owners: self.preserve,
            replace: !self.no_clobber,
        };
        let mut started = None;
        let done = context
            .with_transfer_client(async |client| {
                let target = self.target(client, from, to).await?;
                let reporter = started.insert(TransferReporter::start(context, options));
                for path in from {
                    if !reporter.should_continue() {
                        break;
                    }
                    match self.copy(client, path, &target, reporter).await {
                        Err(error) if from.len() == 1 || is_fatal(&error) => return Err(error),
                        Err(error) => reporter.fail(&error),
                        Ok(()) => {}
                    }
                }
                Ok(())
            })
            .await;
        transfer::finish(context, started, done, "copied")
    }

    async fn target(
        &self,
        client: &Client,
        from: &[RemotePath],
        to: &RemotePath,
    ) -> Result<Target> {
        match from {
            [one] if self.recursive => {
                let source = self.at.client(client, one).await?;
                Target::find_for_one(client, to, (&source, one)).await
            }
            _ => Target::find(client, to, from.len() > 1).await,
        }
    }

    /// Copies one operand. Failures inside a tree go to the reporter and are not returned.
    async fn copy(
        &self,
        client: &Client,
        from: &RemotePath,
        target: &Target,
        reporter: &TransferReporter,
    ) -> Result<()> {
        let keep = match self.preserve {
            true => Keep::All,
            false => Keep::Permissions { mask: umask() },
        };
        let client = &self.at.client(client, from).await?;
        let attr = match self.recursive {
            true => client.lstat(from.bytes()).await?,
            false => client.stat(from.bytes()).await?,
        };
        let is_directory = attr.kind == FileKind::Directory;
        if is_directory && !self.recursive {
            let text = format!(
                "{}: is a directory: use -r to copy it recursively",
                from.shown()
            );
            return Err(UsageError::new(text).into());
        }
        // As with cp(1), a path that ends in `.` or `..` stands for its contents.
        let to = match (from.name(), target) {
            (None, Target::Into(dir)) => dir.clone(),
            (name, target) => target.path_of(name.unwrap_or_default()),
        };
        let transfer = &reporter.transfer;
        match is_directory {
            true => {
                let (from, to) = (from.trimmed(), to.trimmed());
                quarry_client::copy_tree(client, from, attr, to, keep, transfer).await?;
            }
            false => {
                let (from, to) = (from.bytes(), to.bytes());
                let names = self.recursive;
                quarry_client::copy_file(client, from, attr, to, keep, names, transfer).await?;
            }
        }
        Ok(())
    }
}
