//! Finds and tracks bad and missing replicas.

pub(super) mod integrity;
pub(super) mod missing;
pub(super) mod quarantine;
pub(super) mod unverified;
pub(super) mod verification;
