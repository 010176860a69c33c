//! A dataserver without storage, for the scale rig in `tests/rig`. It runs the real loops that talk to the leader.

use super::{
    admission, certificate, encryption, heartbeat, insist, may_connect, poll, register, reports,
};
use crate::gc::due;
use crate::metaservers::Metaservers;
use crate::node::Node;
use crate::node::disks::Disks;
use crate::node::membership::{Membership, boot_time};
use quarry_common::Result;
use quarry_common::identity::Identity;
use quarry_common::ids::{ChunkId, DiskId, Epoch, OpenNumber, PoolId, ServerId};
use quarry_common::map::ClusterMap;
use quarry_common::net::{Dial, Endpoint};
use quarry_common::wire::Revision;
use quarry_common::wire::meta::scrub::ScrubReport;
use quarry_common::wire::meta::{Heartbeat, MetaBody, Registration};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// A registered dataserver whose disks exist only in its reports.
pub struct Hollow {
    /// The shared state, which has no disks.
    pub node: Arc<Node>,
    /// The link to the leader.
    pub metaservers: Metaservers,
    /// The registration, with the ids of the disks.
    pub registration: Registration,
}

impl Hollow {
    /// Opens a dataserver's endpoint.
    ///
    /// # Errors
    /// Those of [`Endpoint::server`].
    pub fn listen(identity: Arc<Identity>, address: SocketAddr) -> Result<Endpoint> {
        Endpoint::server(identity, address, may_connect)
    }

    /// Sends the requests of a dataserver that starts. Disks without an id are new.
    ///
    /// # Errors
    /// The leader's refusal.
    pub async fn register(
        endpoint: &Endpoint,
        addresses: Vec<(ServerId, String)>,
        mut registration: Registration,
    ) -> Result<Hollow> {
        let cluster = endpoint.identity().name().cluster;
        let dial = Dial::new(endpoint.offering(Revision::LATEST));
        let metaservers = Metaservers::new(dial.clone(), cluster, addresses);
        let address = registration.address.clone();
        let process = endpoint.process();
        insist(&metaservers, MetaBody::Introduce { address, process }).await?;
        encryption::is_required(&metaservers).await?;
        if registration
            .disks
            .iter()
            .any(|report| report.disk.is_none())
        {
            let since = Epoch::ZERO;
            let from = None;
            insist(&metaservers, MetaBody::Map { since, from }).await?;
            let ids = register(&metaservers, registration.clone()).await?.disks;
            for (report, id) in registration.disks.iter_mut().zip(ids) {
                report.disk = Some(id);
            }
        }
        for report in &mut registration.disks {
            report.previous_open = report.open_number;
            report.open_number = OpenNumber(rand::random());
        }
        let membership = Membership::new(register(&metaservers, registration.clone()).await?.keys);
        let disks = Disks::new(Vec::new(), Vec::new());
        Ok(Hollow {
            node: Arc::new(Node::new(cluster, membership, disks, dial, None)),
            metaservers,
            registration,
        })
    }

    /// The ids of the disks.
    pub fn disks(&self) -> impl Iterator<Item = DiskId> {
        self.registration
            .disks
            .iter()
            .filter_map(|report| report.disk)
    }

    /// Sends the periodic requests other than heartbeats, until it is dropped.
    pub async fn poll(&self) {
        for disk in self.disks() {
            self.node.scrub.publish(ScrubReport {
                disk,
                verified_since: None,
                slices_verified: 0,
                is_overdue: false,
                run: None,
                found: 0,
                bad: 0,
                lost: 0,
                error: None,
            });
        }
        let node = || Arc::clone(&self.node);
        let leader = || self.metaservers.clone();
        let endpoint = self.node.dial.endpoint();
        let rules = admission::Rules::new(endpoint.clone());
        tokio::join!(
            Box::pin(admission::run(
                rules,
                node(),
                leader(),
                CancellationToken::new()
            )),
            Box::pin(poll::run(node(), leader())),
            Box::pin(reports::run(node(), leader())),
            Box::pin(reports::repeat_classes(node(), leader())),
            Box::pin(certificate::keep_renewed(
                endpoint.clone(),
                leader(),
                self.node.workers.clone()
            )),
        );
    }

    /// Sends a heartbeat, fetches the changes after `epoch`, and returns their epoch. It discards them, and uses the
    /// `shared` map instead.
    ///
    /// # Errors
    /// Those of the leader.
    pub async fn beat(&self, epoch: Epoch, shared: Arc<ClusterMap>) -> Result<Epoch> {
        let sent_at = boot_time();
        let disks = self.registration.disks.clone();
        let (epoch, keys) =
            heartbeat::exchange(&self.metaservers, Heartbeat { epoch, disks }, drop).await?;
        let is_newer = shared.epoch > self.node.membership.map().epoch;
        self.node
            .membership
            .install(is_newer.then_some(shared), keys, sent_at);
        Ok(epoch)
    }

    /// Passes a disk's due chunks to `delete`, until it is dropped.
    pub async fn collect(&self, disk: DiskId, delete: impl Fn(&[(PoolId, ChunkId)])) {
        let mut trigger = due::Trigger::new(&self.node, disk, Duration::MAX);
        // Until the level is known, each disk would poll as it does in an older cluster.
        while !self.node.notices.is_enabled() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let never = CancellationToken::new();
        let delete = |chunks: Vec<_>| {
            delete(&chunks);
            std::future::ready(Ok(chunks))
        };
        loop {
            if trigger.wait(false).await
                && let Err(error) = due::drain(&self.metaservers, disk, &never, &delete).await
            {
                tracing::debug!("cannot delete the due chunks: {error}");
            }
        }
    }
}
