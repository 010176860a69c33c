//! The state that all parts of a running dataserver share.

mod bulk_clients;
pub mod caller;
pub mod disks;
pub mod io_limiter;
pub mod membership;
pub(crate) mod notices;
pub mod overload;
pub(crate) mod users;

use crate::budget::Budgets;
use crate::config::DataserverOptions;
use crate::disk::Disk;
use crate::gc::pending_delete::PendingDeletes;
use crate::node::disks::{DiskProbe, Disks};
use crate::node::io_limiter::DiskIoLimiter;
use crate::node::membership::Membership;
use crate::read::files::Files;
use crate::repair::backlog::Backlog;
use crate::repair::confirm::CONFIRMS_MAX;
use crate::repair::stats::RepairStats;
use crate::repair::throttle::RepairThrottle;
use crate::repair::verify_queue::VerifyQueue;
use crate::scrub::orders::ScrubLink;
use quarry_common::computer::Computer;
use quarry_common::identity::PeerName;
use quarry_common::ids::{ClusterId, ServerId};
use quarry_common::limits::BULK_STREAMS_MAX;
use quarry_common::net::Dial;
use quarry_common::net::Peer;
use quarry_common::sync::lock;
use quarry_common::wire::data::{DataReply, DataRequest};
use quarry_common::wire::meta::DiskReport;
use quarry_common::{Error, Result, codec};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::Semaphore;

/// Limit on concurrent chunk writes. Each takes a thread and a few MiB.
const WRITE_STREAMS_MAX: usize = 512;

/// Beyond this many chunk writes, idle ones are closed. It is well below the slots of one disk, and below the pipelines
/// of three members that may start at one server.
const IDLE_STREAMS_MAX: usize = 96;

/// Limit on concurrent chunk reads. Each holds two frames in memory.
const READ_STREAMS_MAX: usize = 2 * BULK_STREAMS_MAX as usize;

/// Limit on concurrent chunk reads by other dataservers.
const REPAIR_STREAMS_MAX: usize = 64;

/// Limit on concurrent conversions to erasure coding. Each holds up to 128 MiB, and all get a sixteenth of the memory.
fn conversions_max(computer: Computer) -> usize {
    (computer.memory / 16 / (128 << 20)).clamp(2, 32) as usize
}

/// The timeout for the next member's small write: longer than a slow sync, shorter than the
/// client's timeout.
const SMALL_WRITE_WAIT: Duration = Duration::from_secs(10);

/// The factor for the limits on clients' chunk streams. A dozen disks cannot serve more.
fn stream_scale(computer: Computer) -> usize {
    computer.scale().min(4)
}

/// The state that all parts of a running dataserver share.
pub struct Node {
    /// The cluster.
    pub cluster: ClusterId,
    /// The cluster map, the keys and the write lease.
    pub membership: Membership,
    /// The disks.
    pub disks: Disks,
    /// Connections to other dataservers.
    pub dial: Dial,
    /// The state for short-circuit reads; `None` if the Unix socket could not be opened.
    pub files: Option<Files>,
    /// The TCP port for large reads.
    pub tcp: Arc<crate::read::tcp::TcpPort>,
    /// One permit for each chunk that is being written.
    pub write_streams: Semaphore,
    /// One permit for each chunk that is being read.
    pub read_streams: Semaphore,
    /// One permit for each chunk that another dataserver copies.
    pub repair_streams: Semaphore,
    /// One permit for each copy that the metaservers wait for.
    pub confirms: Semaphore,
    /// One permit for each chunk that is being converted to erasure coding.
    pub(crate) conversions: Semaphore,
    /// The owners of the shares of the queues.
    pub(crate) users: users::Users,
    /// Throttles repair traffic.
    pub pace: RepairThrottle,
    /// Repair statistics.
    pub tally: RepairStats,
    /// Chunks that are pending delete, which repair must not fetch.
    pub doomed: PendingDeletes,
    /// Chunks that are queued for verification.
    pub suspects: VerifyQueue,
    /// The disks from which fragments are fetched last.
    pub(crate) suspect_disks: crate::fragment::SuspectDisks,
    /// The replicas that wait for repair.
    pub backlog: Backlog,
    /// The scrubbers' orders and reports.
    pub(crate) scrub: ScrubLink,
    /// The reply to the latest poll.
    pub(crate) notices: notices::NoticeBoard,
    /// The disks' searches for deletions that they have missed.
    pub(crate) comparisons: crate::gc::comparison::Comparisons,
    /// Limits concurrent blocking IO on each disk.
    pub turns: DiskIoLimiter,
    /// Admits the requests of clients.
    pub queues: overload::ClientQueues,
    /// Classifies backfill as moves or repair.
    pub moves: crate::repair::moves::MoveThrottle,
    /// Each disk's time for moves, merging and conversion.
    pub(crate) budgets: Budgets,
    /// The groups that each disk backfills.
    pub(crate) filling: crate::repair::filling::FillingGroups,
    /// This dataserver's background work.
    pub workers: quarry_common::worker::Workers,
    /// The leader's probes.
    pub(crate) probes: crate::probe::Probes,
    /// Counts requests and data.
    pub(crate) metrics: crate::metrics::Metrics,
    bulk_clients: Mutex<bulk_clients::BulkClients>,
    options: Mutex<Arc<DataserverOptions>>,
}

impl Node {
    /// Creates the shared state, with empty queues and default options.
    pub fn new(
        cluster: ClusterId,
        membership: Membership,
        disks: Disks,
        dial: Dial,
        files: Option<Files>,
    ) -> Node {
        let turns = DiskIoLimiter::of(disks.list().iter().map(|disk| disk.identity().disk));
        let budgets = Budgets::of(disks.list().iter().map(|disk| disk.identity().disk));
        let queues = overload::ClientQueues::new(&disks, turns.refusals());
        Node {
            cluster,
            membership,
            disks,
            dial,
            files,
            write_streams: Semaphore::new(WRITE_STREAMS_MAX * stream_scale(Computer::current())),
            read_streams: Semaphore::new(READ_STREAMS_MAX * stream_scale(Computer::current())),
            repair_streams: Semaphore::new(REPAIR_STREAMS_MAX * stream_scale(Computer::current())),
            users: users::Users::default(),
            confirms: Semaphore::new(CONFIRMS_MAX),
            conversions: Semaphore::new(conversions_max(Computer::current())),
            pace: RepairThrottle::default(),
            queues,
            moves: Default::default(),
            budgets,
            filling: Default::default(),
            tcp: Default::default(),
            workers: Default::default(),
            metrics: Default::default(),
            probes: Default::default(),
            tally: RepairStats::default(),
            doomed: PendingDeletes::default(),
            suspects: VerifyQueue::default(),
            suspect_disks: Default::default(),
            backlog: Backlog::default(),
            scrub: ScrubLink::default(),
            notices: Default::default(),
            comparisons: Default::default(),
            turns,
            bulk_clients: Mutex::default(),
            options: Mutex::default(),
        }
    }

    /// Whether idle chunk writes should make way for others.
    pub(crate) fn is_short_of_streams(&self) -> bool {
        let limit = WRITE_STREAMS_MAX * stream_scale(Computer::current());
        limit - self.write_streams.available_permits() > IDLE_STREAMS_MAX
    }

    /// The current options.
    pub(crate) fn options(&self) -> Arc<DataserverOptions> {
        Arc::clone(&lock(&self.options))
    }

    /// Applies new options.
    pub(crate) fn set_options(&self, options: DataserverOptions) {
        self.pace.set_rate(options.repair_rate_mib);
        *lock(&self.options) = Arc::new(options);
    }

    /// Starts to serve a registered disk. `Configuration` if its id is in use.
    pub(crate) fn add_disk(&self, disk: Disk, probe: DiskProbe) -> Result<()> {
        let id = disk.identity().disk;
        let count = self.disks.list().len() + 1;
        self.turns.add(id);
        self.budgets.add(id);
        self.queues.add(id, count, self.turns.refusals());
        self.disks.insert(disk, probe)
    }

    /// Builds each disk's report for the metaservers. Blocks on the file systems.
    pub fn reports(&self) -> Vec<DiskReport> {
        self.complete(self.disks.reports())
    }

    /// Adds the repair statistics to the reports. Does no IO.
    pub fn complete(&self, mut reports: Vec<DiskReport>) -> Vec<DiskReport> {
        for report in &mut reports {
            self.tally.complete(report);
        }
        reports
    }

    /// Returns a connection to another dataserver.
    ///
    /// # Errors
    /// Those of [`Dial::get`].
    pub async fn dataserver(&self, server: ServerId, address: &str) -> Result<Peer> {
        let name = PeerName::dataserver(self.cluster, server);
        self.dial.get(&name, address).await
    }

    /// Sends a request to another dataserver.
    ///
    /// # Errors
    /// The peer's error, a connection failure or a timeout.
    pub async fn call(
        &self,
        server: ServerId,
        address: &str,
        request: &DataRequest,
    ) -> Result<DataReply> {
        call_peer(&self.dataserver(server, address).await?, request).await
    }
}

/// Like [`Node::call`], on an established connection.
pub(crate) async fn call_peer(peer: &Peer, request: &impl serde::Serialize) -> Result<DataReply> {
    let asked = peer
        .requests
        .call(codec::encode(request).into(), SMALL_WRITE_WAIT);
    let answer = peer.while_alive(DataRequest::ping(), asked).await?;
    codec::decode::<Result<DataReply, Error>>("a dataserver's reply", &answer)?
}

/// Unix time in seconds, for checking the expiry of capabilities.
pub fn unix_seconds() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |now| now.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_computer_serves_more_streams() {
        assert_eq!([Computer::SMALL, Computer::LARGE].map(stream_scale), [1, 4]);
    }
}
