//! `quarry mv`: renames, moves and exchanges paths.

use super::for_each;
use crate::context::Context;
use crate::error::UsageError;
use crate::files::target::Target;
use crate::parse::path::RemotePath;
use anyhow::{Result, bail};
use quarry_client::Client;
use quarry_common::wire::meta::{Expectation, FileKind, Op, RenameMode, Resolved};
use std::ffi::OsString;

/// Move or rename files and directories
#[derive(Debug, clap::Args)]
#[command(override_usage = "quarry mv [OPTIONS] <FROM>... <TO>")]
pub struct Mv {
    /// Fail instead of overwriting an existing file
    #[arg(short, long, conflicts_with = "exchange")]
    no_clobber: bool,
    /// Swap the two paths atomically
    #[arg(long)]
    exchange: bool,
    /// Treat TO as the new name, even if it is a directory
    #[arg(short = 'T', long)]
    no_target_directory: bool,
    /// Source paths, followed by the destination
    #[arg(required = true, num_args = 2.., value_names = ["FROM", "TO"])]
    paths: Vec<OsString>,
}

impl Mv {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let Some((to, from)) = paths.split_last() else {
            return Err(UsageError::new("expected at least one source and a destination").into());
        };
        let exact = self.exchange || self.no_target_directory;
        if exact && from.len() > 1 {
            return Err(UsageError::new("-T and --exchange accept only one source").into());
        }
        let mode = match (self.exchange, self.no_clobber) {
            (true, _) => RenameMode::Exchange,
            (false, true) => RenameMode::NoReplace,
            (false, false) => RenameMode::Replace,
        };
        context
            .with_client(async |client| {
                let target = match exact {
                    true => Target::As(to.clone()),
                    false => match from {
                        [one] => Target::find_for_one(client, to, (client, one)).await?,
                        _ => Target::find(client, to, true).await?,
                    },
                };
                for_each(context, from, async |path| {
                    let name = path.name().ok_or_else(|| {
                        UsageError::new(format!(
                            "cannot move {}: the path must end in a name, not '/', '.' or '..'",
                            path.shown()
                        ))
                    })?;
                    let new = target.path_of(name);
                    if mode != RenameMode::Exchange
                        && new.wants_directory()
                        && client.lstat(path.bytes()).await?.kind != FileKind::Directory
                    {
                        bail!("{}: is not a directory", path.shown());
                    }
                    if mode == RenameMode::Replace
                        && let Some(op) = removal_of_one(client, path, &new).await?
                    {
                        let removed = client.mutate(op).await;
                        return Ok(removed
                            .map(drop)
                            .map_err(|error| error.context(path.shown()))?);
                    }
                    Ok(client.rename(path.bytes(), new.bytes(), mode).await?)
                })
                .await
            })
            .await
    }
}

/// Returns the operation that moves one hard link of a file onto another, or `None` if the paths
/// are different files. POSIX rename does nothing in this case, whereas `mv` removes the source.
async fn removal_of_one(
    client: &Client,
    one: &RemotePath,
    other: &RemotePath,
) -> Result<Option<Op>> {
    let there = match client.resolve(other.bytes(), false).await {
        Ok(there) => there,
        // The rename reports the error, if there is one.
        Err(_) => return Ok(None),
    };
    let here = client.resolve(one.bytes(), false).await?;
    let inode = |found: &Resolved| found.attr.as_ref().map(|attr| attr.inode);
    if inode(&here) != inode(&there) {
        return Ok(None);
    }
    if (here.parent.inode, &here.name) == (there.parent.inode, &there.name) {
        bail!("{} and {} are the same file", one.shown(), other.shown());
    }
    let unlink = Op::Unlink {
        parent: here.parent.inode,
        name: here.name.clone(),
    };
    // Unlink only while the other link exists, so that the file cannot lose its last one.
    let expected = |found: Resolved| Expectation::Dentry {
        inode: inode(&found),
        parent: found.parent.inode,
        name: found.name,
    };
    Ok(Some(Op::List {
        expectations: vec![expected(here), expected(there)],
        ops: vec![unlink],
    }))
}
