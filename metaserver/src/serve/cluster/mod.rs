//! The duties of shard 0, which concern the whole cluster.
//!
//! `admin` answers admins, `dataservers` and `relay` answer dataservers, and `workers` maintains the cluster map. Their
//! state is private to this module, and other shards do not have it.

pub(super) mod admin;
mod bootstrap;
mod capacity;
mod dataservers;
pub(super) mod faults;
mod group_commit;
pub(super) mod metrics;
mod notices;
mod recovery;
mod relay;
mod shard_reports;
mod status;
mod survey;
pub(super) mod workers;

use super::{DashboardSlot, ShardService};
use crate::controller::MapSummary;
use quarry_common::wire::capacity::ClusterSpace;
use quarry_common::{Error, Result};
use std::ops::Deref;
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// A handle on the service of shard 0, with the state of its duties for the cluster. It dereferences to that service,
/// because those duties use the shard's log and state.
#[derive(Clone)]
pub(super) struct ClusterService {
    pub(super) shard: Arc<ShardService>,
    state: Arc<ClusterState>,
}

/// The in-memory state that only shard 0 has.
#[derive(Default)]
pub(super) struct ClusterState {
    commits: dataservers::Commits,
    introducing: dataservers::BeingIntroduced,
    survey: Arc<survey::Survey>,
    faults: Mutex<faults::FaultState>,
    redirected: Mutex<faults::Redirected>,
    announcements: Mutex<notices::Announcements>,
    scrub_reports: admin::scrub::ScrubReports,
    balancing: workers::balancing::Shared,
    gateways: Mutex<admin::gateways::Gateways>,
    dashboard: admin::dashboard::DashboardState,
    worker_reports: Mutex<workers::reports::Reports>,
    /// The summary of the map in the last status.
    map_summary: tokio::sync::Mutex<MapSummary>,
    /// The latest figures for `df`, and the time until which they are reused.
    space: tokio::sync::Mutex<Option<(Instant, ClusterSpace)>>,
    /// Held by the one request that polls whether the view has settled.
    settling: tokio::sync::Mutex<()>,
    last_totals: shard_reports::LastTotals,
    archive: Mutex<recovery::archiver::Progress>,
}

impl Deref for ClusterService {
    type Target = ShardService;

    fn deref(&self) -> &ShardService {
        &self.shard
    }
}

impl ShardService {
    /// Lets users log in to the dashboard in `slot`. Only for a new service of shard 0.
    pub(crate) fn with_dashboard(mut self, slot: DashboardSlot) -> ShardService {
        let mut state = ClusterState::default();
        state.dashboard.local = slot;
        self.cluster = Some(Arc::new(state));
        self
    }

    /// The cluster service, if this is shard 0.
    pub(super) fn cluster(self: &Arc<Self>) -> Option<ClusterService> {
        Some(ClusterService {
            state: self.cluster.clone()?,
            shard: Arc::clone(self),
        })
    }

    /// The cluster service, for a request that [`ShardService::check_addressed`] accepts only in shard 0.
    pub(super) fn require_cluster(self: &Arc<Self>) -> Result<ClusterService> {
        self.cluster()
            .ok_or_else(|| Error::bug("a request for shard 0 reached another shard"))
    }
}
