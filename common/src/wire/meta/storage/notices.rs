//! The reply to a dataserver's poll, which tells it whether any other request is needed.

use super::scrub::ScrubOrders;
use crate::ids::DiskId;
use crate::version::FeatureLevel;
use serde::{Deserialize, Serialize};

/// The leader's notices for one dataserver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notices {
    /// The leader's term. A new leader needs the reports that the last one kept in memory.
    pub term: u64,
    /// The number of changes to accounts, revocations and security settings.
    pub account_changes: u64,
    /// The cluster's feature level.
    pub level: FeatureLevel,
    /// The orders for the scrubbers.
    pub scrub: Option<ScrubOrders>,
    /// The dataserver's disks that should ask for their due chunks.
    pub due: Vec<DiskId>,
    /// The disks that should ask for due chunks several times a second, because writers may be waiting for the deletions.
    pub urgent: Vec<DiskId>,
}
