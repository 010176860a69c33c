//! `quarry rm`: removes files and directory trees.

use super::for_each;
use crate::context::Context;
use crate::error::{Failures, UsageError};
use crate::files::target::lstat_if_exists;
use crate::parse::path::RemotePath;
use anyhow::{Result, bail};
use quarry_common::Error;
use quarry_common::wire::meta::FileKind;
use std::ffi::OsString;

/// Remove files or directories
#[derive(Debug, clap::Args)]
pub struct Rm {
    /// Remove directories and their contents recursively
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Also remove directories that have snapshots, and delete those snapshots
    #[arg(long, requires = "recursive")]
    snapshots: bool,
    /// Ignore paths that do not exist
    #[arg(short, long)]
    force: bool,
    /// Files in the cluster
    #[arg(required_unless_present = "force", value_name = "FILE")]
    paths: Vec<OsString>,
}

impl Rm {
    /// Runs the command.
    ///
    /// # Errors
    /// A request fails, or a path is a directory and `-r` is not set.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        for path in &paths {
            if path.name().is_none() {
                let text = format!(
                    "{}: refusing to remove '/', '.' or '..': give the path by name",
                    path.shown()
                );
                return Err(UsageError::new(text).into());
            }
        }
        context
            .with_client(async |client| {
                for_each(context, &paths, async |path| {
                    let Some(attr) = lstat_if_exists(client, path).await? else {
                        if self.force {
                            return Ok(());
                        }
                        bail!("{}: no such file or directory", path.shown());
                    };
                    // As with rm(1), `link/` removes neither the link's target nor the link.
                    if path.wants_directory() {
                        client.resolve_parent(path.bytes()).await?;
                    }
                    match (attr.kind, self.recursive) {
                        (FileKind::Directory, true) => {
                            let mut failures = Failures::new(context.command);
                            let failed = |error: Error| failures.report(&error.into());
                            client
                                .remove_tree_with(path.bytes(), self.snapshots, failed)
                                .await?;
                            return failures.end();
                        }
                        (FileKind::Directory, false) => bail!(
                            "{}: is a directory: use -r to remove it recursively, or 'quarry rmdir' if it is empty",
                            path.shown()
                        ),
                        _ => client.unlink(path.bytes()).await?,
                    }
                    Ok(())
                })
                .await
            })
            .await
    }
}
