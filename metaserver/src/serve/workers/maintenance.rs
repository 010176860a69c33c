//! The leader's periodic work: expiring sessions and purging orphans.

use super::reclaim::Purging;
use crate::serve::shards::Pressure;
use crate::serve::{ShardService, lookup};
use quarry_common::ids::InodeId;
use quarry_common::worker::Pace;
use quarry_common::{Error, Result};
use quarry_metaserver_state::format::keys;
use quarry_metaserver_state::format::reply::Reply;
use quarry_metaserver_state::machine::command::Action;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The interval between checks of the leases.
const EVERY: Duration = Duration::from_secs(1);

/// The limit on sessions that are ended at once. Releasing what they hold takes at most a few hundred milliseconds to
/// apply.
const ENDED_AT_ONCE: usize = 64;

/// How long ending sessions may delay purging.
const END_WITHIN: Duration = Duration::from_secs(5);

/// Orphans and records that one command removes: a few milliseconds of applying. Commands follow each other without a
/// pause, so these limit the delay of clients and not the rate.
const ORPHANS_PER_COMMAND: usize = 256;
pub(super) const RECORDS_PER_COMMAND: u32 = 1_000;

/// Purging yields to the next lease check after this long, however much is left.
const PURGE_WITHIN: Duration = Duration::from_secs(5);

/// Ends expired sessions and purges unreachable inodes, forever. An error aborts the pass, and the next pass starts
/// over.
pub async fn run_maintenance(service: Arc<ShardService>) {
    let mut first_orphan = keys::orphans();
    let mut reclaim = Purging::default();
    let worker = service
        .workers
        .register("leases and purging", Pace::Every(EVERY));
    loop {
        let begun = Instant::now();
        worker.tick().await;
        // If this process was paused, renewals may be waiting in its socket, so the pause must not expire leases.
        let stood_still = begun.elapsed().saturating_sub(EVERY);
        if stood_still > EVERY {
            let mut leases = service.leases();
            leases.handle_standstill(stood_still);
            leases.await_reports_after(stood_still, Instant::now());
        }
        worker
            .step(pass(&service, &mut first_orphan, &mut reclaim))
            .await;
    }
}

async fn pass(
    service: &Arc<ShardService>,
    first_orphan: &mut Vec<u8>,
    reclaim: &mut Purging,
) -> Result<()> {
    let begun = Instant::now();
    // Work in batches, and check expiry for each, because other sessions may be renewed meanwhile.
    while begun.elapsed() < END_WITHIN && end_expired(service).await? {}
    if service.clock.is_in_doubt() {
        // A purge also expires undelete periods by its timestamp, so a wrong clock could destroy restorable files.
        return Ok(());
    }
    if service.is_held()? {
        return Ok(());
    }
    // Removed trees and truncated files are emptied too, so there may be work without orphans.
    let begun = Instant::now();
    while begun.elapsed() < PURGE_WITHIN {
        let orphans = purgeable(service, first_orphan)?;
        let now = service.clock.entry_time();
        if orphans.is_empty() && !lookup::has_purge_work(&*service.kv, now)? {
            break;
        }
        let (purged, more, _) = service.purge(orphans, RECORDS_PER_COMMAND, 0).await?;
        if purged.is_empty() && !more {
            break;
        }
    }
    service.reclaim_space(reclaim).await
}

impl ShardService {
    /// Proposes one `Purge`. Returns the orphans that are gone, whether work is left, and the bytes of deleted files that
    /// can no longer be restored.
    pub(super) async fn purge(
        &self,
        orphans: Vec<InodeId>,
        records_max: u32,
        room: u64,
    ) -> Result<(Vec<InodeId>, bool, u64)> {
        let action = Action::Purge {
            orphans,
            records_max,
            room,
        };
        match self.propose(Default::default(), action).await? {
            Reply::Collected {
                purged,
                more,
                freed,
            } => Ok((purged, more, freed)),
            other => {
                let text = format!("unexpected reply to a purge: {other:?}");
                Err(Error::bug(text))
            }
        }
    }
}

/// Ends a batch of expired sessions concurrently, so that the commands share log entries. Returns whether there were
/// any.
async fn end_expired(service: &Arc<ShardService>) -> Result<bool> {
    let expired = service.leases().begin_expiry(Instant::now(), ENDED_AT_ONCE);
    let mut ending = JoinSet::new();
    for session in expired {
        tracing::info!(%session, "ending a session whose lease has expired");
        let service = Arc::clone(service);
        ending.spawn(async move {
            let action = Action::EndSession {
                session,
                lost: true,
            };
            let ended = service.propose(Default::default(), action).await;
            ended.and_then(|_| service.handle_ended(session))
        });
    }
    let some = !ending.is_empty();
    while let Some(ended) = ending.join_next().await {
        // A panic ends the process.
        if let Ok(ended) = ended {
            ended?;
        }
    }
    Ok(some)
}

/// The orphans that no session has open, and that lost their last name at least a lease ago. By then every live session
/// has reported its open files. Half a lease suffices if disks are nearly full and all sessions have renewed recently.
fn purgeable(service: &ShardService, first: &mut Vec<u8>) -> Result<Vec<InodeId>> {
    let now = Instant::now();
    let lease = service.settings.session_lease;
    let is_critical = service.pressure() == Some(Pressure::Critical);
    let age = if is_critical && service.leases().are_current(now) { lease / 2 } else { lease };
    if !service.leases().has_led_for(age, now) {
        return Ok(Vec::new());
    }
    let until = service.clock.version_before(age);
    let is_held = |inode| {
        // A loss of the leadership clears the leases.
        let leases = service.leases();
        !leases.has_led_for(age, now) || leases.is_open(inode)
    };
    lookup::orphans(&*service.kv, first, until, &is_held, ORPHANS_PER_COMMAND)
}
