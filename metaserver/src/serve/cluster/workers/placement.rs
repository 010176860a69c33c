//! The placement controller: tracks which disks are up, and updates the placement groups.

use crate::controller::{DiskLiveness, Placement, Planner, pools};
use crate::serve::ShardService;
use crate::serve::cluster::ClusterService;
use quarry_common::identity::PeerName;
use quarry_common::ids::{DiskId, Epoch, ServerId};
use quarry_common::map::DiskState;
use quarry_common::version::Feature;
use quarry_common::wire::data::DataRequest;
use quarry_common::worker::Pace;
use quarry_common::{Code, Result, codec};
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::blocking;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The pause after a failed round. A wake-up that is later than this means that the process was stalled.
const PAUSE: Duration = Duration::from_secs(1);

/// The interval between checks of the disks when no event arrives: a fraction of the second after which silence
/// matters.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The ping timeout. A healthy dataserver answers in a millisecond or two, and this one has already been silent for a
/// second.
const PING_WITHIN: Duration = Duration::from_millis(500);

/// Moves disks out and back in and places groups, whenever the map or the life of a disk has changed, for ever.
pub async fn place(service: Arc<ShardService>) {
    let Some(service) = service.cluster() else {
        return;
    };
    let mut planner = Planner::default();
    let mut balancer = super::balancing::Balancer::start(&service);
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
        if stood_still > PAUSE {
            let now = Instant::now();
            service.health().handle_standstill(stood_still, now);
        }
        ping_suspects(&service).await;
        if balancer.round(&service, &mut planner).await {
            planned = None;
        }
        let round = control(&service, &mut planner, &mut planned);
        if worker.step(round).await.is_none() {
            tokio::time::sleep(PAUSE).await;
        } else if planned.is_some() {
            service.health().handle_placed();
        }
    }
}

/// Asks the dataservers that were reported whether they live.
async fn ping_suspects(service: &ClusterService) {
    let due = service.health().due_pings(Instant::now());
    let mut asked = JoinSet::new();
    for server in due {
        let service = service.clone();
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
async fn ping(service: &ClusterService, server: ServerId) -> bool {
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
    service: &ClusterService,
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
        if let Some(action) = pools::due_command(&map)
            && service.offers(Feature::PoolChanges)?
        {
            match service.change_map(action).await {
                Err(error) if error.code != Code::OldMap => return Err(error),
                // The balancer runs first, and the change has woken the next round.
                _ => return Ok(()),
            }
        }
        if *planned == Some(map.epoch) {
            return Ok(());
        }
        let lives: HashMap<DiskId, DiskLiveness> = {
            let health = service.health();
            let disks = map.topology.disks.keys();
            disks
                .map(|disk| (*disk, health.liveness_for_placement(*disk)))
                .collect()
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
