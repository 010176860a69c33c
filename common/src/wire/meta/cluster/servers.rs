//! The leader's view of each server's program, certificate and clock.

use crate::ids::ServerId;
use crate::time::Nanos;
use crate::version::{Build, FeatureLevel};
use serde::{Deserialize, Serialize};
use std::fmt;

/// All servers of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Servers {
    /// The cluster's feature level.
    pub level: FeatureLevel,
    /// The leader's clock.
    pub now: Nanos,
    /// The metaservers, including learners, and then the dataservers.
    pub servers: Vec<ServerInfo>,
}

/// The role of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ServerRole {
    /// A metaserver.
    Metaserver,
    /// A dataserver.
    Dataserver,
}

impl fmt::Display for ServerRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ServerRole::Metaserver => "metaserver",
            ServerRole::Dataserver => "dataserver",
        })
    }
}

/// One server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerInfo {
    /// The server's role.
    pub role: ServerRole,
    /// The server's number among the servers of its role.
    pub id: ServerId,
    /// The server's `host:port`.
    pub address: String,
    /// The last successful handshake. `None` if this leader has never reached the server.
    pub seen: Option<Handshake>,
    /// Why the latest attempt to reach it failed. `None` if it succeeded.
    pub error: Option<String>,
}

/// The information from a server's handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handshake {
    /// The server's version.
    pub build: Build,
    /// When its certificate expires.
    pub expires_at: Nanos,
    /// When it is due to renew the certificate.
    pub renews_at: Nanos,
    /// How many milliseconds its clock is ahead of the leader's. The first release does not say.
    pub clock_ahead_ms: Option<i64>,
}
