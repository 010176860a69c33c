//! Stops former metaservers that come back after a restore.
//!
//! They cannot join the new Raft group, and the dataservers ignore them. But two of them could still elect a leader, and
//! show an outdated namespace to clients that have their addresses.

use crate::recovery::{check_not_superseded, mark_superseded};
use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use quarry_common::identity::{PeerName, Role};
use quarry_common::ids::ServerId;
use quarry_common::net::{Dial, MetaCall};
use quarry_common::wire::Revision;
use quarry_common::wire::meta::recovery::{Incarnation, RecoveryOp};
use quarry_common::wire::meta::{AdminOp, MetaBody};
use quarry_common::worker::Pace;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_raft::end_process;
use quarry_metaserver_state::cluster::recovery;
use std::time::Duration;
use tokio::task::JoinSet;

/// The interval between attempts, and the timeout of each. It is about as long as an election takes.
const EVERY: Duration = Duration::from_secs(1);

/// How long after a restore the former addresses are tried.
const FENCE_FOR: Duration = Duration::from_secs(30 * 24 * 3600);

/// Tells the former metaservers to stop, whenever they are reachable.
pub(in crate::serve::cluster) async fn fence_former(service: ClusterService) {
    let is_recent = |restored_at| service.clock.now().since(restored_at) < FENCE_FOR;
    if !service
        .last_restore()
        .is_ok_and(|restore| is_recent(restore.incarnation.restored_at))
    {
        return;
    }
    let worker = service.workers.register("fencing", Pace::Every(EVERY));
    // Connections are cached by name, and a former metaserver may have the id of a current one.
    let dial = Dial::new(service.endpoint.offering(Revision::LATEST));
    loop {
        worker.tick().await;
        if worker
            .step(round(&service, &dial))
            .await
            .is_some_and(|at| !is_recent(at.restored_at))
        {
            return;
        }
    }
}

async fn round(service: &ClusterService, dial: &Dial) -> Result<Incarnation> {
    let restore = service.last_restore()?;
    let map = service.map();
    // A restore that the dataservers do not follow, such as a rehearsal, must not stop the real cluster.
    if restore.registered.len() * 2 <= map.topology.disks.len().saturating_sub(restore.out.len()) {
        return Ok(restore.incarnation);
    }
    let members = service.consensus.members();
    let call = MetaCall::of(MetaBody::Admin(AdminOp::Recovery(RecoveryOp::Supersede(
        restore.incarnation,
    ))));
    let mut calls = JoinSet::new();
    for (id, address) in restore.former {
        if members.iter().all(|member| member.address != address) {
            let name = PeerName::metaserver(map.topology.cluster, id);
            calls.spawn(fence(dial.clone(), (id, name), address, call.clone()));
        }
    }
    calls.join_all().await;
    Ok(restore.incarnation)
}

/// The former metaserver exits without a reply, and usually none is running.
async fn fence(dial: Dial, (id, name): (ServerId, PeerName), address: String, call: MetaCall) {
    if let Ok(peer) = dial.get(&name, &address).await {
        tracing::warn!("telling the former metaserver {id} at {address} to stop");
        call.send(&peer, EVERY).await.ok();
    }
}

impl ClusterService {
    /// Ends this process for good if `by` is a later restore than this metaserver knows.
    pub(super) fn handle_superseded(&self, peer: &Peer, by: Incarnation) -> Result<()> {
        if peer.name.role != Role::Metaserver {
            return Err(Error::new(
                Code::WrongRole,
                format!("{} may not replace a metaserver", peer.name),
            ));
        }
        let own = recovery::last_restore(&*self.kv)?;
        if own.is_some_and(|own| own.incarnation.restored_at >= by.restored_at) {
            return Ok(());
        }
        let dir = &self.settings.dir;
        if let Err(error) = mark_superseded(dir, by.number).and_then(|()| check_not_superseded(dir))
        {
            end_process(dir)(&error);
        }
        Ok(())
    }
}
