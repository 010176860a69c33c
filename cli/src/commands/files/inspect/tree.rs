//! `quarry tree`: draws directories as trees.

use crate::commands::for_each;
use crate::context::Context;
use crate::error::Failures;
use crate::files::glob::expand_at;
use crate::output::format::{human, kind_word};
use crate::parse::at::At;
use crate::parse::path::{RemotePath, json_object};
use anyhow::Result;
use quarry_client::{Client, Listing, Step, Walk, WalkDir, WalkEntry};
use quarry_common::wire::meta::FileKind;
use serde_json::json;
use std::ffi::OsString;
use std::io::{BufWriter, Stdout, Write};

/// Draw directories and their contents as trees
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub struct Tree {
    /// Descend at most LEVEL directories
    #[arg(short = 'L', long, value_parser = clap::value_parser!(u32).range(1..))]
    level: Option<u32>,
    /// List only directories
    #[arg(short)]
    directories: bool,
    /// Include names that start with a dot
    #[arg(short)]
    all: bool,
    /// Print sizes in bytes
    #[arg(short)]
    size: bool,
    /// Print human-readable sizes, such as 1.2K or 64M
    #[arg(short = 'h')]
    human: bool,
    /// Print full paths instead of names
    #[arg(short)]
    full_paths: bool,
    /// Omit the totals at the end
    #[arg(long)]
    noreport: bool,
    #[command(flatten)]
    at: At,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    /// Directories in the cluster
    #[arg(default_value = "/", value_name = "DIR")]
    paths: Vec<OsString>,
}

impl Tree {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let paths = RemotePath::parse_all(&self.paths)?;
        let mut drawing = Drawing {
            tree: &self,
            context,
            out: BufWriter::new(std::io::stdout()),
            open: Vec::new(),
            needs_comma: false,
            directories: 0,
            files: 0,
        };
        if context.json {
            drawing.out.write_all(b"[")?;
        }
        let done = context.with_client(async |client| {
            let paths = expand_at(client, &self.at, &paths).await?;
            for_each(context, &paths, async |path| {
                let client = self.at.client(client, path).await?;
                let top = WalkEntry::top(path.bytes(), client.stat(path.bytes()).await?);
                drawing.draw(&client, top).await
            })
            .await
        });
        let done = Box::pin(done).await;
        drawing.end()?;
        done
    }
}

/// The entries of a directory that are shown, each with whether it is the last one.
struct Visible {
    entries: WalkDir,
    all: bool,
    only_directories: bool,
    ahead: Option<WalkEntry>,
    /// The error that ended the listing, held back until the entry before it is drawn.
    failure: Option<quarry_common::Error>,
}

impl Listing for Visible {
    type Entry = quarry_common::Result<(WalkEntry, bool)>;

    async fn next(&mut self) -> quarry_common::Result<Option<Self::Entry>> {
        loop {
            if let Some(error) = self.failure.take() {
                return Err(error);
            }
            let entry = match self.entries.next().await {
                Ok(Some(Ok(entry))) => entry,
                Ok(Some(Err(error))) => return Ok(Some(Err(error))),
                Ok(None) => return Ok(self.ahead.take().map(|last| Ok((last, true)))),
                Err(error) => match self.ahead.take() {
                    Some(last) => {
                        self.failure = Some(error);
                        return Ok(Some(Ok((last, true))));
                    }
                    None => return Err(error),
                },
            };
            let is_shown = (self.all || !entry.name.starts_with(b"."))
                && (!self.only_directories || entry.attr.kind == FileKind::Directory);
            if is_shown && let Some(previous) = self.ahead.replace(entry) {
                return Ok(Some(Ok((previous, false))));
            }
        }
    }
}

struct Drawing<'a> {
    tree: &'a Tree,
    context: &'a Context,
    out: BufWriter<Stdout>,
    /// For each directory that the walk is in, whether it is the last entry of its parent.
    open: Vec<bool>,
    needs_comma: bool,
    directories: u64,
    files: u64,
}

impl Drawing<'_> {
    async fn draw(&mut self, client: &Client, top: WalkEntry) -> Result<()> {
        let Some(top) = self.entry(client, top, true).await? else {
            return Ok(());
        };
        let mut walk = Walk::new(top);
        let mut failures = Failures::new(self.context.command);
        while let Some(step) = walk.next().await {
            let listed = match step {
                Step::Entry(Ok((entry, is_last))) => {
                    if let Some(directory) = self.entry(client, entry, is_last).await? {
                        walk.enter(directory);
                    }
                    Ok(())
                }
                Step::Entry(Err(error)) => Err(error),
                Step::Leave(_, listed) => {
                    self.leave()?;
                    listed
                }
            };
            if let Err(error) = listed {
                self.out.flush()?;
                failures.report(&error.into());
            }
        }
        failures.end()
    }

    /// Draws one entry. Returns its listing if it is a directory to descend into.
    async fn entry(
        &mut self,
        client: &Client,
        entry: WalkEntry,
        is_last: bool,
    ) -> Result<Option<Visible>> {
        let target = match entry.attr.kind {
            FileKind::Symlink => Some(client.read_link_inode(entry.attr.inode).await?),
            _ => None,
        };
        let is_directory = entry.attr.kind == FileKind::Directory;
        let descends = is_directory
            && self
                .tree
                .level
                .is_none_or(|level| self.open.len() < level as usize);
        if is_directory {
            self.directories += 1
        } else {
            self.files += 1
        }
        if self.context.json {
            self.json(&entry, target.as_deref(), descends)?
        } else {
            self.line(&entry, target.as_deref(), is_last)?
        }
        if !descends {
            return Ok(None);
        }
        self.open.push(is_last);
        Ok(Some(Visible {
            entries: WalkDir::new(client, entry),
            all: self.tree.all,
            only_directories: self.tree.directories,
            ahead: None,
            failure: None,
        }))
    }

    fn line(&mut self, entry: &WalkEntry, target: Option<&[u8]>, is_last: bool) -> Result<()> {
        let tree = self.tree;
        let out = &mut self.out;
        for was_last in self.open.iter().skip(1) {
            write!(out, "{}", if *was_last { "    " } else { "│   " })?;
        }
        if !self.open.is_empty() {
            write!(out, "{}", if is_last { "└── " } else { "├── " })?;
        }
        if tree.human {
            write!(out, "[{:>4}]  ", human(entry.attr.size))?;
        } else if tree.size {
            write!(out, "[{:>11}]  ", entry.attr.size)?;
        }
        let name = if tree.full_paths || self.open.is_empty() { &entry.path } else { &entry.name };
        out.write_all(&self.context.name(name))?;
        if let Some(target) = target {
            out.write_all(b" -> ")?;
            out.write_all(&self.context.name(target))?;
        }
        out.write_all(b"\n")?;
        if self.context.terminal {
            out.flush()?;
        }
        Ok(())
    }

    /// Writes an object. That of a directory stays open for its contents.
    fn json(&mut self, entry: &WalkEntry, target: Option<&[u8]>, descends: bool) -> Result<()> {
        let mut names = vec![("name", &entry.name[..]), ("path", &entry.path[..])];
        names.extend(target.map(|target| ("target", target)));
        let fields = json!({ "kind": kind_word(entry.attr.kind), "size": entry.attr.size });
        let mut text = json_object(&names, fields).to_string();
        if descends {
            text.pop();
            text.push_str(",\"contents\":[");
        }
        write!(
            self.out,
            "{}\n{text}",
            if self.needs_comma { "," } else { "" }
        )?;
        self.needs_comma = !descends;
        Ok(())
    }

    fn leave(&mut self) -> Result<()> {
        self.open.pop();
        self.needs_comma = true;
        if self.context.json {
            self.out.write_all(b"]}")?;
        }
        Ok(())
    }

    fn end(mut self) -> Result<()> {
        while !self.open.is_empty() {
            self.leave()?;
        }
        let count = |count, one, many| format!("{count} {}", if count == 1 { one } else { many });
        if self.context.json {
            self.out.write_all(b"\n]\n")?;
        } else if !self.tree.noreport && self.directories + self.files > 0 {
            write!(
                self.out,
                "\n{}",
                count(self.directories, "directory", "directories")
            )?;
            if !self.tree.directories {
                write!(self.out, ", {}", count(self.files, "file", "files"))?;
            }
            writeln!(self.out)?;
        }
        Ok(self.out.flush()?)
    }
}
