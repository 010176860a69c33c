//! `quarry ls`, and the listing formats that other commands share.

use super::for_each;
use crate::context::Context;
use crate::error::{Failures, Reported};
use crate::files::owners::{Owners, owner_and_group};
use crate::output::format::{human, kind_word, local, mode_text, rfc3339};
use crate::parse::at::At;
use crate::parse::path::{RemotePath, escaped, join, json_object};
use anyhow::Result;
use quarry_client::Client;
use quarry_common::Code;
use quarry_common::wire::meta::{Attr, FileKind};
use serde_json::{Value, json};
use std::collections::HashMap;
use std::ffi::OsString;
use std::io::Write;

/// List directory contents
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub struct Ls {
    /// Use the long format: permissions, links, owner, group, size and modification time
    #[arg(short)]
    long: bool,
    /// Like -l, but print the owner and group as numbers
    #[arg(short)]
    numeric: bool,
    /// Include names that start with a dot
    #[arg(short)]
    all: bool,
    /// Print human-readable sizes, such as 1.2K or 64M
    #[arg(short = 'h')]
    human: bool,
    /// List subdirectories recursively
    #[arg(short = 'R')]
    recursive: bool,
    /// List directories themselves instead of their contents
    #[arg(short = 'd')]
    directory: bool,
    /// Sort by modification time, newest first
    #[arg(short = 't')]
    time: bool,
    /// Reverse the sort order
    #[arg(short = 'r')]
    reverse: bool,
    /// Sort by size, largest first
    #[arg(short = 'S')]
    size: bool,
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
    /// Its path.
    pub path: Vec<u8>,
    /// Its file type.
    pub kind: FileKind,
    /// Its attributes, unless only names are listed.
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
    pub async fn run(mut self, context: &Context) -> Result<()> {
        self.long |= self.numeric;
        let paths = RemotePath::parse_all(&self.paths)?;
        let mut json = JsonList::new(context.json);
        let listed = context
            .with_client(async |client| self.list(context, client, &paths, &mut json).await)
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
        let owners = match (self.long || context.json) && !self.numeric {
            true => Some(Owners::of(client).await?),
            false => None,
        };
        let owners = owners.as_ref();
        let (mut files, mut directories) = (Vec::new(), Vec::new());
        // The client for each operand, which may be in a snapshot.
        let mut clients: HashMap<Vec<u8>, Client> = HashMap::new();
        let found = for_each(context, paths, async |path| {
            let client = match snapshots_of(path.bytes()) {
                Some(_) => client.clone(),
                None => self.at.client(client, path).await?,
            };
            let line = self.operand(&client, path).await?;
            clients.insert(line.path.clone(), client);
            match line.kind == FileKind::Directory && !self.directory {
                true => directories.push(line),
                false => files.push(line),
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
            operands.sort_by(|a, b| a.path.cmp(&b.path));
            self.sort(operands);
        }
        self.show(context, &files, owners, json)?;
        let headed = paths.len() > 1 || self.recursive;
        let mut first = files.is_empty();
        let mut failures = Failures::new(context.command);
        for operand in directories {
            let client = clients.get(&operand.path).unwrap_or(client);
            let mut waiting = vec![operand.path];
            while let Some(dir) = waiting.pop() {
                let mut lines = Vec::new();
                // Print the entries that were read before a failure.
                let listed = self.directory(context, client, &dir, &mut failures, &mut lines);
                if let Err(error) = listed.await {
                    failures.report(&error);
                    if lines.is_empty() {
                        continue;
                    }
                }
                self.sort(&mut lines);
                if headed && !context.json {
                    self.head(context, &dir, first)?;
                }
                first = false;
                self.show(context, &lines, owners, json)?;
                if self.recursive {
                    let below = lines.iter().rev();
                    let below = below.filter(|line| line.kind == FileKind::Directory);
                    waiting.extend(below.map(|line| line.path.clone()));
                }
            }
        }
        failures.end().and(found)
    }

    /// Looks up an operand. A symbolic link is followed unless it dangles, or `-l` or `-d` is set.
    async fn operand(&self, client: &Client, path: &RemotePath) -> Result<Line> {
        let path = path.bytes();
        if let Some(dir) = snapshots_of(path) {
            return Ok(folder(path, client.stat(dir).await?));
        }
        let followed = match self.long || self.directory {
            true => None,
            false => match client.stat(path).await {
                Err(error) if error.code == Code::NotFound => None,
                found => Some(found?),
            },
        };
        let attr = match followed {
            Some(attr) => attr,
            None => client.lstat(path).await?,
        };
        let target = self.target(client, path, &attr).await?;
        Ok(Line {
            name: path.to_vec(),
            path: path.to_vec(),
            kind: attr.kind,
            attr: Some(attr),
            target,
        })
    }

    async fn target(&self, client: &Client, path: &[u8], attr: &Attr) -> Result<Option<Vec<u8>>> {
        if attr.kind != FileKind::Symlink || !self.long {
            return Ok(None);
        }
        Ok(Some(client.read_link(path).await?))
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
        let with_attrs = self.long || self.time || self.size || context.json;
        let mut entries = client.open_dir(dir, with_attrs).await?;
        let listed = |error: quarry_common::Error| error.context(escaped(dir));
        while let Some(entry) = entries.next().await.map_err(listed)? {
            if entry.name.starts_with(b".") && !self.all {
                continue;
            }
            let path = join(dir, &entry.name);
            let about = match with_attrs {
                true => self.about(client, &path, entry.attr).await,
                false => Ok((None, None)),
            };
            match about {
                Ok((attr, target)) => lines.push(Line {
                    name: entry.name,
                    path,
                    kind: entry.kind,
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
        client: &Client,
        path: &[u8],
        attr: Option<Attr>,
    ) -> Result<(Option<Attr>, Option<Vec<u8>>)> {
        let attr = match attr {
            Some(attr) => attr,
            None => client.lstat(path).await?,
        };
        let target = self.target(client, path, &attr).await?;
        Ok((Some(attr), target))
    }

    /// Sorts lines that arrive in name order. The sorts are stable.
    fn sort(&self, lines: &mut [Line]) {
        if self.size {
            lines.sort_by_key(|line| std::cmp::Reverse(line.attr.as_ref().map(|attr| attr.size)));
        } else if self.time {
            lines.sort_by_key(|line| std::cmp::Reverse(line.attr.as_ref().map(|attr| attr.mtime)));
        }
        if self.reverse {
            lines.reverse();
        }
    }

    fn head(&self, context: &Context, dir: &[u8], first: bool) -> Result<()> {
        let mut out = std::io::stdout().lock();
        if !first {
            out.write_all(b"\n")?;
        }
        out.write_all(&context.name(dir))?;
        Ok(out.write_all(b":\n")?)
    }

    fn show(
        &self,
        context: &Context,
        lines: &[Line],
        owners: Option<&Owners>,
        json: &mut JsonList,
    ) -> Result<()> {
        if context.json {
            for line in lines {
                let (Some(mut value), Some(attr)) = (line.json(), &line.attr) else {
                    continue;
                };
                if let Some(owners) = owners {
                    owners.add_to_json(&mut value, attr);
                }
                json.add(&value)?;
            }
            return Ok(());
        }
        if self.long {
            return show_long(context, lines, owners, self.human);
        }
        let mut out = std::io::BufWriter::new(std::io::stdout().lock());
        for line in lines {
            out.write_all(&context.name(&line.name))?;
            out.write_all(b"\n")?;
        }
        Ok(out.flush()?)
    }
}

/// Prints the `ls -l` or `ls -lh` format. A link count of 0 means unknown and is omitted. Without `owners`,
/// the owner and group are numbers.
///
/// # Errors
/// Standard output cannot be written.
pub fn show_long(
    context: &Context,
    lines: &[Line],
    owners: Option<&Owners>,
    is_human: bool,
) -> Result<()> {
    let known = lines
        .iter()
        .filter_map(|line| Some((line, line.attr.as_ref()?)));
    let size = |attr: &Attr| match is_human {
        true => human(attr.size),
        false => attr.size.to_string(),
    };
    let width = |text: &dyn Fn(&Attr) -> String| {
        let lens = known.clone().map(|(_, attr)| text(attr).len());
        lens.max().unwrap_or(0)
    };
    let links = width(&links_text);
    let uids = width(&|attr| owner_and_group(owners, attr).0);
    let gids = width(&|attr| owner_and_group(owners, attr).1);
    let sizes = known.clone().map(|(_, attr)| size(attr).len());
    let sizes = sizes.max().unwrap_or(0);
    // As in ls(1), the ACL column appears only if some entry has an ACL.
    let has_lists = known.clone().any(|(_, attr)| attr.has_acl);
    let mut out = std::io::BufWriter::new(std::io::stdout().lock());
    for (line, attr) in known {
        let lists = match has_lists {
            true if attr.has_acl => "+",
            true => " ",
            false => "",
        };
        let (user, group) = owner_and_group(owners, attr);
        write!(
            out,
            "{}{lists} {:>links$}{user:<uids$} {group:<gids$} {:>sizes$} {} ",
            mode_text(attr.kind, attr.mode),
            links_text(attr),
            size(attr),
            local(attr.mtime)
        )?;
        out.write_all(&context.name(&line.name))?;
        if let Some(target) = &line.target {
            out.write_all(b" -> ")?;
            out.write_all(&context.name(target))?;
        }
        out.write_all(b"\n")?;
    }
    Ok(out.flush()?)
}

/// The number of links with the space after it.
fn links_text(attr: &Attr) -> String {
    match attr.links {
        0 => String::new(),
        links => format!("{links} "),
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

/// Returns an inode's attributes and symbolic link target as JSON.
pub fn attr_json(path: &[u8], attr: &Attr, target: Option<&[u8]>) -> Value {
    let fields = json!({
        "inode": attr.inode.to_string(),
        "kind": kind_word(attr.kind),
        "mode": format!("{:04o}", attr.mode),
        "uid": attr.uid,
        "gid": attr.gid,
        "size": attr.size,
        "stored": attr.stored,
        "links": attr.links,
        "device": attr.device,
        "mtime": rfc3339(attr.mtime),
        "ctime": rfc3339(attr.ctime),
        "atime": rfc3339(attr.atime),
        "btime": rfc3339(attr.btime),
        "data_version": attr.data_version,
        "has_xattrs": attr.has_xattrs,
        "has_acl": attr.has_acl,
    });
    let mut paths = vec![("path", path)];
    paths.extend(target.map(|target| ("target", target)));
    json_object(&paths, fields)
}

/// A JSON array that is streamed to standard output.
pub struct JsonList {
    wanted: bool,
    begun: bool,
}

impl JsonList {
    /// Writes nothing unless `wanted`.
    pub fn new(wanted: bool) -> JsonList {
        JsonList {
            wanted,
            begun: false,
        }
    }

    /// Writes a value on its own line.
    ///
    /// # Errors
    /// Standard output cannot be written.
    pub fn add(&mut self, value: &Value) -> Result<()> {
        let mut out = std::io::stdout().lock();
        out.write_all(if self.begun { b",\n" } else { b"[\n" })?;
        self.begun = true;
        Ok(serde_json::to_writer(out, value).map_err(std::io::Error::from)?)
    }

    /// Closes the array, or writes an empty one.
    ///
    /// # Errors
    /// Standard output cannot be written.
    pub fn end(&mut self) -> Result<()> {
        if !self.wanted {
            return Ok(());
        }
        let mut out = std::io::stdout().lock();
        out.write_all(if self.begun { b"\n]\n" } else { b"[]\n" })?;
        Ok(out.flush()?)
    }
}
