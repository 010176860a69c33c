//! `quarry mkdir`: creates directories.

use crate::commands::for_each;
use crate::context::Context;
use crate::files::canonical::prefixes;
use crate::files::verbose::{Verbose, quoted};
use crate::os::umask::{new_mode, umask};
use crate::parse::mode::{ModeChange, parse_mode};
use crate::parse::path::{RemotePath, escaped};
use anyhow::{Result, ensure};
use quarry_client::Client;
use quarry_common::Code;
use quarry_common::ids::ShardId;
use quarry_common::wire::meta::{FileKind, NewMode};
use std::ffi::OsString;

/// Create directories
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub struct Mkdir {
    /// Create missing parents, and succeed if the directory already exists
    #[arg(short, long)]
    parents: bool,
    /// Permissions of the final directory, octal or symbolic [default: 777 minus the umask]
    #[arg(short, long, value_name = "MODE", value_parser = parse_mode)]
    mode: Option<ModeChange>,
    /// Metadata shard of the final directory and of everything created below it [default: as the parent's placement says]
    #[arg(long, value_name = "N")]
    shard: Option<ShardId>,
    /// Print each directory that is created
    #[arg(short, long)]
    verbose: bool,
    /// Directories in the cluster
    #[arg(required = true, value_name = "DIRECTORY")]
    paths: Vec<OsString>,
}

impl Mkdir {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let usual = new_mode(0o777);
        let mode = match &self.mode {
            Some(mode) => mode.apply(usual.masked(), true, umask()).into(),
            None => usual,
        };
        let verbose = Verbose::new(context, self.verbose);
        let done = context
            .with_client(async |client| {
                for_each(context, &paths, async |path| {
                    if self.parents {
                        return create_all(client, path.bytes(), mode, self.shard, &verbose).await;
                    }
                    create(client, path.bytes(), mode, self.shard).await?;
                    note(&verbose, path.bytes());
                    Ok(())
                })
                .await
            })
            .await;
        verbose.end(done)
    }
}

async fn create(
    client: &Client,
    path: &[u8],
    mode: NewMode,
    shard: Option<ShardId>,
) -> quarry_common::Result<()> {
    match shard {
        Some(shard) => client.mkdir_in_shard(path, mode, shard).await.map(drop),
        None => client.mkdir(path, mode).await.map(drop),
    }
}

/// Creates a directory with `mode` in `shard`, and its missing parents with the default mode and placement.
async fn create_all(
    client: &Client,
    path: &[u8],
    mode: NewMode,
    shard: Option<ShardId>,
    verbose: &Verbose,
) -> Result<()> {
    let existing = client.stat(path).await;
    if let Some(dir) = existing
        .ok()
        .filter(|attr| attr.kind == FileKind::Directory)
    {
        let found = dir.inode.shard();
        ensure!(
            shard.is_none_or(|shard| shard == found),
            "{}: already exists in shard {found}",
            escaped(path)
        );
        return Ok(());
    }
    // As POSIX requires, the owner can create entries in the parents, whatever the umask.
    let parent_mode = NewMode {
        bits: 0o777,
        umask: umask() & !0o300,
    };
    let mut missing = Vec::new();
    for dir in prefixes(path).rev().skip(1) {
        match client.stat(dir).await {
            Err(error) if error.code == Code::NotFound => missing.push((dir, parent_mode, None)),
            _ => break,
        }
    }
    for (dir, mode, shard) in missing.into_iter().rev().chain([(path, mode, shard)]) {
        match create(client, dir, mode, shard).await {
            Ok(()) => note(verbose, dir),
            // This accepts an existing directory, and otherwise names the obstacle.
            Err(error) if matches!(error.code, Code::Exists | Code::AccessDenied) => {
                client.mkdir_all(dir, mode).await?;
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn note(verbose: &Verbose, dir: &[u8]) {
    let line = format!("mkdir: created directory {}", quoted(dir));
    verbose.note("created", &[("path", dir)], &line);
}
