//! `quarry snapshot`.

mod diff;
mod restore;

use crate::context::Context;
use crate::output::format::{human, local, rfc3339};
use crate::output::table::Table;
use crate::parse::at::until;
use crate::parse::path::{RemotePath, json_object};
use anyhow::Result;
use clap::Subcommand;
use quarry_client::Client;
use quarry_common::Code;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Snapshot as Taken, SnapshotChange};
use serde_json::{Value, json};
use std::ffi::OsString;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;

/// Snapshots of directories: take, list, compare, restore
///
/// A snapshot shows a directory with all that is below it exactly as it was between two operations. Taking one takes the same time
/// for a directory of any size; it needs room only for what is changed afterwards. It is read under DIR/.snapshot/NAME, by every command and mount,
/// or with --at NAME.
///
/// A directory that is renamed or moved keeps its snapshots. One that has snapshots is removed only with them: 'quarry rm -r --snapshots'.
#[derive(Debug, clap::Args)]
pub struct Snapshot {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Take a snapshot of a directory
    Create {
        /// A directory of the cluster that you own
        dir: OsString,
        /// Its name [default: the time, as in 2026-11-20T10-00-05]
        name: Option<OsString>,
    },
    /// List the snapshots of a directory, the oldest first
    List {
        /// A directory of the cluster
        dir: OsString,
    },
    /// Delete snapshots; what only they show is gone then
    Delete {
        /// A directory of the cluster that you own
        dir: OsString,
        /// Their names
        #[arg(required = true)]
        names: Vec<OsString>,
    },
    /// Give a snapshot another name
    Rename {
        /// A directory of the cluster that you own
        dir: OsString,
        /// The name that it has
        name: OsString,
        /// The one that it gets
        new: OsString,
    },
    /// Keep a snapshot from being deleted until whoever holds it lets it go
    Hold {
        /// A directory of the cluster that you own
        dir: OsString,
        /// The name of the snapshot
        name: OsString,
        /// Who holds it, or why
        #[arg(default_value = "user")]
        word: String,
        /// Let it go
        #[arg(long)]
        release: bool,
    },
    /// Keep a snapshot from being deleted before a time, by anybody; that is never taken back
    ///
    /// Who is no admin can lock it for 30 days from now at most, and again later.
    Lock {
        /// A directory of the cluster that you own
        dir: OsString,
        /// The name of the snapshot
        name: OsString,
        /// 2027-01-01, 2027-01-01T10:00, or 30d from now on
        #[arg(long, value_name = "TIME")]
        until: String,
    },
    Diff(diff::Diff),
    Restore(restore::Restore),
}

impl Snapshot {
    /// Runs it.
    ///
    /// # Errors
    /// What the cluster says.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::Create { dir, name } => create(context, &dir, name).await,
            Action::List { dir } => list(context, &dir).await,
            Action::Delete { dir, names } => {
                let dir = RemotePath::parse(&dir)?;
                let delete = async |client: &Client| {
                    for name in &names {
                        change(client, &dir, name.as_bytes(), SnapshotChange::Delete).await?;
                    }
                    Ok(())
                };
                context.with_client(delete).await
            }
            Action::Rename { dir, name, new } => {
                let to = SnapshotChange::Rename(new.as_bytes().to_vec());
                change_one(context, &dir, &name, to).await
            }
            Action::Hold {
                dir,
                name,
                word,
                release,
            } => {
                let hold = match release {
                    true => SnapshotChange::LetGo(word),
                    false => SnapshotChange::Hold(word),
                };
                change_one(context, &dir, &name, hold).await
            }
            Action::Lock {
                dir,
                name,
                until: time,
            } => {
                let lock = SnapshotChange::LockUntil(until(&time)?);
                change_one(context, &dir, &name, lock).await
            }
            Action::Diff(diff) => diff.run(context).await,
            Action::Restore(restore) => Box::pin(restore.run(context)).await,
        }
    }
}

async fn change_one(
    context: &Context,
    dir: &OsString,
    name: &OsString,
    to: SnapshotChange,
) -> Result<()> {
    let dir = RemotePath::parse(dir)?;
    let work = async |client: &Client| change(client, &dir, name.as_bytes(), to).await;
    context.with_client(work).await
}

/// Changes the snapshot of exactly that name: a time never means one here.
async fn change(client: &Client, dir: &RemotePath, name: &[u8], to: SnapshotChange) -> Result<()> {
    let named = quarry_client::SnapshotWanted::named(name);
    let snapshot = client.snapshot(dir.bytes(), &named).await?;
    Ok(client.change_snapshot(&snapshot, to).await?)
}

async fn create(context: &Context, dir: &OsString, name: Option<OsString>) -> Result<()> {
    let dir = RemotePath::parse(dir)?;
    let take = async |client: &Client| {
        if let Some(name) = &name {
            return Ok(client.take_snapshot(dir.bytes(), name.as_bytes()).await?);
        }
        let name = default_name(&jiff::ZonedDateTime::now());
        let mut number = 1;
        loop {
            let numbered = match number {
                1 => name.clone(),
                _ => [&name[..], format!("-{number}").as_bytes()].concat(),
            };
            match client.take_snapshot(dir.bytes(), &numbered).await {
                // Another one of this second.
                Err(error) if error.code == Code::Exists => number += 1,
                taken => return Ok(taken?),
            }
        }
    };
    let taken = context.with_client(take).await?;
    match context.json {
        true => context.print_json(&value(&taken)),
        false => {
            let mut out = std::io::stdout().lock();
            out.write_all(&context.name(&taken.name))?;
            Ok(out.write_all(b"\n")?)
        }
    }
}

/// A time that is a name everywhere, also where a name has no colon.
pub fn default_name(now: &jiff::ZonedDateTime) -> Vec<u8> {
    now.strftime("%Y-%m-%dT%H-%M-%S").to_string().into_bytes()
}

async fn list(context: &Context, dir: &OsString) -> Result<()> {
    let dir = RemotePath::parse(dir)?;
    let ask = async |client: &Client| Ok(client.snapshots(dir.bytes()).await?);
    let all = context.with_client(ask).await?;
    if context.json {
        return context.print_json(&all.iter().map(value).collect());
    }
    if all.is_empty() {
        eprintln!(
            "{0}: has no snapshots: 'quarry snapshot create {0}' takes one",
            dir.shown()
        );
        return Ok(());
    }
    let mut table = Table::new(&["name", "taken", "size", "files", ""], &[2, 3]);
    for one in &all {
        table.row(vec![
            crate::parse::path::escaped(&one.name),
            local(one.taken_at()),
            human(one.bytes),
            one.files.to_string(),
            notes(one),
        ]);
    }
    context.print(&table.text())
}

/// What keeps a snapshot from being deleted.
fn notes(one: &Taken) -> String {
    let mut notes = Vec::new();
    if one.locked_until > Nanos::now() {
        notes.push(format!("locked until {}", local(one.locked_until)));
    }
    if !one.holds.is_empty() {
        notes.push(format!("held by {}", one.holds.join(", ")));
    }
    notes.join("; ")
}

/// A snapshot for programs.
pub fn value(one: &Taken) -> Value {
    let locked = (one.locked_until > Nanos(0)).then(|| rfc3339(one.locked_until));
    let fields = json!({
        "version": one.at,
        "taken": rfc3339(one.taken_at()),
        "bytes": one.bytes,
        "files": one.files,
        "directories": one.directories,
        "holds": one.holds,
        "locked_until": locked,
    });
    json_object(&[("name", &one.name)], fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_name_sorts_by_time_and_is_a_name() {
        let now = "2026-11-20T09:05:07+01:00[Europe/Berlin]".parse().unwrap();
        assert_eq!(default_name(&now), b"2026-11-20T09-05-07");
    }
}
