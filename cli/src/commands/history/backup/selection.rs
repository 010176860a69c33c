//! `quarry backup create --dry-run`: shows what the patterns leave out, and how much remains.

use crate::context::Context;
use crate::error::{Failures, Incomplete};
use crate::output::format::{counted, human, kind_word};
use crate::parse::path::{escaped, join, json_object};
use anyhow::Result;
use quarry_client::{Client, Step, Walk, WalkDir, WalkEntry};
use quarry_common::Code;
use quarry_common::filter::Filter;
use quarry_common::wire::meta::FileKind;
use serde_json::json;

/// Prints the entries below `dir` that `filter` excludes, and the totals of the others.
///
/// # Errors
/// Cluster errors; [`Incomplete`] if a directory may not be read.
pub async fn print(context: &Context, client: &Client, dir: &[u8], filter: &Filter) -> Result<()> {
    let top = WalkEntry::top(dir, client.stat(dir).await?);
    let top_len = join(dir, b"").len();
    let mut walk = Walk::new(WalkDir::new(client, top));
    let mut failures = Failures::new(context.command);
    let mut files = 0;
    let mut directories = 0;
    let mut bytes = 0u64;
    let mut excluded = Vec::new();
    while let Some(step) = walk.next().await {
        let entry = match step {
            Step::Entry(Ok(entry)) => entry,
            Step::Leave(_, Ok(())) => continue,
            Step::Entry(Err(error)) | Step::Leave(_, Err(error)) => {
                match error.code {
                    Code::AccessDenied => failures.report(&error.into()),
                    // Without a snapshot, entries can be removed during the walk.
                    Code::NotFound | Code::Stale => {}
                    _ => return Err(error.into()),
                }
                continue;
            }
        };
        let path = &entry.path[top_len - 1..];
        let kind = entry.attr.kind;
        let is_directory = kind == FileKind::Directory;
        if filter.excludes(&path[1..], is_directory) {
            if context.json {
                let fields = json!({ "kind": kind_word(kind) });
                excluded.push(json_object(&[("path", path)], fields));
            } else {
                let slash = if is_directory { "/" } else { "" };
                context.print(&format!("exclude  {}{slash}\n", escaped(path)))?;
            }
        } else if is_directory {
            directories += 1;
            walk.enter(WalkDir::new(client, entry));
        } else {
            files += 1;
            if kind == FileKind::File {
                bytes = bytes.saturating_add(entry.attr.size);
            }
        }
    }
    if context.json {
        context.print_json(&json!({
            "dry_run": true,
            "files": files,
            "directories": directories,
            "bytes": bytes,
            "excluded": excluded,
        }))?
    } else {
        context.print(&format!(
            "dry run: the backup would have {}, {}, {}\n",
            counted(files, "file", "files"),
            counted(directories, "directory", "directories"),
            human(bytes)
        ))?
    }
    failures.end().map_err(|_| Incomplete.into())
}
