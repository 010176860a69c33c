//! Shared by `cp`, `mv` and `ln`: their operands, and the rules for replacing an existing name.

use super::target::Target;
use super::verbose::quoted;
use crate::context::Context;
use crate::error::UsageError;
use crate::os::confirm::confirm;
use crate::parse::at::At;
use crate::parse::path::RemotePath;
use anyhow::{Result, bail};
use quarry_client::Client;
use quarry_common::ids::InodeId;
use quarry_common::wire::meta::{Attr, Expectation, FileKind, Resolved, View};
use quarry_common::{Code, Error};
use std::collections::HashMap;
use std::ffi::OsString;

/// The flags that select the destination.
#[derive(Debug, clap::Args)]
pub struct Destination {
    /// Put all operands into this directory
    #[arg(short = 't', long, value_name = "DIRECTORY")]
    target_directory: Option<OsString>,
    /// Treat the last operand as the new name, even if it is a directory
    #[arg(short = 'T', long, conflicts_with = "target_directory")]
    no_target_directory: bool,
}

impl Destination {
    /// Splits the operands into the sources and the destination.
    ///
    /// # Errors
    /// [`UsageError`] if either is missing, or the destination is not a cluster path.
    pub fn split<'a>(&self, operands: &'a [OsString]) -> Result<(&'a [OsString], RemotePath)> {
        match (&self.target_directory, operands) {
            (Some(dir), _) => Ok((operands, RemotePath::parse(dir)?)),
            (None, [sources @ .., to]) if !sources.is_empty() => {
                Ok((sources, RemotePath::parse(to)?))
            }
            _ => Err(UsageError::new("expected at least one source and a destination").into()),
        }
    }

    /// Resolves the destination of `count` sources if the flags or the count decide its meaning. Returns `None` for a
    /// single source without `-t` or `-T`.
    ///
    /// # Errors
    /// `-T` has several sources, or `to` must be a directory and is not.
    pub async fn target(
        &self,
        client: &Client,
        to: &RemotePath,
        count: usize,
    ) -> Result<Option<Target>> {
        if self.no_target_directory {
            return match count {
                1 => Ok(Some(Target::As(to.clone()))),
                _ => Err(UsageError::new("-T accepts only one source").into()),
            };
        }
        if count == 1 && self.target_directory.is_none() {
            return Ok(None);
        }
        match Target::find(client, to, count > 1).await? {
            Target::As(_) => bail!("{}: -t requires an existing directory", to.shown()),
            into => Ok(Some(into)),
        }
    }
}

/// A name in a directory, however the path to it was spelled.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Place {
    parent: InodeId,
    name: Vec<u8>,
}

impl Place {
    /// Returns the name at which a path ends.
    pub fn of(found: &Resolved) -> Place {
        Place {
            parent: found.parent.inode,
            name: found.name.clone(),
        }
    }
}

/// Returns the precondition that a name is unchanged since its lookup.
pub fn unchanged(found: &Resolved) -> Expectation {
    Expectation::Dentry {
        parent: found.parent.inode,
        name: found.name.clone(),
        inode: found.attr.as_ref().map(|attr| attr.inode),
    }
}

/// Whether `path` is another spelling of the name `there`, or a symbolic link that leads to it. Replacing that name
/// with `path`, or with a link to it, would destroy the file.
///
/// # Errors
/// A request fails for a reason other than a path that leads nowhere.
pub async fn leads_to(client: &Client, path: &[u8], there: &Resolved) -> Result<bool> {
    if there.attr.is_none() {
        return Ok(false);
    }
    for follow in [false, true] {
        let found = match client.resolve(path, follow).await {
            Ok(found) => found,
            Err(error) if leads_nowhere(&error) => break,
            Err(error) => return Err(error.into()),
        };
        if Place::of(&found) == Place::of(there) {
            return Ok(true);
        }
        if found.attr.is_none_or(|attr| attr.kind != FileKind::Symlink) {
            break;
        }
    }
    Ok(false)
}

/// Whether the metaserver refused to resolve a path, as opposed to being unreachable.
pub fn leads_nowhere(error: &Error) -> bool {
    matches!(
        error.code,
        Code::NotFound
            | Code::NotDirectory
            | Code::AccessDenied
            | Code::NameTooLong
            | Code::TooManySymlinks
            | Code::ReadOnly
    )
}

/// The error for a source and a destination that are one file.
pub fn same_file(from: &str, to: &RemotePath) -> anyhow::Error {
    anyhow::anyhow!("{from} and {} are the same file", to.shown())
}

/// The names in the destination that hold one of the command's sources, so that another source does not replace it.
pub struct Arrivals(HashMap<Place, Arrival>);

enum Arrival {
    /// The command has put the named source in this place.
    Created(String),
    /// A source has been there from the start, as `/b/f` in `mv /a/f /b/f /b`.
    Present,
}

impl Arrivals {
    /// Starts with the places of the sources that share their last name with another one.
    ///
    /// # Errors
    /// A request fails for a reason other than a path that leads nowhere.
    pub async fn new(client: &Client, at: &At, sources: &[RemotePath]) -> Result<Arrivals> {
        let mut counts: HashMap<Option<&[u8]>, usize> = HashMap::new();
        for source in sources {
            *counts.entry(source.name()).or_default() += 1;
        }
        let mut arrivals = HashMap::new();
        for source in sources.iter().filter(|source| counts[&source.name()] > 1) {
            let view = at.client(client, source).await;
            if !view.is_ok_and(|view| view.view() == View::Live) {
                continue;
            }
            match client.resolve(source.bytes(), false).await {
                Ok(found) => {
                    arrivals.insert(Place::of(&found), Arrival::Present);
                }
                Err(error) if leads_nowhere(&error) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Arrivals(arrivals))
    }

    /// Records that the source `from` is now at `there`.
    pub fn add(&mut self, there: &Resolved, from: String) {
        self.0.insert(Place::of(there), Arrival::Created(from));
    }

    /// Checks that `from` would not replace a source at `there`, whose path is `to`.
    ///
    /// # Errors
    /// It would.
    pub fn check(&self, there: &Resolved, from: &str, to: &RemotePath) -> Result<()> {
        let to = to.shown();
        match self.0.get(&Place::of(there)) {
            None => Ok(()),
            Some(Arrival::Created(first)) => bail!(
                "will not overwrite just-created {to} with {from}: {first} has the same destination; \
                 give one of them another name"
            ),
            Some(Arrival::Present) => {
                bail!("will not overwrite {to} with {from}: it is one of the sources")
            }
        }
    }
}

/// The flags that can leave an existing destination as it is, without an error.
#[derive(Clone, Copy, Debug)]
pub struct Overwrite {
    /// `-u`: replace only an older file.
    pub only_older: bool,
    /// `-i`: ask first.
    pub interactive: bool,
}

impl Overwrite {
    /// Decides whether `source` may go to `there`, whose path is `to`.
    ///
    /// # Errors
    /// Standard input cannot be read.
    pub async fn allows(
        self,
        context: &Context,
        source: &Attr,
        there: &Resolved,
        to: &RemotePath,
    ) -> Result<bool> {
        let Some(old) = &there.attr else {
            return Ok(true);
        };
        let has_directory = [source.kind, old.kind].contains(&FileKind::Directory);
        if self.only_older && !has_directory && old.mtime >= source.mtime {
            return Ok(false);
        }
        if !self.interactive {
            return Ok(true);
        }
        let question = format!("overwrite {}", quoted(to.bytes()));
        confirm(context.command, &question).await
    }
}
