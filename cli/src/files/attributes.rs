//! Shared by `chmod`, `chown` and `chgrp`: their flags, and applying a change to files and trees.

use super::glob::expand;
use super::verbose::Verbose;
use super::walk::walk;
use crate::context::Context;
use crate::error::{Failures, Reported, is_fatal};
use crate::parse::path::{RemotePath, escaped};
use anyhow::Result;
use quarry_client::Client;
use quarry_common::wire::meta::{Attr, FileKind, SetAttr};
use std::ffi::OsString;

/// The flags of a command that changes attributes.
#[derive(Debug, clap::Args)]
pub struct ChangeFlags {
    /// Change directories and their contents recursively
    #[arg(short = 'R', long)]
    recursive: bool,
    /// Print a line for every file
    #[arg(short, long, overrides_with = "changes")]
    verbose: bool,
    /// Print a line for every file that changes
    #[arg(short, long)]
    changes: bool,
    /// Do not print an error for a file that cannot be changed; the exit code is still 1
    #[arg(short = 'f', long, visible_alias = "quiet")]
    silent: bool,
    /// Take the new value from this file in the cluster, instead of from the first operand
    #[arg(long, value_name = "FILE")]
    reference: Option<OsString>,
}

/// A change of attributes.
pub trait Change {
    /// Returns what to set on a file, or `None` to leave it alone.
    fn set(&self, old: &Attr) -> Option<SetAttr>;

    /// Returns whether the file has changed, and the line that `-v` prints.
    fn describe(&self, path: &[u8], old: &Attr, new: &Attr) -> (bool, String);
}

impl ChangeFlags {
    /// Returns the path of `--reference`.
    ///
    /// # Errors
    /// It is not a cluster path.
    pub fn reference(&self) -> Result<Option<RemotePath>> {
        self.reference.as_ref().map(RemotePath::parse).transpose()
    }

    /// Applies `change` to `paths`. With `follow`, a path that is a symbolic link stands for its target. Links inside
    /// a tree are never followed.
    ///
    /// # Errors
    /// Any file could not be changed.
    pub async fn apply(
        &self,
        context: &Context,
        client: &Client,
        paths: &[RemotePath],
        follow: bool,
        change: &dyn Change,
    ) -> Result<()> {
        let paths = expand(client, paths).await?;
        let verbose = Verbose::new(context, self.verbose || self.changes);
        let each = async |path: &[u8], old: &Attr| -> Result<()> {
            let Some(set) = change.set(old) else {
                return Ok(());
            };
            let new = client.set_attr_inode(old.inode, set).await;
            let new = new.map_err(|error| self.failure(error.context(escaped(path))))?;
            if verbose.is_on() {
                match change.describe(path, old, &new) {
                    (true, line) => verbose.note("changed", &[("path", path)], &line),
                    (false, line) if self.verbose => {
                        verbose.note("retained", &[("path", path)], &line);
                    }
                    (false, _) => {}
                }
            }
            Ok(())
        };
        let mut failures = Failures::new(context.command);
        for path in paths.iter().map(RemotePath::bytes) {
            let found = if follow { client.stat(path).await } else { client.lstat(path).await };
            let attr = match found {
                Ok(attr) => attr,
                Err(error) => {
                    failures.report(&self.failure(error));
                    continue;
                }
            };
            // The contents of a directory may be the caller's even if the directory is not.
            if let Err(error) = each(path, &attr).await {
                failures.report(&error);
            }
            if self.recursive && attr.kind == FileKind::Directory {
                match Box::pin(walk(context, client, path, attr.inode, &each)).await {
                    Err(error) if is_fatal(&error) => return verbose.end(Err(error)),
                    Err(error) => failures.report(&error),
                    Ok(()) => {}
                }
            }
        }
        verbose.end(failures.end())
    }

    fn failure(&self, error: quarry_common::Error) -> anyhow::Error {
        if self.silent { Reported.into() } else { error.into() }
    }
}

/// Returns the attributes of the `--reference` file, which may be in a snapshot.
///
/// # Errors
/// It does not exist.
pub async fn reference_attr(client: &Client, path: &RemotePath) -> Result<Attr> {
    let client = client.for_path(path.bytes()).await?;
    Ok(client.stat(path.bytes()).await?)
}
