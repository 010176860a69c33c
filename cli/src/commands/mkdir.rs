//! `quarry mkdir`: creates directories.

use super::for_each;
use crate::context::Context;
use crate::files::canonical::prefixes;
use crate::files::verbose::{Verbose, quoted};
use crate::os::umask::{new_mode, umask};
use crate::parse::mode::{ModeChange, parse_mode};
use crate::parse::path::RemotePath;
use anyhow::Result;
use quarry_client::Client;
use quarry_common::Code;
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
                        return create_all(client, path.bytes(), mode, &verbose).await;
                    }
                    client.mkdir(path.bytes(), mode).await?;
                    note(&verbose, path.bytes());
                    Ok(())
                })
                .await
            })
            .await;
        verbose.end(done)
    }
}

/// Creates a directory with `mode`, and its missing parents with the default mode.
async fn create_all(client: &Client, path: &[u8], mode: NewMode, verbose: &Verbose) -> Result<()> {
    let existing = client.stat(path).await;
    if existing.is_ok_and(|attr| attr.kind == FileKind::Directory) {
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
            Err(error) if error.code == Code::NotFound => missing.push((dir, parent_mode)),
            _ => break,
        }
    }
    for (dir, mode) in missing.into_iter().rev().chain([(path, mode)]) {
        match client.mkdir(dir, mode).await {
            Ok(_) => note(verbose, dir),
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
