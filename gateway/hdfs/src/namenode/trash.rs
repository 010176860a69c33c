//! Hadoop's trash: the checks of a move into it, and the emptier.
//!
//! Clients move entries to `.Trash/Current` in their home directory. The emptier renames that to a checkpoint, which is
//! named after its time, and deletes old checkpoints. It always acts as the owner of the home directory.

use super::{attributes, names, paths, safe_mode};
use crate::call::Call;
use crate::error::{Class, Result};
use crate::gateway::Gateway;
use crate::proto::FsAction;
use quarry_client::{Client, Listing, Step, Walk, WalkDir, WalkEntry};
use quarry_common::byte_path::join;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{FileKind, Read, ReadReply, RenameMode};
use std::sync::Arc;
use std::time::Duration;

/// The parents of home directories: Hadoop's and Quarry's.
const HOMES: [&[u8]; 2] = [b"/user", b"/home"];

/// Refuses a tree that the caller could not delete. The move itself checks the top's own name.
pub(super) async fn check_deletable(call: &Call, path: &[u8]) -> Result<()> {
    let client = &call.client;
    let Some(top) = directory(client, path).await? else {
        return Ok(());
    };
    if let ReadReply::Settled(dirs) = client
        .read(Read::Settled {
            dir: top.attr.inode,
        })
        .await?
        && dirs.iter().any(|dir| dir.snapshots)
    {
        return Err(Class::Snapshot.error(format!(
            "cannot delete {}: it has snapshots",
            names::to_hadoop(path)
        )));
    }
    if !check_entries_removable(client, &top).await? {
        return Ok(());
    }
    let mut walk = Walk::new(WalkDir::new(client, top));
    while let Some(step) = walk.next().await {
        match step {
            Step::Entry(entry) => {
                let entry = entry?;
                if check_entries_removable(client, &entry).await? {
                    walk.enter(WalkDir::new(client, entry));
                }
            }
            Step::Leave(_, listed) => listed?,
        }
    }
    Ok(())
}

/// Returns whether this is a directory with entries.
async fn check_entries_removable(client: &Client, entry: &WalkEntry) -> Result<bool> {
    let has_entries = entry.attr.kind == FileKind::Directory && entry.attr.size > 0;
    if has_entries {
        attributes::require(
            client,
            &names::to_hadoop(&entry.path),
            &entry.attr,
            FsAction::PermAll,
        )
        .await?;
    }
    Ok(has_entries)
}

/// Does not follow a symbolic link.
async fn directory(client: &Client, path: &[u8]) -> Result<Option<WalkEntry>> {
    let attr = paths::if_present(client.lstat(path).await)?;
    Ok(attr
        .filter(|attr| attr.kind == FileKind::Directory)
        .map(|attr| WalkEntry::top(path, attr)))
}

async fn subdirectories(client: &Client, path: &[u8]) -> Result<Vec<WalkEntry>> {
    let mut found = Vec::new();
    if let Some(top) = directory(client, path).await? {
        let mut listing = WalkDir::new(client, top);
        while let Some(entry) = listing.next().await? {
            found.extend(Some(entry?).filter(|entry| entry.attr.kind == FileKind::Directory));
        }
    }
    Ok(found)
}

/// Empties the trashes until it is dropped. Only the first of the live gateways does the work.
pub(crate) async fn empty_periodically(gateway: Arc<Gateway>, interval: Duration) {
    loop {
        tokio::time::sleep(
            (interval / 4).clamp(Duration::from_secs(1), Duration::from_secs(3_600)),
        )
        .await;
        if gateway.peers.live().first() != Some(&gateway.peers.own())
            || safe_mode::is_on(&gateway.client).await.unwrap_or(true)
        {
            continue;
        }
        for parent in HOMES {
            let homes = subdirectories(&gateway.client, parent).await;
            for home in homes
                .inspect_err(|error| tracing::warn!(%error, "cannot look for trashes"))
                .unwrap_or_default()
            {
                // The home of a removed user or an admin is left alone.
                if let Ok(owner) = gateway.client_of(home.attr.uid, None).await
                    && let Err(error) =
                        Box::pin(empty(&owner, &join(&home.path, b".Trash"), interval)).await
                {
                    tracing::warn!(home = names::to_hadoop(&home.path), %error, "cannot empty the trash");
                }
            }
        }
    }
}

/// Whether a name is `yyMMddHHmmss`, with the `-N` that Hadoop adds to a duplicate.
fn is_checkpoint(name: &[u8]) -> bool {
    let is_number = |digits: &[u8]| digits.iter().all(u8::is_ascii_digit);
    match name.split_at_checked(12) {
        Some((time, [])) => is_number(time),
        Some((time, [b'-', count @ ..])) => is_number(time) && is_number(count),
        _ => false,
    }
}

async fn empty(owner: &Client, trash: &[u8], interval: Duration) -> Result<()> {
    let mut outcome = Ok(());
    for entry in subdirectories(owner, trash).await? {
        if entry.name == b"Current" {
            // `hdfs dfs -expunge` reads the name as local time.
            let name = jiff::ZonedDateTime::now()
                .strftime("%y%m%d%H%M%S")
                .to_string();
            outcome = outcome.and(
                owner
                    .rename(
                        &entry.path,
                        &join(trash, name.as_bytes()),
                        RenameMode::NoReplace,
                    )
                    .await,
            );
        } else if is_checkpoint(&entry.name) && Nanos::now().since(entry.attr.ctime) >= interval {
            // The rename has set that time, which unlike the name does not depend on a time zone.
            outcome = outcome.and(owner.remove_tree(&entry.path).await.map(drop));
        }
    }
    Ok(outcome?)
}
