//! The dataserver's part in a restore of the metadata.
//!
//! `follower` learns of the restore before any other reply from the new metaservers, and suspends deletion. The task here
//! then saves the incarnation (`saved`), registers the disks again, and has each one searched (`search`).

mod follower;
pub(crate) mod saved;
mod search;

pub(crate) use follower::Follower;

use crate::disk::Disk;
use crate::metaservers::Metaservers;
use crate::node::Node;
use crate::node::disks::probe_disk;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::recovery::{Incarnation, Orders, RecoveryOp, RecoveryReply};
use quarry_common::wire::meta::{AdminOp, DiskReport, MetaBody, MetaReply, Registration};
use quarry_common::worker::{Pace, Worker};
use quarry_common::{Code, Error, Result};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// The interval between checks, and so the delay of a confirmation.
const EVERY: Duration = Duration::from_secs(1);

/// The reply timeout. A request may need a write to the metaservers' log.
const ANSWER_WAIT: Duration = Duration::from_secs(10);

/// Follows restores until it is dropped. `registration` has this server's address and labels.
pub(crate) async fn run(node: Arc<Node>, metaservers: Metaservers, registration: Registration) {
    let mut worker = None::<Worker>;
    let mut registered = None;
    loop {
        let is_outage = node.membership.check_lease().is_err();
        node.disks
            .list()
            .into_iter()
            .for_each(|disk| disk.hold().set_outage(is_outage));
        let has_work = |orders: &Orders| {
            orders.held
                || registered != Some(orders.incarnation)
                || !unsearched(&node, orders).is_empty()
        };
        match metaservers.follower().orders().filter(has_work) {
            Some(orders) => {
                let worker = worker
                    .get_or_insert_with(|| node.workers.register("restore", Pace::Every(EVERY)));
                worker
                    .step(round(
                        &node,
                        &metaservers,
                        &registration,
                        orders,
                        &mut registered,
                    ))
                    .await;
            }
            None => worker = None,
        }
        tokio::time::sleep(EVERY).await;
    }
}

async fn round(
    node: &Arc<Node>,
    metaservers: &Metaservers,
    registration: &Registration,
    orders: Orders,
    registered: &mut Option<Incarnation>,
) -> Result<()> {
    if *registered != Some(orders.incarnation) {
        rejoin(node, metaservers, registration, orders.incarnation).await?;
        *registered = Some(orders.incarnation);
    }
    // Disks that were unknown before the registration may have been searched already.
    let orders = refresh(metaservers).await?;
    if *registered != Some(orders.incarnation) {
        return Ok(());
    }
    let mut searches = JoinSet::new();
    for disk in unsearched(node, &orders) {
        let search = Box::pin(search::run(
            Arc::clone(node),
            disk.clone(),
            metaservers.clone(),
            orders.incarnation,
        ));
        searches.spawn(async move { disk.unless_hung(search).await });
    }
    searches.join_all().await.into_iter().collect()
}

/// Registers the disks again, because the restored state may have outdated records of them, or none.
async fn rejoin(
    node: &Arc<Node>,
    metaservers: &Metaservers,
    registration: &Registration,
    incarnation: Incarnation,
) -> Result<()> {
    // Chunks that the lost history deleted may be referenced again.
    node.doomed.clear();
    let save = move |disk: &Disk| {
        if let Err(error) = saved::write(disk.path(), incarnation) {
            tracing::warn!(
                "cannot save the incarnation on {}: {error}",
                disk.path().display()
            );
        }
        Ok(probe_disk(disk))
    };
    let mut probes = Vec::new();
    for disk in node.disks.list() {
        // A hung disk must not keep out the others.
        let probe = node.turns.take(&disk, save).await.ok();
        probes.extend(probe.or_else(|| node.disks.last_probe(disk.identity().disk)));
    }
    let mut disks = node.complete(node.disks.gather(probes));
    disks.retain(|report| {
        report
            .disk
            .is_some_and(|disk| node.disks.find(disk).is_ok())
    });
    let register = |disks: Vec<DiskReport>| {
        let registration = Registration {
            disks,
            ..registration.clone()
        };
        metaservers.call(MetaBody::Register(registration), ANSWER_WAIT)
    };
    match register(disks.clone()).await {
        Err(error) if error.code == Code::Configuration => {}
        registered => return registered.map(drop),
    }
    // One disk that is refused, for example because it was removed, must not keep out the others.
    for disk in disks {
        match register(vec![disk]).await {
            Err(error) if error.code == Code::Configuration => tracing::warn!("{error}"),
            registered => drop(registered?),
        }
    }
    Ok(())
}

/// The disks that are part of the restored cluster and have not been searched.
fn unsearched(node: &Node, orders: &Orders) -> Vec<Disk> {
    let map = node.membership.map();
    let is_due = |id| orders.must_search(id) && map.topology.disks.contains_key(&id);
    node.disks
        .list()
        .into_iter()
        .filter(|disk| is_due(disk.identity().disk))
        .collect()
}

async fn refresh(metaservers: &Metaservers) -> Result<Orders> {
    let follower = metaservers.follower();
    follower.obey(metaservers.call(follower.request(), ANSWER_WAIT).await?)
}

async fn call(metaservers: &Metaservers, op: RecoveryOp) -> Result<RecoveryReply> {
    match metaservers
        .call(MetaBody::Admin(AdminOp::Recovery(op)), ANSWER_WAIT)
        .await?
    {
        MetaReply::Admin(AdminReply::Recovery(reply)) => Ok(reply),
        _ => Err(Error::malformed("unexpected reply type")),
    }
}
