//! Names, takes and prunes the snapshots of a mirror. Snapshots of the same name are equal in both clusters.

use crate::client::Client;
use crate::meta::expect_reply;
use quarry_common::error::{Code, Result};
use quarry_common::ids::InodeId;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::mirror::SNAPSHOT_PREFIX;
use quarry_common::wire::meta::{Op, OpReply, Snapshot, SnapshotChange};

/// The hold on the snapshots that the next round or a failback needs.
const HOLD: &str = "mirror";

/// The prefix of the target's snapshots that only serve a rollback.
pub(super) const TEMPORARY: &str = "temporary-mirror-";

pub(super) fn name(prefix: &str, id: u64, time: Nanos) -> String {
    format!(
        "{prefix}{id:012x}-{}",
        time.timestamp().strftime("%Y-%m-%dT%H-%M-%S%.3f")
    )
}

/// The mirror to which a snapshot with this prefix belongs.
pub(super) fn mirror_of(snapshot: &Snapshot, prefix: &str) -> Option<u64> {
    let (id, _) = str::from_utf8(&snapshot.name)
        .ok()?
        .strip_prefix(prefix)?
        .split_once('-')?;
    u64::from_str_radix(id, 16).ok().filter(|_| id.len() == 12)
}

async fn with_prefix(
    client: &Client,
    dir: InodeId,
    prefix: &str,
    id: u64,
) -> Result<Vec<Snapshot>> {
    let mut all = client.snapshots_of(dir).await?;
    all.retain(|snapshot| mirror_of(snapshot, prefix) == Some(id));
    Ok(all)
}

/// The snapshots of a mirror at one of its ends, oldest first.
///
/// # Errors
/// As [`Client::snapshots_of`].
pub async fn complete_snapshots(client: &Client, dir: InodeId, id: u64) -> Result<Vec<Snapshot>> {
    with_prefix(client, dir, SNAPSHOT_PREFIX, id).await
}

pub(super) fn named<'a>(all: &'a [Snapshot], name: &[u8]) -> Option<&'a Snapshot> {
    all.iter().find(|snapshot| snapshot.name == name)
}

pub(super) async fn take(client: &Client, dir: InodeId, name: &str) -> Result<Snapshot> {
    let reply = client
        .mutate(Op::TakeSnapshot {
            dir,
            name: name.into(),
        })
        .await?;
    expect_reply!(reply, OpReply::Snapshot(snapshot) => snapshot, "a snapshot")
}

/// Holds a snapshot, which also proves that it still exists.
pub(super) async fn hold(client: &Client, snapshot: &Snapshot) -> Result<()> {
    client
        .change_snapshot(snapshot, SnapshotChange::Hold(HOLD.into()))
        .await
}

/// Whether the directory may differ from its snapshot.
pub(super) async fn is_outdated(client: &Client, snapshot: &Snapshot) -> Result<bool> {
    let mut after = None;
    loop {
        let (touched, next) = client.touched(snapshot, None, after).await?;
        if !touched.is_empty() || next.is_none() {
            return Ok(!touched.is_empty());
        }
        after = next;
    }
}

/// Deletes snapshots, except those that a user has held or locked.
pub(super) async fn delete(client: &Client, all: &[Snapshot]) -> Result<()> {
    for snapshot in all {
        let is_held = snapshot.holds.iter().any(|hold| hold == HOLD);
        let release = is_held.then(|| SnapshotChange::LetGo(HOLD.into()));
        for change in release.into_iter().chain([SnapshotChange::Delete]) {
            match client.change_snapshot(snapshot, change).await {
                Err(error)
                    if matches!(error.code, Code::Busy | Code::NotPermitted | Code::NotFound) => {}
                changed => changed?,
            }
        }
    }
    Ok(())
}

/// Keeps `keep` snapshots up to `newest`. Later ones stay too, because they may belong to another process.
pub(super) async fn prune(client: &Client, id: u64, newest: &Snapshot, keep: usize) -> Result<()> {
    let mut older = complete_snapshots(client, newest.dir, id).await?;
    older.retain(|snapshot| snapshot.at < newest.at);
    older.truncate((older.len() + 1).saturating_sub(keep));
    delete(client, &older).await
}

pub(super) async fn delete_temporary(client: &Client, dir: InodeId, id: u64) -> Result<()> {
    delete(client, &with_prefix(client, dir, TEMPORARY, id).await?).await
}
