//! Handles requests about scrubbing. The disks do the work: the leader hands out orders, lists referenced chunks, and
//! keeps each disk's latest report in memory.

use crate::controller::damage::Damage;
use crate::serve::cluster::ClusterService;
use crate::serve::requests::caller::Peer;
use crate::serve::shards::copies::if_silent;
use crate::shards::map_copy::list_inventory;
use bytes::Bytes;
use quarry_common::identity::PeerName;
use quarry_common::ids::{ChunkId, DiskId, Epoch, PoolId, ServerId, Version};
use quarry_common::map::DiskState;
use quarry_common::sync::lock;
use quarry_common::version::Feature;
use quarry_common::wire::data::DataRequest;
use quarry_common::wire::data::inspect::Inspect;
use quarry_common::wire::meta::scrub::{
    BAD_CHUNKS_MAX, DiskScrub, ScrubOp, ScrubOrders, ScrubReply, ScrubReport, ScrubStatus,
    Unreadable,
};
use quarry_common::wire::meta::{CodedChunk, Liveness};
use quarry_common::{Code, Result, codec, task};
use quarry_metaserver_state::cluster::scrub;
use quarry_metaserver_state::format::keys::{self, SystemKey};
use quarry_metaserver_state::machine::command::Action;
use quarry_metaserver_store::{Family, blocking};
use std::collections::{BTreeMap, HashSet};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// How long a report counts as current. Dataservers report every second.
const CURRENT_FOR: Duration = Duration::from_secs(5);

/// How long a status request waits for disks that have not reported to this leader yet, so that a change of leader
/// does not hide bad replicas.
const FIRST_REPORT_WAIT: Duration = Duration::from_millis(1_500);

/// The timeout for telling a dataserver about new orders.
const WAKE_WAIT: Duration = Duration::from_secs(1);

/// The most chunks in the reply to [`ScrubOp::UnreadableChunks`].
const NAMED_CHUNKS_MAX: usize = 1 << 14;

type Chunks = Vec<(PoolId, ChunkId)>;

/// The latest reports of the disks.
#[derive(Default)]
pub(in crate::serve::cluster) struct ScrubReports {
    /// Each disk's report, with the time at which it arrived.
    reports: Mutex<BTreeMap<DiskId, (ScrubReport, Instant)>>,
    /// The chunks of each disk's bad replicas.
    bad_chunks: Mutex<BTreeMap<DiskId, Chunks>>,
    orders: Mutex<DecodedOrders>,
}

/// The scrub settings by dataserver. Their record can list every disk, so it is not decoded for each poll.
#[derive(Default)]
struct DecodedOrders {
    /// The stored record and the epoch of the topology that these come from.
    source: Option<(Option<Bytes>, Epoch)>,
    interval_seconds: u32,
    requests: BTreeMap<ServerId, Vec<(DiskId, Version)>>,
}

impl ScrubReports {
    /// The number of bad or missing replicas of each disk that has reported lately.
    pub(in crate::serve::cluster) fn bad_replicas(&self) -> BTreeMap<DiskId, u64> {
        let reports = self.lock();
        let current = reports
            .values()
            .filter(|(_, at)| at.elapsed() < CURRENT_FOR);
        current
            .map(|(report, _)| (report.disk, report.bad))
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<DiskId, (ScrubReport, Instant)>> {
        lock(&self.reports)
    }

    fn damage(&self) -> Damage {
        let mut damage = Damage::default();
        let named = lock(&self.bad_chunks).clone();
        for (disk, _) in self.bad_replicas().into_iter().filter(|(_, bad)| *bad > 0) {
            damage.add(disk, named.get(&disk).map_or(&[], Vec::as_slice));
        }
        damage
    }
}

impl ClusterService {
    /// Answers a request about scrubbing.
    pub(super) async fn scrub(&self, peer: &Peer, op: ScrubOp) -> Result<ScrubReply> {
        self.consensus.read_barrier().await?;
        match op {
            ScrubOp::Status => {
                peer.user()?;
                self.settled_scrub_status().await.map(ScrubReply::Status)
            }
            ScrubOp::Change(change) => {
                self.check_admin(peer)?;
                self.require(Feature::Scrubbing, "scrubbing")?;
                self.propose(Version::default(), Action::Scrub(change))
                    .await?;
                self.wake_scrubbers();
                self.scrub_status().map(ScrubReply::Status)
            }
            ScrubOp::Report(reports) => self.scrub_orders(peer, reports).map(ScrubReply::Orders),
            ScrubOp::BadChunks(disks) => self
                .note_bad_chunks(peer, disks)
                .map(|()| ScrubReply::Noted),
            ScrubOp::Unreadable => {
                peer.user()?;
                Ok(ScrubReply::Unreadable(blocking(|| self.unreadable())))
            }
            ScrubOp::UnreadableChunks => Ok(blocking(|| self.unreadable_chunks())),
            ScrubOp::Referenced { pool, first, last } => {
                peer.dataserver()?;
                let page = list_inventory(&*self.shard, pool, first..=last).await;
                let (chunks, next) = page.map_err(if_silent(Code::Busy))?;
                let map = self.map();
                let found = map.topology.pools.get(&pool);
                if found.is_some_and(|pool| pool.redundancy.scheme().is_some()) {
                    return Ok(ScrubReply::Coded { chunks, next });
                }
                let chunks = chunks.iter().map(CodedChunk::committed).collect();
                Ok(ScrubReply::Referenced { chunks, next })
            }
        }
    }

    fn note_bad_chunks(&self, peer: &Peer, disks: Vec<(DiskId, Chunks)>) -> Result<()> {
        let server = peer.dataserver()?;
        let map = self.map();
        let mut named = lock(&self.state.scrub_reports.bad_chunks);
        for (disk, mut chunks) in disks {
            if map.disk(disk).is_ok_and(|(disk, _)| disk.server == server) {
                chunks.truncate(BAD_CHUNKS_MAX);
                named.insert(disk, chunks);
            }
        }
        Ok(())
    }

    fn down_disks(&self) -> HashSet<DiskId> {
        let map = self.map();
        let health = self.health();
        let disks = map.topology.disks.iter();
        let down = disks.filter(|(id, disk)| !health.is_read(**id, disk));
        down.map(|(id, _)| *id).collect()
    }

    fn unreadable(&self) -> Unreadable {
        let damage = self.state.scrub_reports.damage();
        damage.unreadable(&self.map(), &self.down_disks())
    }

    /// Every copy asks this, so a cluster without bad replicas answers at once.
    fn unreadable_chunks(&self) -> ScrubReply {
        let reports = &self.state.scrub_reports;
        let mut chunks = Vec::new();
        let mut is_incomplete = false;
        if !lock(&reports.bad_chunks).is_empty() {
            let damage = reports.damage();
            let note = |chunk| chunks.push(chunk);
            let found = damage.find_unreadable(&self.map(), &self.down_disks(), note);
            let hides_loss = |(report, _): &(ScrubReport, Instant)| {
                report.lost > 0 && damage.is_suspect(report.disk)
            };
            is_incomplete = found.may_be_more
                || chunks.len() > NAMED_CHUNKS_MAX
                || reports.lock().values().any(hides_loss);
            chunks.truncate(NAMED_CHUNKS_MAX);
        }
        ScrubReply::UnreadableChunks {
            chunks,
            is_incomplete,
        }
    }

    /// Notes a dataserver's reports on its own disks, and returns its orders.
    pub(in crate::serve::cluster) fn scrub_orders(
        &self,
        peer: &Peer,
        reports: Vec<ScrubReport>,
    ) -> Result<Option<ScrubOrders>> {
        let server = peer.dataserver()?;
        let map = self.map();
        let now = Instant::now();
        let is_own = |disk: &DiskId| {
            let found = map.topology.disks.get(disk);
            found.is_some_and(|disk| disk.server == server)
        };
        let own = reports.into_iter().filter(|report| is_own(&report.disk));
        let known = &self.state.scrub_reports;
        for report in own {
            let disk = report.disk;
            let is_intact = report.bad == 0;
            known.lock().insert(disk, (report, now));
            if is_intact {
                lock(&known.bad_chunks).remove(&disk);
            }
        }
        if !self.offers(Feature::Scrubbing)? {
            return Ok(None);
        }
        let mut orders = lock(&known.orders);
        let view = self.kv.view();
        let stored = view.get(Family::System, &keys::system(SystemKey::Scrub))?;
        let source = Some((stored, map.topology.changed_at));
        if orders.source != source {
            let record = scrub::load(&*view)?;
            orders.requests.clear();
            for (id, request) in record.requests {
                if let Some(disk) = map.topology.disks.get(&id) {
                    orders
                        .requests
                        .entry(disk.server)
                        .or_default()
                        .push((id, request));
                }
            }
            (orders.source, orders.interval_seconds) = (source, record.interval_seconds);
        }
        Ok(Some(ScrubOrders {
            now: self.clock.now(),
            interval_seconds: orders.interval_seconds,
            requests: orders.requests.get(&server).cloned().unwrap_or_default(),
        }))
    }

    /// Tells the dataservers to fetch their orders now. One that misses this fetches them within a second.
    fn wake_scrubbers(&self) {
        let map = self.map();
        for (id, server) in &map.topology.servers {
            let name = PeerName::dataserver(map.topology.cluster, *id);
            let dial = self.dial.clone();
            let address = server.address.clone();
            let wake = async move {
                let peer = dial.get(&name, &address).await?;
                let request = codec::encode(&DataRequest::Inspect(Inspect::Wake));
                peer.requests.call(request.into(), WAKE_WAIT).await
            };
            task::spawn(tokio::time::timeout(WAKE_WAIT, Box::pin(wake)));
        }
    }

    async fn settled_scrub_status(&self) -> Result<ScrubStatus> {
        let begun = Instant::now();
        loop {
            let status = self.scrub_status()?;
            let is_new = self.health().listens_for(Instant::now()) < CURRENT_FOR;
            let is_awaited = |disk: &DiskScrub| {
                disk.serves != Liveness::Down
                    && !disk.is_reporting
                    && (is_new || disk.report.is_none())
            };
            if !status.is_enabled
                || !status.disks.iter().any(is_awaited)
                || begun.elapsed() >= FIRST_REPORT_WAIT
            {
                return Ok(status);
            }
            tokio::time::sleep(FIRST_REPORT_WAIT / 30).await;
        }
    }

    pub(in crate::serve::cluster) fn scrub_status(&self) -> Result<ScrubStatus> {
        let map = self.map();
        let record = scrub::load(&*self.kv)?;
        let is_enabled = self.offers(Feature::Scrubbing)?;
        let now = self.clock.now();
        let health = self.health();
        let mut reports = self.state.scrub_reports.lock();
        reports.retain(|disk, _| map.topology.disks.contains_key(disk));
        let all = map.topology.disks.iter();
        let in_use = all.filter(|(_, disk)| disk.state != DiskState::Out);
        let disks = in_use.map(|(id, disk)| DiskScrub {
            disk: *id,
            server: disk.server,
            serves: health.serves(*id, disk),
            request: record.requests.get(id).copied(),
            report: reports.get(id).map(|(report, _)| report.clone()),
            is_reporting: reports
                .get(id)
                .is_some_and(|(_, at)| at.elapsed() < CURRENT_FOR),
        });
        Ok(ScrubStatus {
            now,
            is_enabled,
            interval_seconds: record.interval_seconds,
            disks: disks.collect(),
        })
    }
}
