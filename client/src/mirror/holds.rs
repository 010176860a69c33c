//! The holds by which a verification keeps its snapshots and requests a repair.
//!
//! A hold needs no fencing token, so neither disturbs a running service.

use super::compare::Depth;
use crate::client::Client;
use quarry_common::error::{Code, Result};
use quarry_common::time::Nanos;
use quarry_common::wire::meta::{Snapshot, SnapshotChange};

/// The prefix of a verification's hold. Its expiry follows, by the clock of the target's cluster.
const LEASE: &str = "mirror-verify-";

const REQUESTS: [Depth; 4] = [
    Depth::Losses,
    Depth::Metadata,
    Depth::Replicas,
    Depth::Bytes,
];

fn request_name(depth: Depth) -> &'static str {
    match depth {
        Depth::Losses => "mirror-repair-losses",
        Depth::Metadata => "mirror-repair",
        Depth::Replicas => "mirror-repair-replicas",
        Depth::Bytes => "mirror-repair-bytes",
    }
}

fn depth_of(hold: &str) -> Option<Depth> {
    REQUESTS
        .into_iter()
        .find(|depth| request_name(*depth) == hold)
}

fn expiry_of(hold: &str) -> Option<Nanos> {
    // A name that does not parse is a user's own hold.
    hold.strip_prefix(LEASE)?.parse().ok().map(Nanos)
}

pub(super) fn lease_name(expiry: Nanos) -> String {
    format!("{LEASE}{}", expiry.0)
}

pub(super) async fn add(client: &Client, snapshot: &Snapshot, hold: &str) -> Result<()> {
    client
        .change_snapshot(snapshot, SnapshotChange::Hold(hold.into()))
        .await
}

/// Releases a hold, unless it or its snapshot is gone.
pub(super) async fn release(client: &Client, snapshot: &Snapshot, hold: &str) -> Result<()> {
    match client
        .change_snapshot(snapshot, SnapshotChange::LetGo(hold.into()))
        .await
    {
        Err(error) if error.code == Code::NotFound => Ok(()),
        released => released,
    }
}

/// Has the next round compare both ends at `depth`, and repair the target.
pub(super) async fn request_repair(
    target: &Client,
    snapshot: &Snapshot,
    depth: Depth,
) -> Result<()> {
    add(target, snapshot, request_name(depth)).await
}

/// The deepest repair that is requested on any of a target's snapshots.
pub(super) fn requested(all: &[Snapshot]) -> Option<Depth> {
    let holds = all.iter().flat_map(|snapshot| &snapshot.holds);
    holds.filter_map(|hold| depth_of(hold)).max()
}

/// Whether the next round repairs the target that has these snapshots.
pub fn is_repair_pending(all: &[Snapshot]) -> bool {
    requested(all).is_some()
}

async fn release_if(
    client: &Client,
    all: &[Snapshot],
    is_over: impl Fn(&str) -> bool,
) -> Result<()> {
    for snapshot in all {
        for hold in &snapshot.holds {
            if is_over(hold) {
                release(client, snapshot, hold).await?;
            }
        }
    }
    Ok(())
}

pub(super) async fn release_requests(client: &Client, all: &[Snapshot]) -> Result<()> {
    release_if(client, all, |hold| depth_of(hold).is_some()).await
}

/// Releases the holds of verifications that were killed.
pub(super) async fn release_expired(client: &Client, all: &[Snapshot], now: Nanos) -> Result<()> {
    release_if(client, all, |hold| {
        expiry_of(hold).is_some_and(|expiry| expiry <= now)
    })
    .await
}

/// Releases all holds of this module, for a mirror that has ended.
pub(super) async fn release_all(client: &Client, all: &[Snapshot]) -> Result<()> {
    release_requests(client, all).await?;
    release_expired(client, all, Nanos(i64::MAX)).await
}
