//! Lets one process serve several shards, each with a [`ShardService`] of its own.
//!
//! Every metaserver is a member of shard 0, whose service knows the process's other `replicas`. `transport` carries
//! `calls` from one shard to the leader of another, and `hold` stops them while `exports` begins a checkpoint or
//! `cuts` marks the logs for the archive.
//!
//! `members` makes a shard's Raft group follow the shard table, and `placement` chooses members and leaders. `host`,
//! `transactions` and `copies` drive [`crate::shards`]. `reports`, `totals`, `sizes` and `census`
//! describe a shard to shard 0.

mod calls;
pub(super) mod census;
pub(super) mod copies;
mod cuts;
pub(super) mod exports;
mod hold;
pub(super) mod host;
mod members;
pub(super) mod placement;
mod replicas;
pub(super) mod reports;
pub(super) mod sizes;
mod totals;
pub(super) mod transactions;
mod transport;

pub(super) use calls::{Call, LONG_CALL, Pressure, SHORT_CALL};
pub(super) use members::follow_shard_table;

use super::ShardService;
use crate::shards::commit::{Driver, Protocol};
use crate::shards::planner::Planner;
use quarry_common::ids::{ServerId, ShardId};
use quarry_common::wire::meta::{AdminOp, MetaBody};
use quarry_common::{Code, Error, Result};
use std::sync::Arc;

/// A service's own shard, and its state for reaching the others.
pub(super) struct ShardState {
    id: ShardId,
    /// The service of shard 0 in this process. `None` in that service itself.
    first: Option<Arc<ShardService>>,
    /// Only shard 0 has entries.
    replicas: replicas::Replicas,
    routes: transport::Routes,
    hold: hold::Hold,
    copies: copies::CopyState,
    commits: Driver,
    planner: Planner,
    exports: exports::Exports,
    log: Option<quarry_metaserver_raft::LogReader>,
    /// The setting `archive_log`.
    archives: bool,
    totals: tokio::sync::Mutex<totals::TotalsCache>,
    census: census::CensusCache,
}

impl ShardState {
    /// Creates the state of shard 0.
    pub(super) fn new(protocol: Protocol) -> ShardState {
        ShardState {
            id: ShardId::FIRST,
            first: None,
            replicas: Default::default(),
            routes: Default::default(),
            hold: Default::default(),
            copies: Default::default(),
            commits: Driver::new(protocol),
            planner: Default::default(),
            exports: Default::default(),
            log: None,
            archives: false,
            totals: Default::default(),
            census: Default::default(),
        }
    }
}

impl ShardService {
    /// Makes this the service of `shard`, in the process in which `first` serves shard 0.
    pub(crate) fn for_shard(mut self, shard: ShardId, first: Arc<ShardService>) -> ShardService {
        self.shards.id = shard;
        self.shards.first = Some(first);
        self.cluster = None;
        self
    }

    /// The shard that this service belongs to.
    pub(crate) fn shard(&self) -> ShardId {
        self.shards.id
    }

    /// Whether this is the service of shard 0.
    pub(crate) fn is_first(&self) -> bool {
        self.shards.first.is_none()
    }

    /// The service of shard 0 in this process, which may or may not lead.
    pub(super) fn first(&self) -> &ShardService {
        self.shards.first.as_deref().unwrap_or(self)
    }

    pub(super) fn own_id(&self) -> Result<ServerId> {
        self.identity.name().server_id()
    }

    /// Refuses a request that is meant for another shard, or that only shard 0 answers.
    pub(super) fn check_addressed(&self, shard: ShardId, body: &MetaBody) -> Result<()> {
        if shard != self.shard() {
            return Err(self.not_hosted(shard));
        }
        if self.is_first() || is_for_any_shard(body) {
            return Ok(());
        }
        let text = format!("shard {shard} does not answer this request: send it to shard 0");
        Err(Error::new(Code::Invalid, text))
    }
}

/// False for the requests of dataservers, and for those about the whole cluster.
fn is_for_any_shard(body: &MetaBody) -> bool {
    matches!(
        body,
        MetaBody::Read(_)
            | MetaBody::Mutate { .. }
            | MetaBody::OpenSession
            | MetaBody::RenewSession(_)
            | MetaBody::CloseSession(_)
            | MetaBody::Map { .. }
            | MetaBody::MapDiff(_)
            | MetaBody::WaitForLock(_)
            | MetaBody::Accessed(_)
            | MetaBody::Release(_)
            | MetaBody::AwaitRecall(_)
            | MetaBody::AwaitContention(_)
            | MetaBody::InheritSession { .. }
            | MetaBody::Shard(_)
            | MetaBody::Admin(
                AdminOp::Members
                    | AdminOp::Metaservers
                    | AdminOp::Settings
                    | AdminOp::TransferLeader(_)
                    | AdminOp::Fsck(_)
                    | AdminOp::InDoubt
                    | AdminOp::Clients(_)
            )
    )
}
