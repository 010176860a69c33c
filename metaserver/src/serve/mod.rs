//! Handles requests from clients, dataservers and admins, and runs the background tasks.
//!
//! A process has one `ShardService`, exported as [`Service`], for each shard that it hosts. It answers `requests`, runs
//! `workers`, and talks to the other `shards`. Shard 0 also has a `ClusterService`, for the duties in `cluster`. Each of
//! these modules keeps its own state private. `leadership` starts and stops the leader's tasks.

mod cluster;
mod leadership;
mod lookup;
mod map_throttle;
mod metrics;
mod quota_metrics;
mod requests;
mod restore;
mod service;
mod shards;
mod workers;

pub use crate::deprecated::serve::*;
pub(crate) use cluster::admin::dashboard::DashboardSlot;
pub(crate) use cluster::faults::report_as_follower;
pub use cluster::workers::members::reconcile_members;
pub use cluster::workers::placement::place;
pub(crate) use cluster::workers::reports::report_workers;
pub use leadership::{BootstrapOptions, LeaderStatus, lead};
pub(crate) use metrics::publish_metrics;
pub use requests::connection::accept_loop;
pub use requests::invalidation::Invalidations;
pub use requests::locks::expire_dead_clients;
pub(crate) use service::ShardService;
pub use service::{Settings, ShardService as Service};
pub use workers::admission::follow_admission;
#[doc(hidden)]
pub use workers::backups::BACKUP_RUNNER;
pub use workers::clock::keep_time;
#[doc(hidden)]
pub use workers::conversion::queue as conversion_queue;
pub use workers::gc::collect_garbage;
pub use workers::maintenance::run_maintenance;
pub use workers::merging::merge;
pub use workers::schedules::run_schedules;
