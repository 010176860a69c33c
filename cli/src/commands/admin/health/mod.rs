//! Commands that check a cluster and its data.

pub mod dashboard;
pub mod doctor;
pub mod fsck;
pub mod scrub;
pub mod status;
pub mod top;
pub mod what_if;
