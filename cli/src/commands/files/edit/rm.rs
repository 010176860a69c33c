//! `quarry rm`: removes files and directory trees.

use crate::commands::for_each;
use crate::context::Context;
use crate::error::{Failures, UsageError};
use crate::files::glob::expand;
use crate::files::target::lstat_if_exists;
use crate::files::verbose::{Verbose, quoted};
use crate::os::confirm::confirm;
use crate::output::format::counted;
use crate::parse::path::RemotePath;
use anyhow::{Result, bail};
use quarry_client::{Client, Step, Walk, WalkDir, WalkEntry};
use quarry_common::wire::meta::{Attr, FileKind};
use quarry_common::{Code, Error};
use std::ffi::OsString;

/// The most operands that `-I` removes without asking, as in GNU rm.
const UNASKED_MAX: usize = 3;

/// Remove files or directories
///
/// Of -f, -i and -I, the last one applies. 'quarry undelete' restores what was removed.
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub struct Rm {
    /// Remove directories and their contents recursively
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Remove empty directories
    #[arg(short, long)]
    dir: bool,
    /// Also remove directories that have snapshots, and delete those snapshots
    #[arg(long, requires = "recursive", conflicts_with = "interactive")]
    snapshots: bool,
    /// Ignore paths that do not exist, and never ask
    #[arg(short, long, overrides_with_all = ["interactive", "asks_once"])]
    force: bool,
    /// Ask before each removal
    #[arg(short, long, overrides_with = "asks_once")]
    interactive: bool,
    /// Ask once before removing recursively, or more than three files
    #[arg(short = 'I')]
    asks_once: bool,
    /// Print each file that is removed
    #[arg(short, long)]
    verbose: bool,
    /// Files in the cluster
    #[arg(required_unless_present = "force", value_name = "FILE")]
    paths: Vec<OsString>,
}

impl Rm {
    /// Runs the command.
    ///
    /// # Errors
    /// A request fails, or a path is a directory and neither `-r` nor `-d` is set.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        paths.iter().try_for_each(check_ends_in_name)?;
        let verbose = Verbose::new(context, self.verbose);
        let done = context
            .with_client(async |client| {
                let paths = expand(client, &paths).await?;
                // Braces can produce such a path: /{a,} stands for /a and /.
                paths.iter().try_for_each(check_ends_in_name)?;
                if !self.confirm_all(context, paths.len()).await? {
                    return Ok(());
                }
                for_each(context, &paths, async |path| {
                    Box::pin(self.remove(context, client, path, &verbose)).await
                })
                .await
            })
            .await;
        verbose.end(done)
    }

    async fn confirm_all(&self, context: &Context, count: usize) -> Result<bool> {
        if !self.asks_once || (count <= UNASKED_MAX && !self.recursive) {
            return Ok(true);
        }
        let how = if self.recursive { " recursively" } else { "" };
        let question = format!("remove {}{how}", counted(count as u64, "path", "paths"));
        confirm(context.command, &question).await
    }

    async fn remove(
        &self,
        context: &Context,
        client: &Client,
        path: &RemotePath,
        verbose: &Verbose,
    ) -> Result<()> {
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
        let is_directory = attr.kind == FileKind::Directory;
        match (is_directory, self.recursive) {
            (true, false) if !self.dir => bail!(
                "{}: is a directory: use -r to remove it recursively, or -d if it is empty",
                path.shown()
            ),
            (true, true) if self.interactive => {
                let top = WalkEntry::top(path.bytes(), attr);
                self.remove_by_entry(context, client, top, verbose).await
            }
            (true, true) => self.remove_tree(context, client, path, attr, verbose).await,
            _ => {
                self.remove_one(context, client, path.bytes(), attr.kind, verbose)
                    .await
            }
        }
    }

    /// Removes a file or an empty directory.
    async fn remove_one(
        &self,
        context: &Context,
        client: &Client,
        path: &[u8],
        kind: FileKind,
        verbose: &Verbose,
    ) -> Result<()> {
        if self.interactive
            && !confirm(
                context.command,
                &format!("remove {}", described(path, kind)),
            )
            .await?
        {
            return Ok(());
        }
        let removed = match kind {
            FileKind::Directory => client.rmdir(path).await,
            _ => client.unlink(path).await,
        };
        match removed {
            Ok(()) => note(verbose, path, kind),
            // Another client was faster.
            Err(error) if error.code == Code::NotFound && self.force => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Removes a whole tree. `-v` lists it beforehand, so that the removal stays one operation for an admin.
    async fn remove_tree(
        &self,
        context: &Context,
        client: &Client,
        path: &RemotePath,
        attr: Attr,
        verbose: &Verbose,
    ) -> Result<()> {
        let contents = if verbose.is_on() {
            contents_first(client, WalkEntry::top(path.bytes(), attr)).await
        } else {
            Vec::new()
        };
        let mut failures = Failures::new(context.command);
        let failed = |error: Error| failures.report(&error.into());
        match client
            .remove_tree_with(path.bytes(), self.snapshots, failed)
            .await
        {
            Err(error) if error.code == Code::NotFound && self.force => return Ok(()),
            removed => removed?,
        };
        let done = failures.end();
        for (path, kind) in contents {
            if done.is_ok()
                || client
                    .lstat(&path)
                    .await
                    .is_err_and(|error| error.code == Code::NotFound)
            {
                note(verbose, &path, kind);
            }
        }
        done
    }

    /// Removes a tree, asking about each entry. A directory in which something is kept stays too.
    async fn remove_by_entry(
        &self,
        context: &Context,
        client: &Client,
        top: WalkEntry,
        verbose: &Verbose,
    ) -> Result<()> {
        let Some(top) = self.visit(context, client, &top, true, verbose).await? else {
            return Ok(());
        };
        let mut walk = Walk::new(top);
        let mut failures = Failures::new(context.command);
        while let Some(step) = walk.next().await {
            let visited = match step {
                Step::Entry(Err(error)) | Step::Leave(_, Err(error)) => Err(error.into()),
                Step::Entry(Ok(entry)) => self.visit(context, client, &entry, true, verbose).await,
                Step::Leave(dir, Ok(())) => {
                    self.visit(context, client, dir.directory(), false, verbose)
                        .await
                }
            };
            match visited {
                Ok(Some(dir)) => walk.enter(dir),
                Ok(None) => {}
                Err(error) => failures.report(&error),
            }
        }
        failures.end()
    }

    /// Offers to remove a file or an empty directory. Returns another directory if the user wants to enter it.
    async fn visit(
        &self,
        context: &Context,
        client: &Client,
        entry: &WalkEntry,
        may_enter: bool,
        verbose: &Verbose,
    ) -> Result<Option<WalkDir>> {
        let path = &entry.path;
        let kind = entry.attr.kind;
        // The size of a directory is the number of its entries.
        if kind != FileKind::Directory || client.lstat(path).await?.size == 0 {
            self.remove_one(context, client, path, kind, verbose)
                .await?;
            return Ok(None);
        }
        let question = format!("descend into {}", described(path, kind));
        let enters = may_enter && confirm(context.command, &question).await?;
        Ok(enters.then(|| WalkDir::new(client, entry.clone())))
    }
}

fn check_ends_in_name(path: &RemotePath) -> Result<()> {
    if path.name().is_some() {
        return Ok(());
    }
    let shown = path.shown();
    let text = format!("{shown}: refusing to remove '/', '.' or '..': give the path by name");
    Err(UsageError::new(text).into())
}

/// Lists a tree with each directory after its contents.
async fn contents_first(client: &Client, top: WalkEntry) -> Vec<(Vec<u8>, FileKind)> {
    let mut walk = Walk::new(WalkDir::new(client, top));
    let mut contents = Vec::new();
    while let Some(step) = walk.next().await {
        match step {
            Step::Entry(Ok(dir)) if dir.attr.kind == FileKind::Directory => {
                walk.enter(WalkDir::new(client, dir))
            }
            Step::Entry(Ok(entry)) => contents.push((entry.path, entry.attr.kind)),
            Step::Leave(dir, _) => {
                contents.push((dir.directory().path.clone(), FileKind::Directory))
            }
            // The removal reports what cannot be read.
            Step::Entry(Err(_)) => {}
        }
    }
    contents
}

fn described(path: &[u8], kind: FileKind) -> String {
    match kind {
        FileKind::Directory => format!("directory {}", quoted(path)),
        _ => quoted(path),
    }
}

fn note(verbose: &Verbose, path: &[u8], kind: FileKind) {
    let line = format!("removed {}", described(path, kind));
    verbose.note("removed", &[("path", path)], &line);
}
