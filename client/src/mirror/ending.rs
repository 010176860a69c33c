//! Ends a mirror: by making its target writable, or by releasing its snapshots.

use super::record::{self, TAKEN_OVER, Writer};
use super::snapshots::{self, complete_snapshots, mirror_of};
use super::{failback, holds, refuse, replay, service};
use crate::client::Client;
use crate::client::namespace::shown;
use crate::tree::Transfer;
use quarry_common::error::{Code, Result};
use quarry_common::task::BoxFuture;
use quarry_common::wire::meta::Snapshot;
use quarry_common::wire::meta::mirror::{Mirror, SNAPSHOT_PREFIX, Target};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Fences the mirror of `path`, undoes an incomplete round, and makes the directory writable. Returns the snapshot that
/// it equals, unless the mirror had not begun to change it. `resume_schedules` starts those that ran when it was the source.
///
/// # Errors
/// `Configuration` if it is not a mirror, or has no complete snapshot.
#[inline(never)]
pub fn promote<'a>(
    client: &'a Client,
    path: &'a [u8],
    transfer: &'a Arc<Transfer>,
    resume_schedules: bool,
) -> BoxFuture<'a, Result<Option<Snapshot>>> {
    Box::pin(async move {
        let dir = client.directory(path).await?;
        let all = record::list(client).await?.all;
        let found = all
            .iter()
            .find(|mirror| mirror.here.dir == dir && mirror.target.is_some());
        let path = shown(path);
        let Some(id) = found.map(Mirror::id) else {
            return refuse(format!(
                "{path} is not the target of a mirror, or was promoted already: see 'quarry mirror status'"
            ));
        };
        if complete_snapshots(client, dir, id).await?.is_empty() {
            return refuse(format!(
                "the first copy to {path} is incomplete: 'quarry mirror forget {path}' makes it writable as it is"
            ));
        }
        let mut writer = Writer::new(client, id, dir);
        writer.is_promoting = true;
        let round_base =
            found.and_then(|mirror| Some(mirror.target.as_ref()?.round.as_ref()?.base?.1));
        let fence = |mut record: Option<Mirror>, _| {
            let Some(state) = record.as_mut().and_then(|record| record.target.as_mut()) else {
                return refuse(TAKEN_OVER);
            };
            *state = Target {
                token: writer.token,
                is_promoting: true,
                has_own_changes: state.has_own_changes,
                ..Target::default()
            };
            Ok(record)
        };
        let (_, state) = writer.check(record::update(client, id, fence).await?)?;
        let newest = complete_snapshots(client, dir, id)
            .await?
            .pop()
            .filter(|_| !state.has_own_changes);
        if let Some(newest) = &newest
            && snapshots::is_outdated(client, newest).await?
        {
            // The interrupted round may have started from a repaired copy of that snapshot.
            let all = client.snapshots_of(dir).await?;
            let repaired = all
                .iter()
                .find(|one| Some(one.at) == round_base && one.at > newest.at);
            replay::roll_back(&mut writer, repaired.unwrap_or(newest), transfer).await?;
        }
        if resume_schedules {
            failback::resume_schedules(&writer).await?;
        }
        snapshots::delete_temporary(&writer.client, dir, id).await?;
        record::update(client, id, |record, _| writer.check(record).map(|_| None)).await?;
        Ok(newest)
    })
}

/// Removes this cluster's record and snapshots of the mirror of `path`. `wanted` selects one of several mirrors.
///
/// # Errors
/// `Configuration` unless there is exactly one, or if `path` is a target that can be promoted.
#[inline(never)]
pub fn forget<'a>(
    client: &'a Client,
    path: &'a [u8],
    wanted: Option<u64>,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let (dir, mut own) = match client.directory(path).await {
            Ok(dir) => (Some(dir), client.snapshots_of(dir).await?),
            Err(error) if error.code == Code::NotFound => (None, Vec::new()),
            Err(error) => return Err(error),
        };
        let mut records = record::list(client).await?.all;
        records.retain(|mirror| Some(mirror.here.dir) == dir || mirror.here.path == path);
        let of_snapshots = own
            .iter()
            .filter_map(|snapshot| mirror_of(snapshot, SNAPSHOT_PREFIX));
        let mut ids: BTreeSet<u64> = records.iter().map(Mirror::id).chain(of_snapshots).collect();
        ids.retain(|id| wanted.is_none_or(|wanted| wanted == *id));
        let path = shown(path);
        let id = match (ids.first(), ids.len()) {
            (Some(id), 1) => *id,
            (None, _) => {
                return refuse(format!(
                    "{path} has no such mirror: see 'quarry mirror status'"
                ));
            }
            _ => {
                return refuse(format!(
                    "{path} has several mirrors: choose one of {ids:012x?} with --id"
                ));
            }
        };
        if let Some(moved) = records
            .iter()
            .find(|mirror| mirror.id() == id && Some(mirror.here.dir) != dir)
        {
            own = match client.snapshots_of(moved.here.dir).await {
                Err(error) if error.code == Code::Stale => Vec::new(),
                all => all?,
            };
        }
        own.retain(|snapshot| mirror_of(snapshot, SNAPSHOT_PREFIX) == Some(id));
        let remove = |record: Option<Mirror>, _| match record.and_then(|record| record.target) {
            Some(_) if !own.is_empty() => refuse(format!(
                "{path} is the target of the mirror: promote it first"
            )),
            _ => Ok(None),
        };
        record::update(client, id, remove).await?;
        failback::notes(client, id)
            .await?
            .replace(&[].into())
            .await?;
        if let Some(dir) = dir {
            service::unregister(client, dir).await?;
        }
        holds::release_all(client, &own).await?;
        snapshots::delete(client, &own).await
    })
}
