//! `quarry mv`: renames, moves and exchanges paths.

use crate::commands::for_each;
use crate::context::Context;
use crate::error::UsageError;
use crate::files::glob::expand;
use crate::files::placement::{Arrivals, Destination, Overwrite, leads_to, same_file, unchanged};
use crate::files::target::Target;
use crate::files::verbose::{Verbose, quoted};
use crate::parse::at::At;
use crate::parse::path::{RemotePath, escaped};
use anyhow::{Result, bail};
use quarry_client::{Client, Transfer, TransferEvent, TreeOptions};
use quarry_common::Code;
use quarry_common::note;
use quarry_common::wire::meta::{FileKind, Op, RenameMode};
use std::ffi::OsString;
use std::sync::Arc;

/// Move or rename files and directories
///
/// Each move is atomic, except that a file with several hard links is copied and then removed if it goes to another
/// metadata shard. Of -f, -i and -n, the last one applies.
#[derive(Debug, clap::Args)]
#[command(
    args_override_self = true,
    override_usage = "quarry mv [OPTIONS] <FROM>... <TO>\n       quarry mv [OPTIONS] -t <DIRECTORY> <FROM>..."
)]
pub struct Mv {
    /// Overwrite without asking, which is the default
    #[arg(short, long, overrides_with_all = ["interactive", "no_clobber"])]
    force: bool,
    /// Ask before overwriting
    #[arg(short, long, overrides_with = "no_clobber")]
    interactive: bool,
    /// Fail instead of overwriting an existing file
    #[arg(short, long)]
    no_clobber: bool,
    /// Skip a file if its destination exists and is not older
    #[arg(short, long)]
    update: bool,
    /// Print each move
    #[arg(short, long)]
    verbose: bool,
    /// Swap the two paths atomically
    #[arg(long, conflicts_with_all = ["no_clobber", "interactive", "update", "target_directory"])]
    exchange: bool,
    #[command(flatten)]
    destination: Destination,
    /// Source paths, followed by the destination
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<OsString>,
}

impl Mv {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let (from, to) = self.destination.split(&self.paths)?;
        let from = RemotePath::parse_all(from)?;
        let verbose = Verbose::new(context, self.verbose);
        let done = context
            .with_client(async |client| {
                let from = expand(client, &from).await?;
                if self.exchange {
                    return exchange(client, &from, &to, &verbose).await;
                }
                let target = match self.destination.target(client, &to, from.len()).await? {
                    Some(target) => target,
                    None => Target::find_for_one(client, &to, (client, &from[0])).await?,
                };
                let mut arrivals = Arrivals::new(client, &At::default(), &from).await?;
                for_each(context, &from, async |from| {
                    let to = target.path_of(name_of(from)?);
                    if Box::pin(self.move_one(context, client, from, &to, &mut arrivals)).await? {
                        note(&verbose, "renamed", from, &to);
                    }
                    Ok(())
                })
                .await
            })
            .await;
        verbose.end(done)
    }

    /// Moves one source. Returns `false` if `-u` or `-i` skipped it.
    async fn move_one(
        &self,
        context: &Context,
        client: &Client,
        from: &RemotePath,
        to: &RemotePath,
        arrivals: &mut Arrivals,
    ) -> Result<bool> {
        let here = client.resolve_parent(from.bytes()).await?;
        let Some(source) = &here.attr else {
            bail!("{}: no such file or directory", from.shown());
        };
        if to.wants_directory() && source.kind != FileKind::Directory {
            bail!("{}: is not a directory", from.shown());
        }
        let there = client.resolve_parent(to.bytes()).await?;
        if leads_to(client, from.bytes(), &there).await? {
            return Err(same_file(&from.shown(), to));
        }
        arrivals.check(&there, &from.shown(), to)?;
        let overwrite = Overwrite {
            only_older: self.update,
            interactive: self.interactive,
        };
        if !overwrite.allows(context, source, &there, to).await? {
            return Ok(false);
        }
        // A file that appears after -u or -i has found the name free must not be replaced.
        let must_be_free = there.attr.is_none() && (self.update || self.interactive);
        let mode = if self.no_clobber || must_be_free {
            RenameMode::NoReplace
        } else {
            RenameMode::Replace
        };
        let is_hard_link = (there.attr.as_ref()).is_some_and(|old| old.inode == source.inode);
        let parent = here.parent.inode;
        let name = here.name.clone();
        let op = if is_hard_link && mode == RenameMode::Replace {
            // A rename would do nothing. Unlink only while the other link exists, so that the file keeps one.
            Op::List {
                expectations: vec![unchanged(&here), unchanged(&there)],
                ops: vec![Op::Unlink { parent, name }],
            }
        } else {
            Op::Rename {
                from: parent,
                from_name: name,
                to: there.parent.inode,
                to_name: there.name.clone(),
                mode,
            }
        };
        let moved = match client.mutate(op).await {
            Err(error) if error.code == Code::CrossDevice && source.kind != FileKind::Directory => {
                Box::pin(move_by_copy(client, from, to, mode)).await
            }
            moved => moved.map(drop),
        };
        moved.map_err(|error| error.context(format!("{} to {}", from.shown(), to.shown())))?;
        arrivals.add(&there, from.shown());
        Ok(true)
    }
}

async fn move_by_copy(
    client: &Client,
    from: &RemotePath,
    to: &RemotePath,
    mode: RenameMode,
) -> quarry_common::Result<()> {
    let options = TreeOptions {
        replace: mode == RenameMode::Replace,
        ..TreeOptions::default()
    };
    let transfer = Transfer::new(options, Arc::default()).with_listener(|event| {
        if let TransferEvent::Warning(path, text) = event {
            note!(
                "quarry: mv: warning: {}: {text}",
                escaped(path.as_os_str().as_encoded_bytes())
            );
        }
    });
    quarry_client::move_by_copy(client, from.bytes(), to.bytes(), &Arc::new(transfer)).await
}

async fn exchange(
    client: &Client,
    from: &[RemotePath],
    to: &RemotePath,
    verbose: &Verbose,
) -> Result<()> {
    let [from] = from else {
        return Err(UsageError::new("--exchange accepts only one source").into());
    };
    name_of(from)?;
    let mode = RenameMode::Exchange;
    client.rename(from.bytes(), to.bytes(), mode).await?;
    note(verbose, "exchanged", from, to);
    Ok(())
}

fn name_of(path: &RemotePath) -> Result<&[u8]> {
    path.name().ok_or_else(|| {
        let text = format!(
            "cannot move {}: the path must end in a name, not '/', '.' or '..'",
            path.shown()
        );
        UsageError::new(text).into()
    })
}

fn note(verbose: &Verbose, action: &str, from: &RemotePath, to: &RemotePath) {
    let (from, to) = (from.bytes(), to.bytes());
    let line = format!("{action} {} -> {}", quoted(from), quoted(to));
    verbose.note(action, &[("path", from), ("to", to)], &line);
}
