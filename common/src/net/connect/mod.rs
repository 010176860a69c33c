//! Finds and reaches peers: name resolution, routes, dialing, probes and the cache of connections.

pub(super) mod dial;
pub(super) mod path_mtu;
pub(super) mod peers;
pub(super) mod probe;
pub(super) mod race;
pub(super) mod reroute;
pub(super) mod resolver;
pub(super) mod route;
