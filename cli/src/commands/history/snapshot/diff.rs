//! `quarry snapshot diff`: lists the changes between two snapshots.

use crate::commands::files::inspect::ls::{JsonList, attr_json};
use crate::context::Context;
use crate::output::format::{human, kind_letter};
use crate::parse::at::wanted;
use crate::parse::path::{RemotePath, json_object};
use anyhow::Result;
use quarry_client::{Change, Client, Difference};
use quarry_common::wire::meta::{Attr, FileKind};
use serde_json::{Value, json};
use std::ffi::OsString;
use std::io::Write;

/// Show the changes between two snapshots, or since a snapshot
///
/// Each line shows the change (+ created, - deleted, M modified, R renamed), the file type as in 'ls -l', the size
/// before and after, and the path relative to the directory. The run time depends on the number of changes, not on the
/// size of the directory.
///
/// With a snapshot of a directory above, the command walks the tree, and shows a rename as a deletion and a creation.
#[derive(Debug, clap::Args)]
pub struct Diff {
    /// Directory in the cluster
    dir: OsString,
    /// Older snapshot, by name or time
    older: OsString,
    /// Newer snapshot [default: the current state of the directory]
    newer: Option<OsString>,
}

impl Diff {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn run(self, context: &Context) -> Result<()> {
        let dir = RemotePath::parse(&self.dir)?;
        let older = wanted(&self.older)?;
        let newer = self.newer.as_deref().map(wanted).transpose()?;
        let compare = async |client: &Client| {
            let older = client.locate_snapshot(dir.trimmed(), &older).await?;
            let newer = match &newer {
                Some(newer) => Some(client.locate_snapshot(dir.trimmed(), newer).await?),
                None => None,
            };
            Ok(client
                .diff_path(dir.trimmed(), &older, newer.as_ref())
                .await?)
        };
        print(context, &context.with_client(compare).await?)
    }
}

/// Prints changes as lines or as JSON.
pub(super) fn print(context: &Context, found: &[Difference]) -> Result<()> {
    if context.json {
        let mut list = JsonList::new(true);
        for one in found {
            list.add(&value(one))?;
        }
        return list.end();
    }
    let mut out = std::io::BufWriter::new(std::io::stdout().lock());
    for one in found {
        write_line(context, &mut out, one)?;
    }
    Ok(out.flush()?)
}

/// Writes one change as a line of text.
pub fn write_line(
    context: &Context,
    out: &mut impl Write,
    one: &Difference,
) -> std::io::Result<()> {
    write!(out, "{} ", line(one))?;
    if let Some(from) = &one.from {
        out.write_all(&context.name(from))?;
        out.write_all(b" -> ")?;
    }
    out.write_all(&context.name(&one.path))?;
    out.write_all(b"\n")
}

/// The columns before the path.
fn line(one: &Difference) -> String {
    let letter = match one.change {
        Change::Created => '+',
        Change::Deleted => '-',
        Change::Modified => 'M',
        Change::Renamed => 'R',
    };
    let kind = one.new.as_ref().or(one.old.as_ref());
    let kind = kind.map_or('?', |attr| kind_letter(attr.kind));
    let size = |attr: &Option<Attr>| match attr {
        Some(attr) if attr.kind != FileKind::Directory => human(attr.size),
        _ => String::new(),
    };
    format!(
        "{letter} {kind} {:>5} {:>5}",
        size(&one.old),
        size(&one.new)
    )
}

/// One change as JSON.
pub fn value(one: &Difference) -> Value {
    let change = match one.change {
        Change::Created => "created",
        Change::Deleted => "deleted",
        Change::Modified => "modified",
        Change::Renamed => "renamed",
    };
    let mut fields = json!({ "change": change });
    for (key, path, attr) in [
        ("old", one.from.as_ref().unwrap_or(&one.path), &one.old),
        ("new", &one.path, &one.new),
    ] {
        if let Some(attr) = attr {
            fields[key] = attr_json(path, attr, None);
        }
    }
    let mut paths = vec![("path", &one.path[..])];
    paths.extend(one.from.as_deref().map(|from| ("from", from)));
    json_object(&paths, fields)
}
