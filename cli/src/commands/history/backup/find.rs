//! `quarry backup find`: lists the versions of matching entries, and the backups that hold them.

use super::choice::Choice;
use super::place::{Password, Target};
use crate::commands::files::inspect::ls::JsonList;
use crate::context::Context;
use crate::error::{Failures, UsageError};
use crate::output::format::{human, kind_word, local, rfc3339};
use crate::output::table::Table;
use crate::parse::path::{escaped, json_object};
use anyhow::{Result, anyhow};
use quarry_backup::format::entry::{Entry, Node};
use quarry_backup::repository::blobs::Blobs;
use quarry_backup::repository::series::Backup;
use quarry_backup::repository::{ListedBackup, Repository};
use quarry_backup::search::Search;
use quarry_common::filter::Filter;
use quarry_common::note;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

const HEAD: [&str; 7] = [
    "path",
    "size",
    "modified",
    "backups",
    "first",
    "last",
    "directory",
];

/// Find the backups that hold a file
///
/// Prints one line for each version of a matching entry, with the first and the last backup that hold it. To get a
/// version back, run 'quarry backup restore TARGET:ID PATH DEST'.
#[derive(Debug, clap::Args)]
pub struct Find {
    /// Match upper and lower case alike
    #[arg(short, long)]
    ignore_case: bool,
    #[command(flatten)]
    password: Password,
    /// Backup repository; append :ID to search one backup [default: all]
    target: OsString,
    /// Names, or patterns as for --exclude: '*.pdf' matches at any depth, and '/anna/*.pdf' starts at the directory that
    /// was backed up
    #[arg(required = true, value_name = "PATTERN")]
    patterns: Vec<OsString>,
}

impl Find {
    /// Runs the command.
    ///
    /// # Errors
    /// Repository errors; [`crate::error::Reported`] if a part of a backup cannot be read.
    pub async fn run(self, context: &Context) -> Result<()> {
        let target = Target::parse(&self.target);
        let filter = self.filter()?;
        let mut failures = Failures::new(context.command);
        let mut list = JsonList::new(context.json);
        let mut table = None;
        let work = async |repository: Arc<Repository>| {
            let backups = backups(&target, &repository, &mut failures).await?;
            let blobs = Arc::new(Blobs::load(&repository).await?);
            let show = |path: &[u8], entry: &Entry, backups: &[Backup]| {
                if context.json {
                    return list.add(&value(path, entry, backups));
                }
                let table = table.get_or_insert_with(|| Table::new(&HEAD, &[1, 3]));
                table.row(row(path, entry, backups));
                Ok(())
            };
            let searched = search(&blobs, &filter, &backups, &mut failures, show).await;
            searched.and(list.end())
        };
        target.open(context, &self.password, work).await?;
        match table {
            Some(table) => context.print(&table.text())?,
            None if context.json => {}
            None => note!(
                "nothing found: a pattern matches whole names, as '*report*' does, and / is the directory that was backed up"
            ),
        }
        failures.end()
    }

    fn filter(&self) -> Result<Filter> {
        let mut filter = Filter::default();
        for pattern in &self.patterns {
            let rule = [b"- ", pattern.as_bytes()].concat();
            filter.add(&rule, false);
            // A name such as 'scan[1].pdf' also finds itself.
            let mut literal = Vec::new();
            for byte in &rule {
                literal.extend(br"[\".contains(byte).then_some(b'\\'));
                literal.push(*byte);
            }
            if literal != rule {
                filter.add(&literal, false);
            }
        }
        if filter.is_empty() {
            return Err(
                UsageError::new("the pattern has no name: use '*' to find everything").into(),
            );
        }
        Ok(if self.ignore_case { filter.ignoring_case() } else { filter })
    }
}

/// The backups to search, ordered by directory and then by the time of their snapshots.
async fn backups(
    target: &Target,
    repository: &Arc<Repository>,
    failures: &mut Failures,
) -> Result<Vec<Backup>> {
    if target.backup().is_ok() {
        return Ok(vec![Choice::default().find(target, repository).await?]);
    }
    let mut all = Vec::new();
    for ListedBackup { id, manifest } in repository.backups().await? {
        match manifest {
            Ok(manifest) => all.push((id, manifest)),
            Err(error) => failures.report(&anyhow!("cannot search backup {id}: {error}")),
        }
    }
    all.sort_by_cached_key(|(_, one)| (one.path.clone(), one.cluster, one.snapshot.at));
    Ok(all)
}

/// Calls `show` with each version of each match, and with the backups that hold it.
async fn search(
    blobs: &Arc<Blobs>,
    filter: &Filter,
    backups: &[Backup],
    failures: &mut Failures,
    mut show: impl FnMut(&[u8], &Entry, &[Backup]) -> Result<()>,
) -> Result<()> {
    for series in backups.chunk_by(|(_, a), (_, b)| a.path == b.path && a.cluster == b.cluster) {
        let mut search = Search::new(blobs, filter, series.iter().map(|(_, one)| &one.root));
        while let Some(searched) = search.next().await? {
            for (run, error) in searched.unreadable {
                let first = &series[run.start].0;
                let last = &series[run.end - 1].0;
                let path = escaped(&searched.path);
                failures.report(&anyhow!(
                    "cannot search {path} in backups {first} to {last}: {error}"
                ));
            }
            for (path, versions) in searched.found {
                for (run, entry) in versions {
                    show(&path, &entry, &series[run])?;
                }
            }
        }
    }
    Ok(())
}

fn size(entry: &Entry) -> u64 {
    match &entry.node {
        Node::Directory { below, .. } => below.bytes,
        _ => entry.attr().size,
    }
}

fn row(path: &[u8], entry: &Entry, backups: &[Backup]) -> Vec<String> {
    let is_directory = matches!(entry.node, Node::Directory { .. });
    vec![
        escaped(path) + if is_directory { "/" } else { "" },
        human(size(entry)),
        local(entry.mtime),
        backups.len().to_string(),
        backups[0].0.to_string(),
        backups[backups.len() - 1].0.to_string(),
        escaped(&backups[0].1.path),
    ]
}

fn value(path: &[u8], entry: &Entry, backups: &[Backup]) -> Value {
    let fields = json!({
        "kind": kind_word(entry.attr().kind),
        "size": size(entry),
        "mtime": rfc3339(entry.mtime),
        "backups": backups.iter().map(|(id, _)| id.as_str()).collect::<Value>(),
    });
    json_object(&[("path", path), ("directory", &backups[0].1.path)], fields)
}
