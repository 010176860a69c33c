//! What operators see of a cluster, also with wrong clocks.

pub(super) mod browser;
pub(super) mod clocks;
pub(super) mod doctor;
pub(super) mod monitoring;
