//! `quarry ls`, and the listing formats that other commands share.

mod flags;
mod json;
mod style;

pub use json::{JsonList, attr_json};
pub use style::show_long;

use crate::commands::for_each;
use crate::context::Context;
use crate::error::{Failures, Reported};
use crate::files::glob::expand_at;
use crate::files::owners::Owners;
use crate::files::placement::leads_nowhere;
use crate::parse::at::At;
use crate::parse::path::{RemotePath, escaped, join};
use anyhow::{Result, anyhow};
use flags::Flags;
use quarry_client::Client;
use quarry_common::Code;
use quarry_common::wire::meta::{Attr, FileKind};
use serde_json::Value;
use std::collections::HashMap;
use std::ffi::OsString;
use std::io::Write;
use style::{Style, mark};

/// List directory contents
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true, args_override_self = true)]
pub struct Ls {
    #[command(flatten)]
    flags: Flags,
    #[command(flatten)]
    at: At,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    /// Files or directories in the cluster
    #[arg(default_value = "/", value_name = "FILE")]
    paths: Vec<OsString>,
}

/// One entry of a listing.
pub struct Line {
    /// The displayed name: a name in a directory, or the path as given.
    pub name: Vec<u8>,
    /// The entry's path.
    pub path: Vec<u8>,
    /// The entry's file type.
    pub kind: FileKind,
    /// The entry's attributes, unless only names are listed.
    pub attr: Option<Attr>,
    /// The target of a symbolic link, if it is displayed.
    pub target: Option<Vec<u8>>,
}

impl Line {
    /// Returns the entry as JSON, or `None` if only its name is known.
    pub fn json(&self) -> Option<Value> {
        let attr = self.attr.as_ref()?;
        Some(attr_json(&self.path, attr, self.target.as_deref()))
    }
}

impl Ls {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let mut json = JsonList::new(context.json);
        let listed = context
            .with_client(async |client| {
                Box::pin(self.list(context, client, &paths, &mut json)).await
            })
            .await;
        // Close the JSON array even if part of the listing failed.
        json.end()?;
        listed
    }

    async fn list(
        &self,
        context: &Context,
        client: &Client,
        paths: &[RemotePath],
        json: &mut JsonList,
    ) -> Result<()> {
        let flags = &self.flags;
        let paths = &expand_at(client, &self.at, paths).await?;
        let owners = if (flags.is_long() || context.json) && !flags.numeric {
            Some(Owners::of(client).await?)
        } else {
            None
        };
        let style = &flags.style(context, owners.as_ref());
        let mut files = Vec::new();
        let mut directories = Vec::new();
        // The client for each operand, which may be in a snapshot.
        let mut clients: HashMap<Vec<u8>, Client> = HashMap::new();
        let found = for_each(context, paths, async |path| {
            let client = match snapshots_of(path.bytes()) {
                Some(_) => client.clone(),
                None => self.at.client(client, path).await?,
            };
            let line = self.operand(context, &client, path).await?;
            clients.insert(line.path.clone(), client);
            if line.kind == FileKind::Directory && !flags.directory {
                directories.push(line)
            } else {
                files.push(line)
            }
            Ok(())
        })
        .await;
        // List the operands that were found, even if others failed.
        if let Err(error) = &found
            && !error.is::<Reported>()
        {
            return found;
        }
        for operands in [&mut files, &mut directories] {
            flags.sort(operands);
        }
        show(context, &files, style, json)?;
        let headed = paths.len() > 1 || flags.recursive;
        let mut first = files.is_empty();
        let mut failures = Failures::new(context.command);
        for operand in directories {
            let client = clients.get(&operand.path).unwrap_or(client);
            let mut waiting = vec![(operand, 0)];
            // The directories from the operand to the current one. With -L, a link can lead back to one of them.
            let mut ancestors = Vec::new();
            while let Some((line, depth)) = waiting.pop() {
                let dir = line.path;
                let inode = line.attr.map(|attr| attr.inode);
                ancestors.truncate(depth);
                if flags.dereference && inode.is_some() && ancestors.contains(&inode) {
                    failures.report(&anyhow!(
                        "{}: not listed: it contains itself",
                        escaped(&dir)
                    ));
                    continue;
                }
                ancestors.push(inode);
                let mut lines = Vec::new();
                // Print the entries that were read before a failure.
                let listed = self.directory(context, client, &dir, &mut failures, &mut lines);
                if let Err(error) = listed.await {
                    failures.report(&error);
                    if lines.is_empty() {
                        continue;
                    }
                }
                flags.sort(&mut lines);
                if headed && !context.json {
                    self.head(context, &dir, first)?;
                }
                first = false;
                show(context, &lines, style, json)?;
                if flags.recursive {
                    let below = lines.into_iter().rev();
                    let below = below.filter(|line| line.kind == FileKind::Directory);
                    waiting.extend(below.map(|line| (line, depth + 1)));
                }
            }
        }
        failures.end().and(found)
    }

    /// Looks up an operand. A symbolic link is followed if the flags say so, unless it dangles.
    async fn operand(&self, context: &Context, client: &Client, path: &RemotePath) -> Result<Line> {
        let path = path.bytes();
        if let Some(dir) = snapshots_of(path) {
            return Ok(folder(path, client.stat(dir).await?));
        }
        let followed = if self.flags.follows_operands() {
            match client.stat(path).await {
                Err(error)
                    if matches!(error.code, Code::NotFound | Code::TooManySymlinks)
                        && !self.flags.dereference =>
                {
                    None
                }
                found => Some(found?),
            }
        } else {
            None
        };
        let attr = match followed {
            Some(attr) => attr,
            None => client.lstat(path).await?,
        };
        let target = self.target(context, client, path, &attr).await?;
        Ok(Line {
            name: path.to_vec(),
            path: path.to_vec(),
            kind: attr.kind,
            attr: Some(attr),
            target,
        })
    }

    /// Returns the displayed target of a symbolic link. With `-F`, it ends in the mark of the file that it leads to.
    async fn target(
        &self,
        context: &Context,
        client: &Client,
        path: &[u8],
        attr: &Attr,
    ) -> Result<Option<Vec<u8>>> {
        if attr.kind != FileKind::Symlink || !self.flags.is_long() {
            return Ok(None);
        }
        let mut target = client.read_link(path).await?;
        if self.flags.classify
            && !context.json
            && let Some(file) = followed(client, path).await?
        {
            target.extend(mark(file.kind, file.mode).bytes());
        }
        Ok(Some(target))
    }

    async fn directory(
        &self,
        context: &Context,
        client: &Client,
        dir: &[u8],
        failures: &mut Failures,
        lines: &mut Vec<Line>,
    ) -> Result<()> {
        if let Some(of) = snapshots_of(dir) {
            return self.snapshots(client, (of, dir), lines).await;
        }
        let client = &client.for_path(dir).await?;
        // Listing only names needs read permission but not search permission.
        let with_attrs = self.flags.needs_attrs(context);
        let mut entries = client.open_dir(dir, with_attrs).await?;
        let listed = |error: quarry_common::Error| error.context(escaped(dir));
        while let Some(entry) = entries.next().await.map_err(listed)? {
            if entry.name.starts_with(b".") && !self.flags.shows_hidden() {
                continue;
            }
            let path = join(dir, &entry.name);
            let about = if with_attrs {
                self.about(context, client, &path, entry.attr).await
            } else {
                Ok((None, None))
            };
            match about {
                Ok((attr, target)) => lines.push(Line {
                    name: entry.name,
                    path,
                    kind: attr.as_ref().map_or(entry.kind, |attr| attr.kind),
                    attr,
                    target,
                }),
                Err(error) => failures.report(&error),
            }
        }
        Ok(())
    }

    /// Lists the entries of a directory's `.snapshot`.
    async fn snapshots(
        &self,
        client: &Client,
        (of, dir): (&[u8], &[u8]),
        lines: &mut Vec<Line>,
    ) -> Result<()> {
        for snapshot in client.snapshots(of).await? {
            let path = join(dir, &snapshot.name);
            let then = client.in_snapshot(&snapshot, &path);
            let attr = then.lstat(&path).await?;
            lines.push(Line {
                name: snapshot.name,
                ..folder(&path, attr)
            });
        }
        lines.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(())
    }

    /// Returns an entry's attributes, fetching them if necessary, and its link target.
    async fn about(
        &self,
        context: &Context,
        client: &Client,
        path: &[u8],
        attr: Option<Attr>,
    ) -> Result<(Option<Attr>, Option<Vec<u8>>)> {
        let attr = match attr {
            Some(attr) => attr,
            None => client.lstat(path).await?,
        };
        let attr = if self.flags.dereference && attr.kind == FileKind::Symlink {
            followed(client, path).await?.unwrap_or(attr)
        } else {
            attr
        };
        let target = self.target(context, client, path, &attr).await?;
        Ok((Some(attr), target))
    }

    fn head(&self, context: &Context, dir: &[u8], first: bool) -> Result<()> {
        let mut out = std::io::stdout().lock();
        if !first {
            out.write_all(b"\n")?;
        }
        out.write_all(&context.name(dir))?;
        Ok(out.write_all(b":\n")?)
    }
}

fn show(context: &Context, lines: &[Line], style: &Style<'_>, json: &mut JsonList) -> Result<()> {
    if !context.json {
        return style.show(context, lines);
    }
    for line in lines {
        let (Some(mut value), Some(attr)) = (line.json(), &line.attr) else {
            continue;
        };
        if let Some(owners) = style.owners {
            owners.add_to_json(&mut value, attr);
        }
        json.add(&value)?;
    }
    Ok(())
}

/// Returns the attributes of the file that a symbolic link leads to, or `None` if it dangles.
async fn followed(client: &Client, path: &[u8]) -> Result<Option<Attr>> {
    match client.stat(path).await {
        Err(error) if leads_nowhere(&error) => Ok(None),
        found => Ok(Some(found?)),
    }
}

/// Returns `/a/` for `/a/.snapshot`, and `None` for a path that does not end in `.snapshot`.
fn snapshots_of(path: &[u8]) -> Option<&[u8]> {
    let end = path.iter().rposition(|byte| *byte != b'/')? + 1;
    path[..end]
        .strip_suffix(b".snapshot")
        .filter(|dir| dir.ends_with(b"/"))
}

fn folder(path: &[u8], attr: Attr) -> Line {
    Line {
        name: path.to_vec(),
        path: path.to_vec(),
        kind: attr.kind,
        attr: Some(attr),
        target: None,
    }
}
