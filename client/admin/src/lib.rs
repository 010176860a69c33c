//! The health of a cluster and the progress of its background work, for the command line and the dashboard.
//!
//! This crate is internal to Quarry, and its API may change in any release. Each module uses only those below it:
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | [`doctor`] | Checks of this machine and of its paths to the servers |
//! | [`status`] | Gathering the leader's reports, and checking servers, disks and pools |
//! | [`subsystems`] | The state and conditions of drains, scrubs, balancing and the like |
//! | [`health`] | The model: conditions, their severities and the verdict |
//! | [`no_leader`], [`upgrade`], [`user_ids`] | A lost quorum, the progress of an upgrade, and the ids of new users |
//! | [`text`], [`future`] | Formatting, and boxed futures |
//!
//! The rules that the metaserver's metrics apply too are in `quarry_common::wire::health`.

pub mod doctor;
pub mod future;
pub mod health;
pub mod no_leader;
pub mod status;
pub mod subsystems;
pub mod text;
pub mod upgrade;
pub mod user_ids;
