//! The file browser. Every reply is one page, and the sizes of trees come from the leader's counters.

use super::names::{components, encode, name};
use super::reply::unexpected;
use crate::observer::Snapshot as Observed;
use crate::unix_millis;
use quarry_client::{Client, SNAPSHOT_FOLDER, escaped};
use quarry_common::byte_path::join;
use quarry_common::erasure::FragmentIndex;
use quarry_common::ids::{DiskId, FileOffset, InodeId};
use quarry_common::map::backfill::fragment_disks;
use quarry_common::map::{ClusterMap, MemberState, Row};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::account::Accounts;
use quarry_common::wire::meta::{
    Attr, Extent, ExtentSource, FileKind, Read, ReadReply, Snapshot, View,
};
use quarry_common::{Code, Error, Result};
use serde_json::{Value, json};
use std::collections::HashMap;
use tokio::task::JoinSet;

/// The entries, or the extents, of one page.
const PAGE_LEN: usize = 100;

/// The newest snapshots of a directory that are listed.
const SNAPSHOTS_MAX: usize = 200;

/// The bytes and files below each directory that has counters and that the user may read.
type Totals = HashMap<InodeId, (u64, u64)>;

/// Describes the entry at `path`, and for a directory lists the names that follow `after`.
pub async fn browse(
    live: &Client,
    accounts: &Accounts,
    path: &[u8],
    after: Option<Vec<u8>>,
) -> Result<Value> {
    let client = Box::pin(live.for_path(path)).await?;
    let in_snapshot = client.view() != View::Live;
    let attr = client.lstat(path).await?;
    let mut listed = Vec::new();
    let mut next = None;
    let mut snapshots = Vec::new();
    let mut target = None;
    if attr.kind == FileKind::Directory {
        let read = Read::List {
            view: client.view(),
            dir: attr.inode,
            after,
            limit: PAGE_LEN as u32,
            with_attrs: true,
        };
        let reply = client.read(read).await;
        let ReadReply::Page(page) = reply.map_err(|error| error.context(escaped(path)))? else {
            return Err(unexpected());
        };
        next = page
            .entries
            .last()
            .filter(|_| page.more)
            .map(|last| encode(&last.name));
        listed = page.entries;
        if !in_snapshot {
            snapshots = unless_denied(client.snapshots_of(attr.inode).await)?.unwrap_or_default();
        }
    } else if attr.kind == FileKind::Symlink {
        target = Some(name(&client.read_link_inode(attr.inode).await?));
    }
    let mut dirs = Vec::new();
    dirs.extend((attr.kind == FileKind::Directory).then_some(attr.inode));
    if !in_snapshot {
        dirs.extend(
            listed
                .iter()
                .filter(|one| one.kind == FileKind::Directory)
                .map(|one| one.inode),
        );
    }
    let totals = totals_of(&client, dirs).await?;
    let entries = listed.iter().filter_map(|one| {
        Some(entry(
            &join(path, &one.name),
            one.attr.as_ref()?,
            &totals,
            accounts,
        ))
    });
    let entries: Vec<Value> = entries.collect();
    let newest = snapshots.iter().rev().take(SNAPSHOTS_MAX);
    let newest: Vec<Value> = newest.map(|one| snapshot(path, one)).collect();
    Ok(json!({
        "path": name(path),
        "crumbs": crumbs(path),
        "in_snapshot": in_snapshot,
        "entry": entry(path, &attr, &totals, accounts),
        "entries": entries,
        "next": next,
        "snapshots": newest,
        "more_snapshots": snapshots.len() > SNAPSHOTS_MAX,
        "target": target,
    }))
}

/// A detail that the user may not see, that has just been removed, or that has no counter is left out.
fn unless_denied<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error)
            if matches!(
                error.code,
                Code::AccessDenied | Code::Stale | Code::NotSupported
            ) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Asks for all directories at once, so that they share a read barrier.
async fn totals_of(client: &Client, dirs: Vec<InodeId>) -> Result<Totals> {
    let mut requests = JoinSet::new();
    for dir in dirs {
        let (client, view) = (client.clone(), client.view());
        requests.spawn(async move { (dir, client.read(Read::Usage { view, dir }).await) });
    }
    let mut totals = Totals::new();
    for (dir, reply) in requests.join_all().await {
        if let Some(ReadReply::Usage { bytes, files, .. }) = unless_denied(reply)? {
            totals.insert(dir, (bytes, files));
        }
    }
    Ok(totals)
}

fn entry(path: &[u8], attr: &Attr, totals: &Totals, accounts: &Accounts) -> Value {
    let below = totals.get(&attr.inode);
    let (kind, size) = match attr.kind {
        FileKind::Directory => ("directory", below.map(|(bytes, _)| *bytes)),
        FileKind::File => ("file", Some(attr.size)),
        FileKind::Symlink => ("symlink", Some(attr.size)),
        _ => ("other", None),
    };
    let user_named = |uid: u32| match accounts.users.iter().find(|user| user.uid.0 == uid) {
        Some(user) => Some(user.name.clone()),
        None => (uid == 0).then(|| "root".to_owned()),
    };
    // A user's own group has the number of the uid.
    let group = accounts.group_of(attr.gid).map(|group| group.name.clone());
    let group = group.or_else(|| user_named(attr.gid.0));
    json!({
        "name": name(components(path).last().unwrap_or(b"/")),
        "path": name(path),
        "kind": kind,
        "size": size,
        "files": below.map(|(_, files)| *files),
        "mode": attr.mode,
        "owner": user_named(attr.uid.0).unwrap_or_else(|| attr.uid.to_string()),
        "group": group.unwrap_or_else(|| attr.gid.to_string()),
        "modified_at": unix_millis(attr.mtime),
    })
}

/// The directories that lead to a path, and the path itself. Only the last ones of a very deep path are listed, because
/// each repeats the path so far.
fn crumbs(path: &[u8]) -> Vec<Value> {
    const LISTED_MAX: usize = 32;
    let skipped = components(path).count().saturating_sub(LISTED_MAX);
    let mut so_far = b"/".to_vec();
    let mut crumbs = vec![json!({ "name": name(&so_far), "path": name(&so_far) })];
    for (depth, component) in components(path).enumerate() {
        so_far = join(&so_far, component);
        if depth >= skipped && component != SNAPSHOT_FOLDER {
            crumbs.push(json!({ "name": name(component), "path": name(&so_far) }));
        }
    }
    crumbs
}

fn snapshot(dir: &[u8], snapshot: &Snapshot) -> Value {
    let locked_until = (snapshot.locked_until > Nanos::now()).then_some(snapshot.locked_until);
    json!({
        "name": name(&snapshot.name),
        "path": name(&join(&join(dir, SNAPSHOT_FOLDER), &snapshot.name)),
        "taken_at": unix_millis(snapshot.taken_at()),
        "bytes": snapshot.bytes,
        "files": snapshot.files,
        "held": !snapshot.holds.is_empty(),
        "locked_until": locked_until.map(unix_millis),
        "scheduled": snapshot.schedule.is_some(),
    })
}

/// Lists the extents of a file from `offset` on, with the disks that the cluster map gives for each. No dataserver is
/// asked, and neither contents nor capabilities are passed on.
pub async fn chunks(live: &Client, observed: &Observed, path: &[u8], offset: u64) -> Result<Value> {
    let client = Box::pin(live.for_path(path)).await?;
    let attr = client.stat(path).await?;
    if attr.kind != FileKind::File {
        let text = format!("{}: not a regular file", escaped(path));
        return Err(Error::new(Code::Invalid, text));
    }
    let read = Read::Extents {
        view: client.view(),
        inode: attr.inode,
        offset: FileOffset(offset.min(attr.size)),
        len: attr.size.saturating_sub(offset),
    };
    let reply = client.read(read).await;
    let ReadReply::Extents(page) = reply.map_err(|error| error.context(escaped(path)))? else {
        return Err(unexpected());
    };
    let map = Box::pin(client.refresh_map()).await?;
    let shown = &page.extents[..page.extents.len().min(PAGE_LEN)];
    let has_more = page.more || page.extents.len() > PAGE_LEN;
    let next = shown
        .last()
        .filter(|_| has_more)
        .map(|last| last.offset.0.saturating_add(last.len));
    let extents: Result<Vec<Value>> = shown
        .iter()
        .map(|one| extent(one, &map, observed))
        .collect();
    let extents = extents?;
    Ok(json!({ "size": page.size, "next": next, "extents": extents }))
}

fn extent(extent: &Extent, map: &ClusterMap, observed: &Observed) -> Result<Value> {
    let (offset, len) = (extent.offset, extent.len);
    let ExtentSource::Chunk { pool, chunk, .. } = &extent.source else {
        return Ok(json!({
            "offset": offset, "len": len, "kind": "inline", "chunk": null, "pool": null, "pg": null, "replicas": [],
        }));
    };
    let (pg, row) = map.locate(*pool, *chunk)?;
    let scheme = map.pool(*pool)?.redundancy.scheme();
    let describe = |disk, fragment| replica((disk, fragment), row, map, observed);
    let replicas: Vec<Value> = match scheme {
        Some(_) => {
            let disks = fragment_disks(row).into_iter();
            disks
                .filter_map(|(index, disk)| describe(disk, Some(index)))
                .collect()
        }
        None => {
            let disks = row.sources().into_iter();
            disks.filter_map(|disk| describe(disk, None)).collect()
        }
    };
    Ok(json!({
        "offset": offset,
        "len": len,
        "kind": "chunk",
        "chunk": chunk.to_string(),
        "pool": pool,
        "pg": pg,
        "erasure": scheme.map(|scheme| scheme.to_string()),
        "replicas": replicas,
    }))
}

fn replica(
    (disk, fragment): (DiskId, Option<FragmentIndex>),
    row: &Row,
    map: &ClusterMap,
    observed: &Observed,
) -> Option<Value> {
    let (known, server) = map.disk(disk).ok()?;
    let member = row
        .members
        .iter()
        .flatten()
        .find(|member| member.disk == disk);
    let role = match member.map(|member| member.state) {
        Some(MemberState::Complete) => "complete",
        Some(MemberState::Filling) => "filling",
        None => "holder",
    };
    Some(json!({
        "disk": disk,
        "server": known.server,
        "host": server.host,
        "rack": server.rack,
        "role": role,
        "fragment": fragment,
        "state": observed.disk_states.get(&disk).map_or("unknown", String::as_str),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crumbs_skip_the_snapshot_folder_and_are_bounded() {
        let crumbs_of = |path: &str| crumbs(path.as_bytes());
        let found = crumbs_of("/a/.snapshot/old/b");
        let paths = Vec::from_iter(
            found
                .iter()
                .map(|crumb| crumb["path"]["raw"].as_str().unwrap()),
        );
        assert_eq!(paths, ["/", "/a", "/a/.snapshot/old", "/a/.snapshot/old/b"]);
        assert_eq!(crumbs_of(&"/a".repeat(2_000)).len(), 33);
    }
}
