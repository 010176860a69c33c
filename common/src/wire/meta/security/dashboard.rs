//! Requests of the web dashboard, and of the command that logs in to it.

use super::account::Accounts;
use crate::error::Result;
use crate::identity::Credential;
use crate::time::Nanos;
use crate::wire::meta::{Schedule, Status};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The samples that the leader and a dashboard keep: half an hour of them.
pub const SAMPLES_MAX: usize = 900;

/// The clients in one reply.
pub const CLIENTS_MAX: usize = 200;

/// The schedules in one reply.
pub const SCHEDULES_MAX: usize = 200;

/// A request for the dashboard. All are open to all users, and none changes the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DashboardOp {
    /// A login link for the caller to the receiver's dashboard. Followers reply too. → `Link`
    Link,
    /// The status without the number of orphans, which only a scan finds. → `Status`
    Status,
    /// The samples and accounts that are new since the last poll. → `Poll`
    Poll {
        /// The time of the newest sample that the caller has.
        after: Nanos,
        /// The change counter of the accounts that the caller has.
        accounts: Option<u64>,
    },
    /// The busiest connections to the leader: all users' for an admin, otherwise the caller's. → `Clients`
    Clients,
    /// The schedules of the directories that the caller may search. → `Schedules`
    Schedules,
}

/// The reply to a [`DashboardOp`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum DashboardReply {
    /// A new link, or `None` if this metaserver has no dashboard.
    Link(Option<Link>),
    /// The status. Its `orphans` is 0.
    Status(Box<Status>),
    /// The changes.
    Poll {
        /// The newer samples, oldest first.
        samples: Vec<Sample>,
        /// The accounts with their change counter, unless the caller has them.
        accounts: Option<(u64, Box<Accounts>)>,
    },
    /// Connections.
    Clients {
        /// At most [`CLIENTS_MAX`], the busiest first.
        clients: Vec<ConnectedClient>,
        /// How many the caller may see.
        total: u64,
        /// Whether those are the connections of all users.
        all_users: bool,
    },
    /// Schedules.
    Schedules {
        /// At most [`SCHEDULES_MAX`].
        schedules: Vec<ListedSchedule>,
        /// Whether some were left out.
        more: bool,
    },
}

/// A link that logs a user in.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The URL, which contains a secret.
    pub url: String,
    /// How long it is valid.
    pub valid_for: Duration,
    /// The SHA-256 hash of the dashboard's TLS certificate, as browsers show it.
    pub fingerprint: String,
    /// Whether the cluster's CA has issued that certificate.
    pub is_issued_by_cluster: bool,
}

impl std::fmt::Debug for Link {
    /// Omits the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Link").finish_non_exhaustive()
    }
}

/// The dashboard, as the metaserver in the same process sees it.
pub trait LinkIssuer: Send + Sync {
    /// Creates a link for the user who has authenticated with `credential`.
    ///
    /// # Errors
    /// The dashboard cannot create one now.
    fn link(&self, credential: &Credential, is_admin: bool) -> Result<Link>;
}

/// The load of the whole cluster in one interval. Rates are per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// The end of the interval, in the cluster's time.
    pub at: Nanos,
    /// Bytes that the dataservers have served.
    pub read_bytes: f64,
    /// Bytes that the dataservers have written, counting every replica.
    pub written_bytes: f64,
    /// Bytes that repair and moves have copied.
    pub repair_bytes: f64,
    /// Metadata reads.
    pub meta_reads: f64,
    /// Metadata mutations.
    pub meta_writes: f64,
    /// Reads and writes that the dataservers have served.
    pub data_ops: f64,
    /// The latency of metadata reads and mutations, if there were any.
    pub meta_latency: Option<Latency>,
    /// The latency of small reads and writes on the dataservers, if there were any.
    pub data_latency: Option<Latency>,
}

/// Percentiles of the time that requests spend in a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Latency {
    /// The median.
    pub p50: Duration,
    /// The 99th percentile.
    pub p99: Duration,
}

/// A user's connection to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectedClient {
    /// Identifies the connection on this metaserver.
    pub id: u64,
    /// The user.
    pub user: String,
    /// The client's `IP:PORT`.
    pub address: String,
    /// The client's release.
    pub version: String,
    /// Whether it has opened an invalidation stream, as mounts do.
    pub caches: bool,
    /// The age of the connection.
    pub connected_for: Duration,
    /// The requests that it has sent.
    pub requests: u64,
}

/// A schedule with the state of its backups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedSchedule {
    /// The path of its directory.
    pub path: Vec<u8>,
    /// The schedule.
    pub schedule: Schedule,
    /// When the newest snapshot that was backed up was taken.
    pub backed_up: Option<Nanos>,
}
