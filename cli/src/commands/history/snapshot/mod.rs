//! `quarry snapshot`: commands that manage directory snapshots.

pub mod diff;
mod restore;

use crate::context::Context;
use crate::output::format::{human, local_rounded_up, rfc3339};
use crate::output::table::Table;
use crate::parse::at::until;
use crate::parse::path::{RemotePath, escaped, json_object};
use anyhow::Result;
use clap::Subcommand;
use quarry_client::Client;
use quarry_common::Code;
use quarry_common::note;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Snapshot as Taken, SnapshotChange};
use serde_json::{Value, json};
use std::ffi::OsString;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;

/// Create, list, compare and restore snapshots of directories
///
/// A snapshot is an atomic, point-in-time view of a directory tree. Creating one takes constant time, and it uses space
/// only for data that changes afterwards. Read it under DIR/.snapshot/NAME from any command or mount, or with --at
/// NAME.
///
/// A directory keeps its snapshots when it is renamed or moved. To remove a directory that has snapshots, use 'quarry
/// rm -r --snapshots', which deletes them too.
#[derive(Debug, clap::Args)]
pub struct Snapshot {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Take a snapshot of a directory
    Create {
        /// Directory in the cluster that you own
        dir: OsString,
        /// Snapshot name [default: the current time, such as 2026-11-20T10-00-05]
        name: Option<OsString>,
    },
    /// List the snapshots of a directory, oldest first
    ///
    /// If it has none, this lists those of the directories above it, except with --json.
    List {
        /// Include the snapshots of the directories above, which --at also uses
        #[arg(short, long)]
        all: bool,
        /// Directory in the cluster
        dir: OsString,
    },
    /// Delete snapshots and the data that only they reference
    Delete {
        /// Directory in the cluster that you own
        dir: OsString,
        /// Snapshot names
        #[arg(required = true)]
        names: Vec<OsString>,
    },
    /// Rename a snapshot
    ///
    /// A schedule never deletes a snapshot that you have renamed.
    Rename {
        /// Directory in the cluster that you own
        dir: OsString,
        /// Current name
        name: OsString,
        /// New name
        new: OsString,
    },
    /// Protect a snapshot from deletion until the hold is released
    Hold {
        /// Directory in the cluster that you own
        dir: OsString,
        /// Snapshot name
        name: OsString,
        /// Label of the hold, such as its owner or reason
        #[arg(default_value = "user")]
        word: String,
        /// Release the hold
        #[arg(long)]
        release: bool,
    },
    /// Protect a snapshot from deletion until a given time
    ///
    /// A lock applies to all users and cannot be removed or shortened. Users who are not admins can lock a snapshot for
    /// at most 30 days from now, and can extend the lock later.
    Lock {
        /// Directory in the cluster that you own
        dir: OsString,
        /// Snapshot name
        name: OsString,
        /// End of the lock: a time such as 2027-01-01 or 2027-01-01T10:00, or a duration from now such as 30d or 6mo
        #[arg(long, value_name = "TIME")]
        until: String,
    },
    Diff(diff::Diff),
    Restore(restore::Restore),
}

impl Snapshot {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::Create { dir, name } => create(context, &dir, name).await,
            Action::List { dir, all } => list(context, &dir, all).await,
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
                let hold =
                    if release { SnapshotChange::LetGo(word) } else { SnapshotChange::Hold(word) };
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

/// Changes the snapshot with exactly this name, which is never parsed as a time.
async fn change(client: &Client, dir: &RemotePath, name: &[u8], to: SnapshotChange) -> Result<()> {
    let named = quarry_client::SnapshotSelector::named(name);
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
                // Another snapshot was taken in the same second.
                Err(error) if error.code == Code::Exists => number += 1,
                taken => return Ok(taken?),
            }
        }
    };
    let taken = context.with_client(take).await?;
    if context.json {
        context.print_json(&value(&taken))
    } else {
        let mut out = std::io::stdout().lock();
        out.write_all(&context.name(&taken.name))?;
        Ok(out.write_all(b"\n")?)
    }
}

/// Formats a time as a name, without the colons that some file systems refuse.
pub fn default_name(now: &jiff::ZonedDateTime) -> Vec<u8> {
    now.strftime("%Y-%m-%dT%H-%M-%S").to_string().into_bytes()
}

async fn list(context: &Context, dir: &OsString, with_inherited: bool) -> Result<()> {
    let dir = RemotePath::parse(dir)?;
    let ask = async |client: &Client| {
        // With --all, the path may be a file or may have been deleted.
        if !with_inherited {
            client.snapshots(dir.bytes()).await?;
        }
        Ok(client.snapshots_above(dir.trimmed()).await?)
    };
    let mut levels = context.with_client(ask).await?;
    if !with_inherited && (context.json || !levels[0].1.is_empty()) {
        let above = levels.drain(1..).find(|(_, all)| !all.is_empty());
        if let Some((above, _)) = above.filter(|_| !context.json) {
            note!("{} has snapshots too: --all lists them", escaped(above));
        }
    }
    let all = levels
        .iter()
        .flat_map(|(of, all)| all.iter().map(move |one| (*of, one)));
    let mut all: Vec<(&[u8], &Taken)> = all.collect();
    all.sort_by_key(|(_, one)| one.at);
    if context.json {
        let values = all
            .iter()
            .map(|(of, one)| json_object(&[("directory", of)], value(one)));
        return context.print_json(&values.collect());
    }
    if all.is_empty() {
        note!(
            "{0}: has no snapshots: take one with 'quarry snapshot create {0}'",
            dir.shown()
        );
        return Ok(());
    }
    let mut table = Table::new(&["name", "taken", "size", "files", ""], &[2, 3]);
    for (of, one) in all {
        table.row(vec![
            escaped(&one.name),
            local_rounded_up(one.taken_at()),
            human(one.bytes),
            one.files.to_string(),
            notes(one, Some(of).filter(|of| *of != dir.trimmed())),
        ]);
    }
    context.print(&table.text())
}

/// The directory of a snapshot if that is one `above`, and what keeps the snapshot from being deleted.
fn notes(one: &Taken, above: Option<&[u8]>) -> String {
    let mut notes = Vec::from_iter(above.map(|dir| format!("of {}", escaped(dir))));
    if one.locked_until > Nanos::now() {
        notes.push(format!(
            "locked until {}",
            local_rounded_up(one.locked_until)
        ));
    }
    if !one.holds.is_empty() {
        notes.push(format!("held by {}", one.holds.join(", ")));
    }
    notes.join("; ")
}

/// The JSON form of a snapshot.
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
