//! `quarry snapshot diff`.

use crate::commands::ls::{JsonList, attr_json};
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

/// Show what differs between two snapshots of a directory, or one and the present
///
/// A line for each thing: + created, - deleted, M modified, R renamed; its kind as in 'ls -l'; its size before and after; its path in the
/// directory. It takes as long as there are changes, however much is there.
#[derive(Debug, clap::Args)]
pub struct Diff {
    /// A directory of the cluster
    dir: OsString,
    /// The older snapshot: a name or a time
    older: OsString,
    /// The newer one [default: the directory as it is]
    newer: Option<OsString>,
}

impl Diff {
    /// Runs it.
    ///
    /// # Errors
    /// What the cluster says.
    pub async fn run(self, context: &Context) -> Result<()> {
        let dir = RemotePath::parse(&self.dir)?;
        let older = wanted(&self.older)?;
        let newer = self.newer.as_deref().map(wanted).transpose()?;
        let compare = async |client: &Client| {
            let older = client.snapshot(dir.bytes(), &older).await?;
            let newer = match &newer {
                Some(newer) => Some(client.snapshot(dir.bytes(), newer).await?),
                None => None,
            };
            Ok(client.diff(&older, newer.as_ref()).await?)
        };
        let found = context.with_client(compare).await?;
        if context.json {
            let mut list = JsonList::new(true);
            for one in &found {
                list.add(&value(one))?;
            }
            return list.end();
        }
        let mut out = std::io::BufWriter::new(std::io::stdout().lock());
        for one in &found {
            write!(out, "{} ", line(one))?;
            if let Some(from) = &one.from {
                out.write_all(&context.name(from))?;
                out.write_all(b" -> ")?;
            }
            out.write_all(&context.name(&one.path))?;
            out.write_all(b"\n")?;
        }
        Ok(out.flush()?)
    }
}

/// What comes before the path.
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

fn value(one: &Difference) -> Value {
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
