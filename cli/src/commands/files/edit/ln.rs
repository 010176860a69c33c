//! `quarry ln`: creates hard and symbolic links.

use crate::context::Context;
use crate::error::{Failures, UsageError, is_fatal};
use crate::files::canonical::{canonical, relative};
use crate::files::glob::expand;
use crate::files::placement::{Arrivals, Destination, leads_to, same_file};
use crate::files::target::{Target, lstat_if_exists};
use crate::files::verbose::{Verbose, quoted};
use crate::os::confirm::confirm;
use crate::parse::at::At;
use crate::parse::path::{RemotePath, escaped};
use anyhow::{Result, bail};
use quarry_client::Client;
use quarry_common::wire::meta::{FileKind, Op, Resolved};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

/// Create hard links or symbolic links
#[derive(Debug, clap::Args)]
#[command(
    args_override_self = true,
    override_usage = "quarry ln [OPTIONS] <TARGET> <LINK>\n       quarry ln [OPTIONS] <TARGET>... <DIRECTORY>"
)]
pub struct Ln {
    /// Create a symbolic link; TARGET is stored verbatim and may be relative
    #[arg(short, long)]
    symbolic: bool,
    /// Replace an existing file atomically
    #[arg(short, long, overrides_with = "interactive")]
    force: bool,
    /// Ask whether to replace an existing file
    #[arg(short, long)]
    interactive: bool,
    /// Treat LINK as a file if it is a symbolic link to a directory
    #[arg(short, long)]
    no_dereference: bool,
    /// Store the path from the link's directory to TARGET, which must be absolute
    #[arg(short, long, requires = "symbolic")]
    relative: bool,
    /// If TARGET is a symbolic link, create a hard link to the file that it points to
    #[arg(short = 'L', long, overrides_with = "physical")]
    logical: bool,
    /// If TARGET is a symbolic link, create a hard link to the link itself, which is the default
    #[arg(short = 'P', long)]
    physical: bool,
    /// Print each link
    #[arg(short, long)]
    verbose: bool,
    #[command(flatten)]
    destination: Destination,
    /// Paths to point to, followed by the new link or a directory to create the links in
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<OsString>,
}

/// The target of a link.
enum Source {
    Path(RemotePath),
    /// The text of a symbolic link.
    Text(Vec<u8>),
}

impl Ln {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let (typed, to) = self.destination.split(&self.paths)?;
        let sources = typed.iter().map(|typed| self.parse(typed));
        let sources = sources.collect::<Result<Vec<Source>>>()?;
        let verbose = Verbose::new(context, self.verbose);
        let done = context
            .with_client(async |client| {
                let (sources, target) = Box::pin(self.resolve(client, sources, &to)).await?;
                let paths = sources.iter().cloned().map(RemotePath::from_bytes);
                let paths: Vec<RemotePath> = paths.flatten().collect();
                let mut arrivals = Arrivals::new(client, &At::default(), &paths).await?;
                let mut failures = Failures::new(context.command);
                for source in &sources {
                    let link = self.link(context, client, source, &target, &mut arrivals, &verbose);
                    match Box::pin(link).await {
                        Err(error) if sources.len() == 1 || is_fatal(&error) => return Err(error),
                        Err(error) => failures.report(&error),
                        Ok(()) => {}
                    }
                }
                failures.end()
            })
            .await;
        verbose.end(done)
    }

    fn parse(&self, typed: &OsString) -> Result<Source> {
        let is_absolute = typed.as_bytes().starts_with(b"/") || RemotePath::is_url(typed);
        Ok(if is_absolute || self.relative || !self.symbolic {
            Source::Path(RemotePath::parse(typed)?)
        } else {
            Source::Text(typed.as_bytes().to_vec())
        })
    }

    /// Expands the patterns among the sources and resolves their destination.
    async fn resolve(
        &self,
        client: &Client,
        sources: Vec<Source>,
        to: &RemotePath,
    ) -> Result<(Vec<Vec<u8>>, Target)> {
        let target = match self.destination.target(client, to, sources.len()).await? {
            Some(target) => target,
            None if self.no_dereference && is_symlink(client, to).await? => Target::As(to.clone()),
            None => Target::find(client, to, false).await?,
        };
        let is_into = matches!(target, Target::Into(_));
        // The text of a symbolic link that is given its own name is never a pattern.
        let expands = is_into || self.relative || !self.symbolic;
        let mut expanded = Vec::new();
        for source in sources {
            match source {
                Source::Path(path) if expands => {
                    let matches = expand(client, &[path]).await?;
                    expanded.extend(matches.iter().map(|path| path.bytes().to_vec()));
                }
                Source::Path(path) => expanded.push(path.bytes().to_vec()),
                Source::Text(text) => expanded.push(text),
            }
        }
        if expanded.len() > 1 && !is_into {
            let shown = to.shown();
            let text = format!("{shown}: the destination of multiple sources must be a directory");
            return Err(UsageError::new(text).into());
        }
        Ok((expanded, target))
    }

    async fn link(
        &self,
        context: &Context,
        client: &Client,
        source: &[u8],
        target: &Target,
        arrivals: &mut Arrivals,
        verbose: &Verbose,
    ) -> Result<()> {
        let mut names = source.rsplit(|byte| *byte == b'/');
        let name = names.find(|name| !name.is_empty()).unwrap_or_default();
        if matches!(target, Target::Into(_)) && name.is_empty() {
            let text = "cannot derive a link name from the target: give the full path of the link";
            return Err(UsageError::new(text).into());
        }
        let link = target.path_of(name);
        let there = client.resolve_parent(link.bytes()).await?;
        if link.wants_directory() && there.attr.is_none() {
            bail!("{}: the name of a link cannot end in '/'", link.shown());
        }
        arrivals.check(&there, &escaped(source), &link)?;
        let stored = if self.relative {
            let dir = canonical(client, directory_of(&link)).await?;
            relative(&canonical(client, source).await?, &dir)
        } else {
            source.to_vec()
        };
        let mut op = self.creation(client, &stored, &there).await?;
        if there.attr.is_some() && (self.force || self.interactive) {
            check_replaceable(client, source, &link, &there).await?;
            let question = format!("replace {}", quoted(link.bytes()));
            if self.interactive && !confirm(context.command, &question).await? {
                return Ok(());
            }
            op = replacement(op, &there);
        }
        let created = client.mutate(op).await;
        created.map_err(|error| error.context(link.shown()))?;
        arrivals.add(&there, escaped(source));
        let arrow = if self.symbolic { "->" } else { "=>" };
        let line = format!("{} {arrow} {}", quoted(link.bytes()), quoted(&stored));
        let paths = [("path", link.bytes()), ("target", &stored[..])];
        verbose.note("linked", &paths, &line);
        Ok(())
    }

    /// Returns the operation that creates a link to `source` under the free name `there`.
    async fn creation(&self, client: &Client, source: &[u8], there: &Resolved) -> Result<Op> {
        let parent = there.parent.inode;
        let name = there.name.clone();
        if self.symbolic {
            return Ok(Op::Symlink {
                parent,
                name,
                target: source.to_vec(),
                mtime: None,
            });
        }
        let attr = if self.logical {
            client.stat(source).await?
        } else {
            client.lstat(source).await?
        };
        if attr.kind == FileKind::Directory {
            bail!(
                "{}: a directory cannot have hard links: use -s",
                escaped(source)
            );
        }
        Ok(Op::Link {
            inode: attr.inode,
            parent,
            name,
        })
    }
}

/// Returns the operation that atomically replaces `there` with the link that `creation` creates.
fn replacement(creation: Op, there: &Resolved) -> Op {
    let unlink = Op::Unlink {
        parent: there.parent.inode,
        name: there.name.clone(),
    };
    // No precondition: of two concurrent `ln -sf`, both succeed and the later one stays.
    Op::List {
        expectations: Vec::new(),
        ops: vec![unlink, creation],
    }
}

/// Refuses to replace a directory, or the very file that the new link would point to.
async fn check_replaceable(
    client: &Client,
    source: &[u8],
    link: &RemotePath,
    there: &Resolved,
) -> Result<()> {
    if (there.attr.as_ref()).is_some_and(|old| old.kind == FileKind::Directory) {
        bail!("{}: cannot replace a directory with a link", link.shown());
    }
    let path = if source.starts_with(b"/") {
        source.to_vec()
    } else {
        [directory_of(link), source].concat()
    };
    if leads_to(client, &path, there).await? {
        Err(same_file(&escaped(source), link))
    } else {
        Ok(())
    }
}

async fn is_symlink(client: &Client, path: &RemotePath) -> Result<bool> {
    let attr = lstat_if_exists(client, path).await?;
    Ok(attr.is_some_and(|attr| attr.kind == FileKind::Symlink))
}

/// Returns a path up to and including the slash before its last name.
fn directory_of(path: &RemotePath) -> &[u8] {
    let path = path.trimmed();
    &path[..=path.iter().rposition(|byte| *byte == b'/').unwrap_or(0)]
}
