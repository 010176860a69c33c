//! Takes, renames, deletes and lists snapshots. They are Quarry's own, so the owner of any directory can take one.

use super::names::{from_hadoop, to_hadoop};
use super::status::{directory_status, millis};
use super::{once, paths};
use crate::call::Call;
use crate::error::{Class, RemoteError, Result};
use crate::proto::*;
use quarry_client::SNAPSHOT_FOLDER;
use quarry_common::ids::InodeId;
use quarry_common::limits::SNAPSHOTS_PER_DIRECTORY_MAX;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Attr, FileKind, Op, Read, ReadReply, Snapshot, SnapshotChange};
use quarry_common::{Code, Error};

/// Resolves a directory whose snapshots are wanted. It follows links, since no recursive command handles snapshots.
pub(super) async fn directory(call: &Call, path: &str) -> Result<Attr> {
    let found = call.client.stat(&paths::live_path(call, path).await?).await;
    let attr = paths::if_present(found)?.ok_or_else(|| paths::not_found(path))?;
    match attr.kind {
        FileKind::Directory => Ok(attr),
        _ => Err(Class::PathIsNotDirectory.error(format!("{path} is not a directory"))),
    }
}

/// Picks a snapshot of the directory at `path` by name.
pub(super) fn named<'a>(all: &'a [Snapshot], path: &str, name: &str) -> Result<&'a Snapshot> {
    let stored = stored_name(name)?;
    let found = all.iter().find(|snapshot| snapshot.name == stored);
    found.ok_or_else(|| Class::Snapshot.error(format!("{path} has no snapshot named {name}")))
}

fn stored_name(name: &str) -> Result<Vec<u8>> {
    from_hadoop(name).ok_or_else(|| Class::Snapshot.error(format!("invalid snapshot name {name}")))
}

/// The name that HDFS gives a snapshot by default, here in UTC.
fn default_name(now: Nanos) -> String {
    now.timestamp().strftime("s%Y%m%d-%H%M%S%.3f").to_string()
}

/// The status of a snapshot in a listing. It has the directory's present attributes, which saves a request for each.
pub(super) fn snapshot_status(call: &Call, directory: &Attr, snapshot: &Snapshot) -> FileStatus {
    FileStatus {
        modification_time: millis(snapshot.taken_at()),
        children_num: None,
        ..directory_status(call, directory, &snapshot.name)
    }
}

async fn apply(call: &Call, path: &str, op: Op) -> Result<()> {
    let applied = once::apply(call, Vec::new(), vec![op]).await;
    applied.map_err(|error| match error.code {
        Code::Exists | Code::NotFound | Code::Busy | Code::Invalid => {
            Class::Snapshot.error(format!("{path}: {error}"))
        }
        _ => RemoteError::from(error).context(path),
    })
}

async fn change(call: &Call, path: &str, name: &str, change: SnapshotChange) -> Result<()> {
    if once::is_repeated(call).await? {
        return Ok(());
    }
    let dir = directory(call, path).await?.inode;
    let at = named(&call.client.snapshots_of(dir).await?, path, name)?.at;
    apply(call, path, Op::ChangeSnapshot { dir, at, change }).await
}

pub(super) async fn allow_snapshot(
    call: &Call,
    request: AllowSnapshotRequest,
) -> Result<AllowSnapshotResponse> {
    directory(call, &request.snapshot_root).await?;
    Ok(AllowSnapshotResponse {})
}

/// Fails while there are snapshots, as in HDFS, but does not prevent new ones.
pub(super) async fn disallow_snapshot(
    call: &Call,
    request: DisallowSnapshotRequest,
) -> Result<DisallowSnapshotResponse> {
    let path = &request.snapshot_root;
    let dir = directory(call, path).await?.inode;
    if !call.client.snapshots_of(dir).await?.is_empty() {
        return Err(Class::Snapshot.error(format!("{path} has snapshots: delete them first")));
    }
    Ok(DisallowSnapshotResponse {})
}

pub(super) async fn create_snapshot(
    call: &Call,
    request: CreateSnapshotRequest,
) -> Result<CreateSnapshotResponse> {
    let path = &request.snapshot_root;
    let given = request.snapshot_name.filter(|name| !name.is_empty());
    let dir = directory(call, path).await?.inode;
    let name = match given {
        Some(name) => name,
        // The first attempt chose the name. It is taken to be that of the newest snapshot without a schedule.
        None if once::is_repeated(call).await? => {
            let all = call.client.snapshots_of(dir).await?;
            let newest = all.iter().rfind(|snapshot| snapshot.schedule.is_none());
            let gone = || Class::Snapshot.error(format!("the new snapshot of {path} was deleted"));
            to_hadoop(&newest.ok_or_else(gone)?.name)
        }
        None => default_name(Nanos::now()),
    };
    let op = Op::TakeSnapshot {
        dir,
        name: stored_name(&name)?,
    };
    apply(call, path, op).await?;
    let folder = to_hadoop(SNAPSHOT_FOLDER);
    Ok(CreateSnapshotResponse {
        snapshot_path: format!("{}/{folder}/{name}", path.trim_end_matches('/')),
    })
}

pub(super) async fn rename_snapshot(
    call: &Call,
    request: RenameSnapshotRequest,
) -> Result<RenameSnapshotResponse> {
    let rename = SnapshotChange::Rename(stored_name(&request.snapshot_new_name)?);
    change(
        call,
        &request.snapshot_root,
        &request.snapshot_old_name,
        rename,
    )
    .await?;
    Ok(RenameSnapshotResponse {})
}

pub(super) async fn delete_snapshot(
    call: &Call,
    request: DeleteSnapshotRequest,
) -> Result<DeleteSnapshotResponse> {
    let (path, name) = (&request.snapshot_root, &request.snapshot_name);
    change(call, path, name, SnapshotChange::Delete).await?;
    Ok(DeleteSnapshotResponse {})
}

/// The ids only give the order: they change when an older snapshot is deleted.
pub(super) async fn get_snapshot_listing(
    call: &Call,
    request: GetSnapshotListingRequest,
) -> Result<GetSnapshotListingResponse> {
    let attr = directory(call, &request.snapshot_root).await?;
    let snapshots = call.client.snapshots_of(attr.inode).await?;
    let statuses = (0..)
        .zip(&snapshots)
        .map(|(snapshot_id, snapshot)| SnapshotStatus {
            dir_status: snapshot_status(call, &attr, snapshot),
            snapshot_id,
            parent_fullpath: request.snapshot_root.clone().into_bytes(),
            is_deleted: false,
        });
    let snapshot_listing = statuses.collect();
    Ok(GetSnapshotListingResponse {
        snapshot_list: Some(SnapshotListing { snapshot_listing }),
    })
}

/// Lists the caller's directories that have snapshots, or all of them for a superuser.
pub(super) async fn get_snapshottable_dir_listing(
    call: &Call,
    _: GetSnapshottableDirListingRequest,
) -> Result<GetSnapshottableDirListingResponse> {
    let read = Read::Settled { dir: InodeId::ROOT };
    let ReadReply::Settled(candidates) = call.client.read(read).await? else {
        return Err(Error::bug("the metaserver did not answer with directories").into());
    };
    let mut listing = Vec::new();
    for candidate in candidates {
        if candidate.snapshots {
            match snapshottable_status(call, candidate.dir).await {
                Err(error) if matches!(error.class, Class::AccessControl | Class::FileNotFound) => {
                }
                status => listing.extend(status?),
            }
        }
    }
    Ok(GetSnapshottableDirListingResponse {
        snapshottable_dir_list: Some(SnapshottableDirectoryListing {
            snapshottable_dir_listing: listing,
        }),
    })
}

async fn snapshottable_status(
    call: &Call,
    dir: InodeId,
) -> Result<Option<SnapshottableDirectoryStatus>> {
    let attr = call.client.stat_inode(dir).await?;
    if attr.uid != call.caller.uid && !call.caller.superuser && !call.caller.has_subtrees() {
        return Ok(None);
    }
    let Some(path) = paths::path_of(&call.client, dir).await? else {
        return Ok(None);
    };
    let count = call.client.snapshots_of(dir).await?.len();
    let (parent, name) = paths::split(&path).unwrap_or_default();
    Ok(Some(SnapshottableDirectoryStatus {
        dir_status: directory_status(call, &attr, name),
        snapshot_quota: SNAPSHOTS_PER_DIRECTORY_MAX as u32,
        snapshot_number: count as u32,
        parent_fullpath: to_hadoop(parent).into_bytes(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_name_is_the_time_in_milliseconds() {
        let time = Nanos::from_parts(1_365_779_429, 33_999_000);
        assert_eq!(default_name(time), "s20130412-151029.033");
    }
}
