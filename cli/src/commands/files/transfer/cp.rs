//! `quarry cp`: copies within the cluster by sharing chunks.

use crate::context::Context;
use crate::error::{UsageError, is_fatal};
use crate::files::glob::expand_at;
use crate::files::placement::{Arrivals, Destination, Overwrite, Place, leads_to, same_file};
use crate::files::target::identity;
use crate::files::target::{Target, lstat_if_exists};
use crate::files::transfer::{self, Extras, TransferReporter};
use crate::files::unfinished::Unfinished;
use crate::files::verbose::quoted;
use crate::os::confirm::confirm;
use crate::os::umask::umask;
use crate::parse::at::At;
use crate::parse::path::RemotePath;
use anyhow::{Result, bail};
use quarry_client::{Client, CopyRules, Keep, TreeOptions};
use quarry_common::note;
use quarry_common::wire::meta::{Attr, FileKind, View};
use std::collections::HashMap;
use std::ffi::OsString;

/// Copy files or directories within the cluster
///
/// A copy shares its chunks with the original, so no data is transferred unless it goes
/// to another metadata shard. Each copy appears atomically. With -r, hard links within the copied files are preserved.
/// When you copy a single file onto a symbolic link, the link is followed.
/// Without -p, a file that is overwritten keeps its mode, owner, group and ACL.
#[derive(Debug, clap::Args)]
#[command(
    args_override_self = true,
    override_usage = "quarry cp [OPTIONS] <FROM>... <TO>\n       quarry cp [OPTIONS] -t <DIRECTORY> <FROM>...",
    verbatim_doc_comment
)]
pub struct Cp {
    /// Copy directories recursively, by default without following symbolic links
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Same as -r -p
    #[arg(short, long)]
    archive: bool,
    /// Number of concurrent requests
    #[arg(short, long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=1024))]
    jobs: u16,
    /// Preserve modes, timestamps and, where permitted, ownership
    #[arg(short, long)]
    preserve: bool,
    /// Replace files even if they are read-only, which is the default
    #[arg(short, long)]
    force: bool,
    /// Ask before overwriting a file or merging into a directory
    #[arg(short, long, overrides_with = "no_clobber")]
    interactive: bool,
    /// Fail instead of overwriting an existing file
    #[arg(short, long)]
    no_clobber: bool,
    /// Skip a file if its destination exists and is not older
    #[arg(short, long)]
    update: bool,
    /// Follow all symbolic links
    #[arg(short = 'L', long, overrides_with_all = ["no_dereference", "follow_operands", "links"])]
    dereference: bool,
    /// Follow only the symbolic links that are given as sources
    #[arg(short = 'H', overrides_with_all = ["no_dereference", "links"])]
    follow_operands: bool,
    /// Copy symbolic links as links
    #[arg(short = 'P', long)]
    no_dereference: bool,
    /// Like -P, and preserve hard links between the sources
    #[arg(short = 'd')]
    links: bool,
    /// Print each copy; with --json, to standard error
    #[arg(short, long)]
    verbose: bool,
    #[command(flatten)]
    destination: Destination,
    #[command(flatten)]
    at: At,
    /// Source paths, followed by the destination
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<OsString>,
}

/// The operands that have been copied so far.
struct Copied {
    arrivals: Arrivals,
    /// The source of each destination, to recognize one that is named twice.
    sources: HashMap<Place, (View, Place)>,
}

impl Cp {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(mut self, context: &Context) -> Result<()> {
        self.recursive |= self.archive;
        self.preserve |= self.archive;
        let (from, to) = self.destination.split(&self.paths)?;
        let from = RemotePath::parse_all(from)?;
        let options = TreeOptions {
            jobs: usize::from(self.jobs),
            owners: self.preserve,
            replace: !self.no_clobber,
        };
        let mut started = None;
        let mut unfinished = Unfinished::default();
        let done = context
            .with_transfer_client(async |client| {
                let from = expand_at(client, &self.at, &from).await?;
                let target = self.target(client, &from, &to, &mut unfinished).await?;
                let extras = Extras {
                    verbose: self.verbose,
                    is_resumed: unfinished.is_new_tree(),
                    several_sources: from.len() > 1,
                    copy_rules: CopyRules {
                        only_newer: self.update,
                        follow_links: self.dereference,
                    },
                    ..Extras::default()
                };
                let reporter =
                    started.insert(TransferReporter::start_with(context, options, extras));
                let mut copied = Copied {
                    arrivals: Arrivals::new(client, &self.at, &from).await?,
                    sources: HashMap::new(),
                };
                for path in &from {
                    if !reporter.should_continue() {
                        break;
                    }
                    let copy = self.copy(context, client, path, &target, reporter, &mut copied);
                    let identity = async || identity(client, &to).await.ok()?;
                    match unfinished.during(Box::pin(copy), identity).await {
                        Err(error) if from.len() == 1 || is_fatal(&error) => return Err(error),
                        Err(error) => reporter.fail(&error),
                        Ok(()) => {}
                    }
                }
                Ok(())
            })
            .await;
        unfinished.end(transfer::finish(context, started, done, "copied"))
    }

    async fn target(
        &self,
        client: &Client,
        from: &[RemotePath],
        to: &RemotePath,
        unfinished: &mut Unfinished,
    ) -> Result<Target> {
        if let Some(target) = self.destination.target(client, to, from.len()).await? {
            return Ok(target);
        }
        match from {
            [one] if self.recursive => {
                let source = self.at.client(client, one).await?;
                let is_tree = source
                    .lstat(one.bytes())
                    .await
                    .is_ok_and(|attr| attr.kind == FileKind::Directory);
                let command = ("cp", client.file().cluster, one.trimmed(), to.trimmed());
                if is_tree && unfinished.begin(command, identity(client, to).await?) {
                    return Ok(Target::As(to.clone()));
                }
                Target::find_for_one(client, to, (&source, one)).await
            }
            _ => Target::find(client, to, false).await,
        }
    }

    fn follows_operands(&self) -> bool {
        let keeps_links = self.recursive || self.no_dereference || self.links;
        self.dereference || self.follow_operands || !keeps_links
    }

    fn keep(&self) -> Keep {
        if self.preserve { Keep::All } else { Keep::Permissions { mask: umask() } }
    }

    /// Copies one operand. Failures inside a tree go to the reporter and are not returned.
    async fn copy(
        &self,
        context: &Context,
        live: &Client,
        from: &RemotePath,
        target: &Target,
        reporter: &TransferReporter,
        copied: &mut Copied,
    ) -> Result<()> {
        let client = &self.at.client(live, from).await?;
        let here = client
            .resolve(from.bytes(), self.follows_operands())
            .await?;
        let source = (client.view(), Place::of(&here));
        let attr = here.attr.unwrap_or_default();
        // As with cp(1), a path that ends in `.` or `..` stands for its contents.
        let to = match (from.name(), target) {
            (None, Target::Into(dir)) => dir.clone(),
            (name, target) => target.path_of(name.unwrap_or_default()),
        };
        if attr.kind == FileKind::Directory {
            // As in cp(1), a tree is not merged through a link inside the destination.
            if self.recursive
                && matches!(target, Target::Into(dir) if *dir != to)
                && let Some(there) = lstat_if_exists(live, &to).await?
                && there.kind == FileKind::Symlink
            {
                bail!(
                    "{}: is a symbolic link: cannot overwrite it with directory {}; remove it first",
                    to.shown(),
                    from.shown()
                );
            }
            let copy = self.copy_directory(context, client, (from, attr), &to, reporter);
            return Box::pin(copy).await;
        }
        let there = match attr.kind {
            FileKind::File => live.resolve_through(to.bytes()).await?,
            _ => live.resolve_parent(to.bytes()).await?,
        };
        if to.wants_directory() && there.attr.is_none() {
            bail!("{}: a file name cannot end in '/'", to.shown());
        }
        if copied.sources.get(&Place::of(&there)) == Some(&source) {
            note!(
                "quarry: cp: warning: {} is given more than once",
                from.shown()
            );
            return Ok(());
        }
        if client.view() == View::Live && leads_to(live, from.bytes(), &there).await? {
            return Err(same_file(&from.shown(), &to));
        }
        copied.arrivals.check(&there, &from.shown(), &to)?;
        let overwrite = Overwrite {
            only_older: self.update,
            interactive: self.interactive,
        };
        if !overwrite.allows(context, &attr, &there, &to).await? {
            return Ok(());
        }
        let keep = self.keep();
        let links = self.recursive || self.links;
        let transfer = &reporter.transfer;
        quarry_client::copy_file(
            client,
            from.bytes(),
            attr,
            to.bytes(),
            keep,
            links,
            transfer,
        )
        .await?;
        copied.arrivals.add(&there, from.shown());
        copied.sources.insert(Place::of(&there), source);
        Ok(())
    }

    async fn copy_directory(
        &self,
        context: &Context,
        client: &Client,
        (from, attr): (&RemotePath, Attr),
        to: &RemotePath,
        reporter: &TransferReporter,
    ) -> Result<()> {
        if !self.recursive {
            let text = format!(
                "{}: is a directory: use -r to copy it recursively",
                from.shown()
            );
            return Err(UsageError::new(text).into());
        }
        if self.interactive && lstat_if_exists(&client.live(), to).await?.is_some() {
            let question = format!("overwrite files in {}", quoted(to.bytes()));
            if !confirm(context.command, &question).await? {
                return Ok(());
            }
        }
        let from = from.trimmed();
        let to = to.trimmed();
        let transfer = &reporter.transfer;
        quarry_client::copy_tree(client, from, attr, to, self.keep(), transfer).await?;
        Ok(())
    }
}
