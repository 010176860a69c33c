//! Keeps a dataserver with the latest incarnation of its cluster, and applies the hold on deletion to its disks.

use crate::disk::{Disk, Hold};
use quarry_common::ids::DiskId;
use quarry_common::net::{MetaCall, Peer};
use quarry_common::sync::lock;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::recovery::{Incarnation, Orders, RecoveryOp, RecoveryReply};
use quarry_common::wire::meta::{AdminOp, MetaAnswer, MetaBody, MetaReply};
use quarry_common::{Code, Error, Result};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// A dataserver's view of the last restore.
#[derive(Default)]
pub(crate) struct Follower(Mutex<State>);

#[derive(Default)]
struct State {
    /// The latest incarnation that this dataserver has followed, also before it started.
    known: Option<Incarnation>,
    orders: Option<Orders>,
    holds: BTreeMap<DiskId, Arc<Hold>>,
}

impl State {
    fn apply_holds(&self) {
        let Some(orders) = &self.orders else { return };
        for (disk, hold) in &self.holds {
            // A disk that returns after the confirmation may still have referenced chunks in its trash.
            hold.set_searched(!orders.must_search(*disk));
            hold.set_restore(orders.held || orders.must_search(*disk));
        }
    }
}

fn rank(incarnation: &Incarnation) -> impl Ord + use<> {
    (incarnation.restored_at, incarnation.number)
}

impl Follower {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// Starts with the latest of the incarnations that the disks have saved.
    pub(crate) fn remember(&self, saved: impl Iterator<Item = Incarnation>) {
        self.state().known = saved.max_by_key(rank);
    }

    /// Applies the hold to these disks too.
    pub(crate) fn attach<'a>(&self, disks: impl Iterator<Item = &'a Disk>) {
        let mut state = self.state();
        state
            .holds
            .extend(disks.map(|disk| (disk.identity().disk, disk.hold())));
        state.apply_holds();
    }

    /// The latest orders, if the cluster has been restored.
    pub(super) fn orders(&self) -> Option<Orders> {
        self.state().orders.clone()
    }

    pub(super) fn request(&self) -> MetaBody {
        MetaBody::Admin(AdminOp::Recovery(RecoveryOp::Follow(self.state().known)))
    }

    /// Applies the reply to [`Follower::request`], unless a later one has overtaken it.
    pub(super) fn obey(&self, reply: MetaReply) -> Result<Orders> {
        let MetaReply::Admin(AdminReply::Recovery(RecoveryReply::Follow(orders))) = reply else {
            return Err(Error::malformed("unexpected reply type"));
        };
        let mut state = self.state();
        if state
            .known
            .is_some_and(|known| rank(&known) > rank(&orders.incarnation))
        {
            return Err(superseded());
        }
        if state.known != Some(orders.incarnation) {
            tracing::warn!(
                "the metadata was restored: following incarnation {}",
                orders.incarnation.number
            );
        }
        (state.known, state.orders) = (Some(orders.incarnation), Some(orders.clone()));
        state.apply_holds();
        Ok(orders)
    }

    /// Sends a request to a metaserver, after following its incarnation if it demands that.
    ///
    /// # Errors
    /// No reply arrived; `Unreachable` also if a restore has replaced that metaserver.
    pub(crate) async fn send(
        &self,
        request: &MetaCall,
        peer: &Peer,
        wait: Duration,
    ) -> Result<MetaAnswer> {
        let code = |answer: &MetaAnswer| answer.result.as_ref().err().map(|error| error.code);
        let mut answer = request.send(peer, wait).await?;
        if code(&answer) == Some(Code::NoLease) {
            self.obey(
                MetaCall::of(self.request())
                    .send(peer, wait)
                    .await?
                    .result?,
            )?;
            answer = request.send(peer, wait).await?;
        }
        let known = self.state().known.map_or(0, |known| known.number);
        match code(&answer) {
            // Only the leader's epoch is current.
            Some(Code::NotLeader) => Ok(answer),
            Some(Code::NoLease) => Err(Error::new(
                Code::Overloaded,
                "the cluster's incarnation is changing",
            )),
            _ if answer.epoch.incarnation() < known => Err(superseded()),
            _ => Ok(answer),
        }
    }
}

fn superseded() -> Error {
    let text = "a restore of the metadata has replaced this metaserver: stop it, and list the restored one under \
                'metaservers' in this dataserver's configuration";
    Error::new(Code::Unreachable, text)
}
