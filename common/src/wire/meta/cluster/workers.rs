//! Reports on background work and load, which every server sends to the leader for `quarry status`.

use super::servers::ServerRole;
use crate::encryption::Encryption;
use crate::ids::{DiskId, ServerId, Uid};
use crate::wire::bounds;
use crate::wire::meta::balance::MovePace;
use serde::{Deserialize, Serialize};
use std::time::Duration;

#[doc(hidden)]
pub use super::worker_updates::{ServerUpdate, SharedUsage, UpdateEncoder, UpdateReply};

/// The interval between two reports of a server.
pub const REPORT_EVERY: Duration = Duration::from_secs(2);

/// Workers in one report: enough for a dataserver with several hundred disks.
pub const WORKERS_MAX: usize = 2_048;

/// The length of a worker's name or error text in a report, in bytes.
pub const TEXT_LEN_MAX: usize = 512;

/// Buckets in the latency histogram of a report.
pub const LATENCY_BUCKETS_MAX: usize = 64;

/// Disks in one report, which is the most that a dataserver can register.
pub(super) const DISKS_MAX: usize = 256;

/// The users that a congested server names.
#[doc(hidden)]
pub const BUSIEST_USERS_MAX: usize = 5;

/// The names in one [`WorkersOp::Identify`].
#[doc(hidden)]
pub const IDENTIFIED_MAX: usize = 256;

/// A request about background work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkersOp {
    /// From a dataserver or a follower: replaces its previous report. → `Noted`
    Report(ServerReport),
    /// A page of the latest reports, ordered by role and id. Open to all users. → `Page`
    List {
        /// The last server of the previous page.
        after: Option<(ServerRole, ServerId)>,
    },
    /// From a dataserver: how fast its disks sync. → `Noted`
    #[doc(hidden)]
    SyncTimes(#[serde(deserialize_with = "bounds::at_most::<_, _, DISKS_MAX>")] Vec<SyncTime>),
    /// Lists the disks that are much slower than the others. Open to all users. → `SlowDisks`
    #[doc(hidden)]
    SlowDisks,
    /// From a dataserver or a follower: the encryption of its directories. → `Noted`
    #[doc(hidden)]
    Directories(
        #[serde(deserialize_with = "bounds::at_most::<_, _, DISKS_MAX>")] Vec<(String, Encryption)>,
    ),
    /// Lists the encryption of all directories. Open to all users. → `Encryption`
    #[doc(hidden)]
    Encryption,
    /// From a dataserver, in place of `Report` and `SyncTimes`. → `Updated`
    #[doc(hidden)]
    Update(Box<ServerUpdate>),
    /// Estimates when the moves will end. Open to all users. → `SecondsLeft`
    #[doc(hidden)]
    MovesEnd,
    /// From a dataserver: looks up the accounts of its clients by name. → `Identified`
    #[doc(hidden)]
    Identify(#[serde(deserialize_with = "bounds::at_most::<_, _, IDENTIFIED_MAX>")] Vec<String>),
    /// From a dataserver or a follower, while it is congested: its busiest users. → `Noted`
    #[doc(hidden)]
    UserLoads(
        #[serde(deserialize_with = "bounds::at_most::<_, _, BUSIEST_USERS_MAX>")] Vec<UserLoad>,
    ),
    /// Lists the busiest users of each congested server. Only admins see other users. → `BusiestUsers`
    #[doc(hidden)]
    BusiestUsers,
}

/// The reply to a [`WorkersOp`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkersReply {
    /// The report was stored.
    Noted(ClusterActivity),
    /// Some servers' reports.
    Page {
        /// The reports.
        servers: Vec<ServerWorkers>,
        /// Whether another page follows.
        more: bool,
    },
    /// The slow disks, ordered by id.
    #[doc(hidden)]
    SlowDisks(Vec<SlowDisk>),
    #[doc(hidden)]
    Encryption(EncryptionStatus),
    #[doc(hidden)]
    Updated(UpdateReply),
    #[doc(hidden)]
    SecondsLeft(Option<u64>),
    /// An entry for each name, which is `None` if there is no such user.
    #[doc(hidden)]
    Identified(Vec<Option<ShareOwner>>),
    #[doc(hidden)]
    BusiestUsers(Vec<BusyUser>),
}

/// The part of an account that decides whose share its requests use.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareOwner {
    pub uid: Uid,
    /// Whether it is an admin or a gateway.
    pub acts_for_others: bool,
}

impl ShareOwner {
    /// The user who is charged for a request that claims to be on behalf of `claimed`.
    pub fn charged(self, claimed: Option<Uid>) -> Uid {
        claimed.filter(|_| self.acts_for_others).unwrap_or(self.uid)
    }
}

/// A user's part of the time that requests have lately waited at one server.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserLoad {
    pub uid: Uid,
    pub percent: u8,
}

/// One of the busiest users of a server.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BusyUser {
    pub role: ServerRole,
    pub server: ServerId,
    /// `None` for a uid without an account, such as a local user of a mount.
    pub name: Option<String>,
    pub load: UserLoad,
}

/// The encryption at rest in a cluster.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionStatus {
    pub is_required: bool,
    pub directories: Vec<ServerDirectory>,
    /// The servers that have not reported to this leader.
    pub unknown: Vec<(ServerRole, ServerId)>,
}

/// A directory in which a server stores data.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerDirectory {
    pub role: ServerRole,
    pub server: ServerId,
    pub path: String,
    pub encryption: Encryption,
}

impl std::fmt::Display for ServerDirectory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} of {} {}",
            self.path.escape_debug(),
            self.role,
            self.server
        )
    }
}

/// How long the latest small syncs on a disk took.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncTime {
    /// The disk.
    pub disk: DiskId,
    /// The fastest one, or 0 if the disk has shown its speed by completing much other IO.
    pub best_ms: u64,
    /// The median time of the syncs.
    pub median_ms: u64,
}

/// A disk that is much slower than the others.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowDisk {
    /// The disk.
    pub disk: DiskId,
    /// The disk's median sync time.
    pub sync_ms: u64,
    /// The median over all disks.
    pub peers_ms: u64,
    /// Whether substitutes take its writes, where another disk fits.
    pub is_avoided: bool,
}

/// The state of the other dataservers, by which a dataserver paces its copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterActivity {
    /// The dataservers that are serving clients.
    pub busy: Vec<ServerId>,
    /// The disks that cannot be read.
    pub down: Vec<DiskId>,
    /// The pace of moves.
    pub pace: MovePace,
}

/// The activity of one server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerReport {
    /// A report on each of the server's workers.
    #[serde(deserialize_with = "bounds::at_most::<_, _, WORKERS_MAX>")]
    pub workers: Vec<WorkerReport>,
    /// Whether clients are reading or writing chunks on it.
    pub has_clients: bool,
    /// The requests that it has refused as overloaded.
    pub refusals: RefusalCount,
    /// A dataserver's traffic since its previous report.
    pub traffic: Traffic,
}

/// A dataserver's traffic in one interval.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Traffic {
    /// The length of the interval.
    pub interval_ms: u64,
    /// Bytes that were read.
    pub read_bytes: u64,
    /// Bytes that were written.
    pub written_bytes: u64,
    /// Reads and writes of any size.
    pub requests: u64,
    /// The small ones among them, counted in the buckets of the request duration metric.
    #[serde(deserialize_with = "bounds::at_most::<_, _, LATENCY_BUCKETS_MAX>")]
    pub latency: Vec<u64>,
}

/// The requests that a server has refused as overloaded since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusalCount {
    /// The number of refused requests.
    pub count: u64,
    /// The age of the latest one.
    pub last_ms_ago: Option<u64>,
}

/// A server's latest report. The ages in it are as of the time of the report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerWorkers {
    /// The server's role.
    pub role: ServerRole,
    /// The server's number among the servers of its role.
    pub id: ServerId,
    /// The age of the report.
    pub reported_ms_ago: u64,
    /// The report.
    pub report: ServerReport,
}

/// The state of one worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerReport {
    /// The worker's name, such as `backfill`.
    pub name: String,
    /// The disk that it works on, if each disk has such a worker.
    pub disk: Option<DiskId>,
    /// How fast it works.
    pub pace: Pace,
    /// How long the current round has been running. `None` between rounds.
    pub running_ms: Option<u64>,
    /// The number of finished rounds, including failed ones.
    pub rounds: u64,
    /// How far its current job is, if it has one.
    pub progress: Option<Progress>,
    /// How long every round has failed. `None` if the latest round succeeded.
    pub failing_ms: Option<u64>,
    /// The worker's latest error, which stays after later rounds have succeeded.
    pub last_error: Option<WorkerError>,
}

/// An error that ended a round.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerError {
    /// The message.
    pub text: String,
    /// The age of the error.
    pub ms_ago: u64,
}

/// How fast a worker works.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pace {
    /// The worker pauses for this long between rounds.
    Every(Duration),
    /// The worker runs whenever there is something to do.
    OnDemand,
    /// The worker is limited to this rate.
    BytesPerSecond(u64),
    /// The worker runs for this percentage of the time.
    PercentOfTime(u8),
}

/// How far a job is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The finished amount.
    pub done: u64,
    /// The size of the job, if it is known.
    pub total: Option<u64>,
    /// The unit of both numbers.
    pub unit: Unit,
}

/// The unit of [`Progress`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Unit {
    /// Bytes.
    Bytes,
    /// Chunks.
    Chunks,
    /// Placement groups.
    Groups,
    /// Anything else.
    Items,
}

/// A duration in the milliseconds of a report.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
