//! Snapshots, undelete and backups.

pub(super) mod backups;
pub(super) mod lost_data;
mod schedules;
mod snapshot_figures;
pub(super) mod snapshots;
pub(super) mod undelete;
