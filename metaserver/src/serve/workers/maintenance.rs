//! The leader's periodic work: expiring sessions, purging orphans and updating placement groups.

use crate::controller::{DiskLiveness, PendingReclaim, Placement, Planner};
use crate::raft::blocking;
use crate::serve::{Service, lookup};
use crate::state::command::{Action, Reply};
use crate::state::keys;
use quarry_common::identity::PeerName;
use quarry_common::ids::{DiskId, Epoch, InodeId, ServerId};
use quarry_common::map::DiskState;
use quarry_common::wire::data::DataRequest;
use quarry_common::worker::Pace;
use quarry_common::{Code, Error, Result, codec};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The interval between checks of the leases.
const EVERY: Duration = Duration::from_secs(1);

/// The interval between checks of the disks when no event arrives: a fraction of the second after which silence
/// matters.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The ping timeout. A healthy dataserver answers in a millisecond or two, and this one has already been silent for a
/// second.
const PING_WITHIN: Duration = Duration::from_millis(500);

/// The limit on sessions that are ended at once. Releasing what they hold takes at most a few hundred milliseconds to
/// apply.
const ENDED_AT_ONCE: usize = 64;

/// How long ending sessions may delay purging.
const END_WITHIN: Duration = Duration::from_secs(5);

/// Orphans and records that one command removes: a few milliseconds of applying.
const ORPHANS_PER_COMMAND: usize = 256;
const RECORDS_PER_COMMAND: u32 = 1_000;

/// Purging yields to the next lease check after this long, however much is left.
const PURGE_WITHIN: Duration = Duration::from_secs(5);

/// Ends expired sessions and purges unreachable inodes, forever. An error aborts the pass, and the next pass starts
/// over.
pub async fn run_maintenance(service: Arc<Service>) {
    let mut first_orphan = keys::orphans();
    let mut reclaim = PendingReclaim::default();
    let worker = service
        .workers
        .register("leases and purging", Pace::Every(EVERY));
    loop {
        let begun = Instant::now();
        worker.tick().await;
        // Who was stopped finds the renewals of that time in its socket.
        let stood_still = begun.elapsed().saturating_sub(EVERY);
        if stood_still > EVERY {
            service.leases().handle_standstill(stood_still);
        }
        worker
            .step(pass(&service, &mut first_orphan, &mut reclaim))
            .await;
    }
}

async fn pass(
    service: &Arc<Service>,
    first_orphan: &mut Vec<u8>,
    reclaim: &mut PendingReclaim,
) -> Result<()> {
    let begun = Instant::now();
    // Some at a time: others are renewed while these are ended.
    while begun.elapsed() < END_WITHIN && end_expired(service).await? {}
    if service.clock.is_in_doubt() {
        // Every purge also ends the undelete periods that are over at its time.
        return Ok(());
    }
    if service.is_held()? {
        return Ok(());
    }
    // Removed trees and truncated files are emptied too, so there may be work without orphans.
    let begun = Instant::now();
    while begun.elapsed() < PURGE_WITHIN {
        // In turns, because there may be much of either.
        let needs_room = service.reclaim_space(reclaim).await?;
        let orphans = purgeable(service, first_orphan)?;
        let now = service.clock.entry_time();
        let mut is_done = orphans.is_empty() && !lookup::leftovers_wait(&*service.kv, now)?;
        if !is_done {
            let (purged, more, freed) = service.purge(orphans, 0).await?;
            reclaim.handle_freed(freed, Instant::now());
            is_done = purged.is_empty() && !more;
        }
        if is_done && !needs_room {
            break;
        }
    }
    Ok(())
}

impl Service {
    /// Proposes one `Purge`. Returns the orphans that are gone, whether work is left, and the bytes of deleted files that
    /// can no longer be restored.
    pub(super) async fn purge(
        &self,
        orphans: Vec<InodeId>,
        room: u64,
    ) -> Result<(Vec<InodeId>, bool, u64)> {
        let action = Action::Purge {
            orphans,
            records_max: RECORDS_PER_COMMAND,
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

/// Ends sessions whose leases are over, so many at a time that their ends share entries of the log; whether there were
/// any.
async fn end_expired(service: &Arc<Service>) -> Result<bool> {
    let expired = service.leases().expired(Instant::now(), ENDED_AT_ONCE);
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

/// Orphans that nobody holds, a lease after they lost their last name.
fn purgeable(service: &Service, first: &mut Vec<u8>) -> Result<Vec<InodeId>> {
    let Some(held) = service.leases().held(Instant::now()) else {
        return Ok(Vec::new());
    };
    let until = service.clock.version_before(service.settings.session_lease);
    lookup::orphans(&*service.kv, first, until, &held, ORPHANS_PER_COMMAND)
}

/// Moves disks out and back in and places groups, whenever the map or the life of a disk has changed, for ever.
pub async fn place(service: Arc<Service>) {
    let mut planner = Planner::default();
    let mut balancer = crate::serve::cluster::workers::balancing::Balancer::start(&service);
    let mut planned = None;
    let worker = service
        .workers
        .register("placement", Pace::Every(LOOK_EVERY));
    loop {
        // Time passes for disks too: who is silent, who has waited.
        let begun = Instant::now();
        let _ = tokio::time::timeout(LOOK_EVERY, service.map_changed.notified()).await;
        // Nobody was heard then, whoever spoke.
        let stood_still = begun.elapsed().saturating_sub(LOOK_EVERY);
        if stood_still > EVERY {
            let now = Instant::now();
            service.health().handle_standstill(stood_still, now);
        }
        ping_suspects(&service).await;
        if balancer.round(&service, &mut planner).await {
            planned = None;
        }
        let round = control(&service, &mut planner, &mut planned);
        if worker.step(round).await.is_none() {
            tokio::time::sleep(EVERY).await;
        }
    }
}

/// Asks the dataservers that were reported whether they live.
async fn ping_suspects(service: &Arc<Service>) {
    let due = service.health().due_pings(Instant::now());
    let mut asked = JoinSet::new();
    for server in due {
        let service = Arc::clone(service);
        asked.spawn(async move { (server, ping(&service, server).await) });
    }
    while let Some(answer) = asked.join_next().await {
        // A panic ends the process.
        if let Ok((server, answered)) = answer {
            let (map, now) = (service.map(), Instant::now());
            service.health().handle_ping(&map, server, answered, now);
        }
    }
}

/// Whether a dataserver answers, be it with an error.
async fn ping(service: &Service, server: ServerId) -> bool {
    let map = service.map();
    let Some(known) = map.topology.servers.get(&server) else {
        return false;
    };
    let name = PeerName::dataserver(map.topology.cluster, server);
    let ask = async {
        let peer = service.dial.get(&name, &known.address).await?;
        let payload = codec::encode(&DataRequest::Ping);
        peer.requests.call(payload.into(), PING_WITHIN).await
    };
    matches!(tokio::time::timeout(PING_WITHIN, ask).await, Ok(Ok(_)))
}

/// Carries out what follows from the map and the lives of its disks. `planned` is the map for which nothing was left to do.
async fn control(
    service: &Service,
    planner: &mut Planner,
    planned: &mut Option<Epoch>,
) -> Result<()> {
    let now = Instant::now();
    let map = service.map();
    service.follow_maintenance()?;
    let (changed, states, notes) = {
        let mut health = service.health();
        let changed = health.advance(&map, now);
        (changed, health.states(&map, now), health.notes(&map, now))
    };
    if changed {
        *planned = None;
    }
    if !states.is_empty() {
        for (disk, state) in &states {
            match state {
                DiskState::In => {
                    tracing::info!("disk {disk} is no longer out")
                }
                DiskState::Draining => tracing::info!("disk {disk} is draining"),
                DiskState::Out => tracing::warn!(
                    "disk {disk} has been down for too long and is out: its data will be rebuilt on other disks"
                ),
            }
        }
        service.change_map(Action::SetDisks(states)).await?;
    }
    if !notes.is_empty() {
        let millis = |down_for: Duration| u64::try_from(down_for.as_millis()).unwrap_or(u64::MAX);
        let disks = notes.iter();
        let disks = disks.map(|(disk, down_for)| (*disk, down_for.map(millis)));
        let action = Action::NoteDown(disks.collect());
        service.propose(Default::default(), action).await?;
        service.health().handle_noted(&notes);
    }
    loop {
        let map = service.map();
        if *planned == Some(map.epoch) {
            return Ok(());
        }
        let lives: HashMap<DiskId, DiskLiveness> = {
            let health = service.health();
            let disks = map.topology.disks.keys();
            disks.map(|disk| (*disk, health.liveness(*disk))).collect()
        };
        let liveness = |disk: DiskId| lives.get(&disk).copied().unwrap_or(DiskLiveness::Unheard);
        let Some(placement) = blocking(|| planner.plan(&map, &liveness)) else {
            *planned = Some(map.epoch);
            return Ok(());
        };
        let Placement { epoch, pool, rows } = placement;
        let groups = rows.len();
        match service
            .change_map(Action::Place { epoch, pool, rows })
            .await
        {
            Ok(_) => tracing::info!(%pool, groups, "updated placement groups"),
            // The map moved on meanwhile: plan again.
            Err(error) if error.code == Code::OldMap => {}
            Err(error) => return Err(error),
        }
    }
}
