//! `quarry rmdir`: removes empty directories.

use crate::commands::for_each;
use crate::context::Context;
use crate::files::canonical::prefixes;
use crate::files::glob::expand;
use crate::files::verbose::{Verbose, quoted};
use crate::parse::path::RemotePath;
use anyhow::{Result, bail};
use quarry_client::Client;
use quarry_common::Code;
use std::ffi::OsString;

/// Remove empty directories
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub struct Rmdir {
    /// Also remove each parent in the path, except the root
    #[arg(short, long)]
    parents: bool,
    /// Leave a directory that is not empty, without an error
    #[arg(long)]
    ignore_fail_on_non_empty: bool,
    /// Print each directory that is removed
    #[arg(short, long)]
    verbose: bool,
    /// Directories in the cluster
    #[arg(required = true, value_name = "DIRECTORY")]
    paths: Vec<OsString>,
}

impl Rmdir {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let verbose = Verbose::new(context, self.verbose);
        let done = context
            .with_client(async |client| {
                let paths = expand(client, &paths).await?;
                for_each(context, &paths, async |path| {
                    self.remove(client, path, &verbose).await
                })
                .await
            })
            .await;
        verbose.end(done)
    }

    async fn remove(&self, client: &Client, path: &RemotePath, verbose: &Verbose) -> Result<()> {
        if path.trimmed() == b"/" {
            bail!("cannot remove /: it is the root of the cluster");
        }
        let parents = prefixes(path.bytes()).rev().skip(1);
        for dir in std::iter::once(path.bytes()).chain(parents.filter(|_| self.parents)) {
            match client.rmdir(dir).await {
                Err(error) if error.code == Code::NotEmpty && self.ignore_fail_on_non_empty => {
                    break;
                }
                removed => removed?,
            }
            let line = format!("rmdir: removing directory, {}", quoted(dir));
            verbose.note("removed", &[("path", dir)], &line);
        }
        Ok(())
    }
}
