//! Mounts of a cluster that is full, unreachable or refuses them.

pub(super) mod full;
pub(super) mod outages;
pub(super) mod revoked;
