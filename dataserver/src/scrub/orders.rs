//! Reports the scrubbers' progress to the leader, and fetches their orders.

use super::ask;
use crate::metaservers::Metaservers;
use crate::node::Node;
use quarry_common::ids::{DiskId, Version};
use quarry_common::sync::lock;
use quarry_common::time::Nanos;
use quarry_common::wire::meta::scrub::{
    BAD_CHUNKS_MAX, ScrubOp, ScrubOrders, ScrubReply, ScrubReport,
};
use quarry_common::{Error, Result};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// How long naming the bad replicas may delay a report.
const BAD_CHUNKS_WAIT: Duration = Duration::from_secs(1);

/// The leader's orders, and when they arrived.
#[derive(Clone, Debug)]
pub(super) struct Orders(ScrubOrders, Instant);

impl Orders {
    /// The cluster's time.
    pub(super) fn now(&self) -> Nanos {
        let elapsed = i64::try_from(self.1.elapsed().as_nanos()).unwrap_or(i64::MAX);
        Nanos(self.0.now.0.saturating_add(elapsed))
    }

    /// The time within which every chunk is verified.
    pub(super) fn interval(&self) -> Duration {
        Duration::from_secs(self.0.interval_seconds.into())
    }

    /// The latest request for a disk.
    pub(super) fn request(&self, disk: DiskId) -> Option<Version> {
        let found = self.0.requests.iter().find(|(of, _)| *of == disk);
        found.map(|(_, request)| *request)
    }
}

/// The link between a dataserver's scrubbers and the leader.
#[derive(Default)]
pub struct ScrubLink {
    orders: watch::Sender<Option<Orders>>,
    reports: Mutex<BTreeMap<DiskId, ScrubReport>>,
    wake: Notify,
}

impl ScrubLink {
    fn reports(&self) -> MutexGuard<'_, BTreeMap<DiskId, ScrubReport>> {
        lock(&self.reports)
    }

    /// Follows the orders. There are none until a leader at feature level 2 has answered.
    pub(super) fn subscribe(&self) -> watch::Receiver<Option<Orders>> {
        self.orders.subscribe()
    }

    /// Sets a disk's scrub report.
    pub fn publish(&self, report: ScrubReport) {
        let outline = |report: &ScrubReport| {
            let run = report.run.map(|run| (run.request, run.slices_left == 0));
            (run, report.verified_since.is_some())
        };
        let new = outline(&report);
        let old = self.reports().insert(report.disk, report);
        if old.as_ref().map(outline) != Some(new) {
            self.wake();
        }
    }

    /// Passes the leader's orders to the scrubbers.
    pub fn set_orders(&self, orders: Option<ScrubOrders>) {
        self.orders
            .send_replace(orders.map(|orders| Orders(orders, Instant::now())));
    }

    /// Waits until a report should be sent early.
    pub async fn woken(&self) {
        self.wake.notified().await;
    }

    /// Reports and fetches the orders now.
    pub(super) fn wake(&self) {
        self.wake.notify_one();
    }
}

/// Tells the leader which replicas are bad, so that it can find the chunks that have no good one up.
async fn name_bad_chunks(node: &Node, metaservers: &Metaservers, reports: &[ScrubReport]) {
    let mut disks = Vec::new();
    for report in reports.iter().filter(|report| report.bad > 0) {
        let bad = node.backlog.bad(report.disk).into_iter();
        let chunks = bad.map(|name| (name.cluster_pool(), name.chunk));
        disks.push((report.disk, chunks.take(BAD_CHUNKS_MAX).collect()));
    }
    if disks.is_empty() {
        return;
    }
    // An older leader cannot take this request, and the search for another must not delay the report.
    let sent = Box::pin(ask(metaservers, ScrubOp::BadChunks(disks)));
    if let Ok(Err(error)) = tokio::time::timeout(BAD_CHUNKS_WAIT, sent).await {
        tracing::debug!("cannot report the bad replicas: {error}");
    }
}

/// Returns the scrubbers' reports, after naming the bad replicas that they count.
pub async fn prepare_reports(node: &Node, metaservers: &Metaservers) -> Vec<ScrubReport> {
    // The progress is read before the backlog, so a pass that is reported as finished has all its findings counted.
    let mut reports: Vec<ScrubReport> = node.scrub.reports().values().cloned().collect();
    for report in &mut reports {
        let (pending, lost) = node.backlog.counts(report.disk);
        (report.bad, report.lost) = (pending + lost, lost);
    }
    name_bad_chunks(node, metaservers, &reports).await;
    reports
}

/// Exchanges reports for orders, below feature level 4.
///
/// # Errors
/// Those of the leader.
pub async fn fetch(
    metaservers: &Metaservers,
    reports: Vec<ScrubReport>,
) -> Result<Option<ScrubOrders>> {
    match ask(metaservers, ScrubOp::Report(reports)).await? {
        ScrubReply::Orders(orders) => Ok(orders),
        _ => Err(Error::malformed("unexpected reply type")),
    }
}
