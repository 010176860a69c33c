//! Deletes the cursors of watchers that have not come back.

use super::own_session;
use crate::serve::ShardService;
use quarry_common::Result;
use quarry_common::ids::{InodeId, Version};
use quarry_common::time::Nanos;
use quarry_common::version::Feature;
use quarry_common::wire::meta::cursor::CursorName;
use quarry_common::wire::meta::{Op, SnapshotChange};
use quarry_metaserver_state::format::history_records::SnapshotRecord;
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::format::records::Record;
use quarry_metaserver_store::{Family, KvRead, blocking, read_all};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The shortest pause between scans of all snapshots.
const PAUSE_LEAST: Duration = Duration::from_secs(2);

/// A pause is at least this many times as long as the scan before it.
const PAUSE_FACTOR: u32 = 1_000;

/// Deletes the expired cursors if it is time, and sets the next time.
pub(super) async fn expire(service: &Arc<ShardService>, due: &mut Option<Instant>) -> Result<()> {
    let began = Instant::now();
    if Some(began) < *due || !service.offers(Feature::Watching)? {
        return Ok(());
    }
    let expired = blocking(|| expired(&*service.kv.view(), service.clock.now()))?;
    *due = Some(began + (began.elapsed() * PAUSE_FACTOR).clamp(PAUSE_LEAST, 300 * PAUSE_LEAST));
    let mut failed = None;
    for (dir, at) in expired {
        let change = SnapshotChange::Delete;
        let deleted =
            own_session::apply_as_superuser(service, Op::ChangeSnapshot { dir, at, change }).await;
        failed = deleted.err().or(failed);
    }
    failed.map_or(Ok(()), Err)
}

/// The newest snapshot of each expired cursor. The older one goes in a later pass, so that a watcher never skips a batch.
fn expired(state: &dyn KvRead, now: Nanos) -> Result<Vec<(InodeId, Version)>> {
    let mut newest = BTreeMap::new();
    read_all(state, Family::Snapshots, &[], |key, value| {
        if let Some(cursor) = CursorName::parse(&SnapshotRecord::from_bytes(value)?.name) {
            let (dir, at) = keys::parse_snapshot(key)?;
            let is_expired = cursor.expires_at(at) < now;
            newest.insert(
                (dir, cursor.uid, cursor.name),
                is_expired.then_some((dir, at)),
            );
        }
        Ok(())
    })?;
    Ok(newest.into_values().flatten().collect())
}
