//! Reports failed and stalled transfers to the leader, and applies the results of its probes.

use super::link::{SharedLink, servers_of};
use super::{DataLink, Target, peer_of};
use crate::transport::Transport;
use quarry_common::error::{Code, Error};
use quarry_common::ids::DiskId;
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::wire::data::DataRequest;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::faults::{FaultsOp, FaultsReply, Trouble};
use quarry_common::wire::meta::{AdminOp, MetaBody, MetaReply};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// A write is reported after this many checks without an acknowledgement.
const CHECK_EVERY: Duration = Duration::from_millis(500);
const STALLED_AFTER_CHECKS: u32 = 3;

/// A path is slow if it has had data to carry for this many checks, and has carried it at such a rate, in bytes per
/// second. Below that range, the pipeline has stalled.
const SLOW_AFTER_CHECKS: u32 = 6;
const SLOW_RATES: Range<u64> = 20_000..500_000;

/// The least interval between reports of one kind: every second check.
const REPORT_EVERY: Duration = Duration::from_millis(900);

/// The timeout of a report and of a ping. A later report is useless.
pub(super) const REPORT_WITHIN: Duration = Duration::from_secs(2);

/// A dataserver that did not answer is pinged a few times at this interval, because transfers now avoid it.
const RECHECK_EVERY: Duration = Duration::from_secs(5);
const RECHECKS: usize = 4;

impl SharedLink {
    /// Reports trouble with these disks in the background, unless such a report has just been sent. The reply also
    /// announces a new map.
    pub(super) fn report(self: &Arc<Self>, trouble: Trouble, disks: Vec<DiskId>) {
        let (link, now) = (Arc::clone(self), Instant::now());
        if !self
            .health
            .is_report_due((trouble, None), REPORT_EVERY, now)
        {
            return;
        }
        task::spawn(async move {
            let body = MetaBody::Admin(AdminOp::Faults(FaultsOp::Report(trouble, disks)));
            match link.meta.call(None, body, now + REPORT_WITHIN).await {
                Ok(MetaReply::Admin(AdminReply::Faults(FaultsReply::Avoid(parts)))) => {
                    lock(&link.routes).handle_advice(&parts, Instant::now())
                }
                other => tracing::debug!("cannot report trouble with dataservers: {other:?}"),
            }
        });
    }

    /// Pings the server of a disk in the background, and reports it for as long as it does not answer this client.
    pub(super) fn recheck(self: &Arc<Self>, transport: &Arc<dyn Transport>, disk: DiskId) {
        let Some(peer) = peer_of(&self.map.get(), disk)
            .ok()
            .filter(|_| transport.chooses_heads())
        else {
            return;
        };
        let key = (Trouble::Unreachable, Some(peer.server));
        if !self
            .health
            .is_report_due(key, RECHECK_EVERY * RECHECKS as u32, Instant::now())
        {
            return;
        }

        let (link, transport) = (Arc::downgrade(self), Arc::downgrade(transport));
        task::spawn(async move {
            for _ in 0..RECHECKS {
                sleep(RECHECK_EVERY).await;
                transport
                    .upgrade()?
                    .data(&peer, &DataRequest::Ping, REPORT_WITHIN)
                    .await
                    .err()?;
                link.upgrade()?.report(Trouble::Unreachable, vec![disk]);
            }
            Some(())
        });
    }
}

impl DataLink {
    /// Reports trouble with these disks. A transport that keeps the order of the map predates such reports.
    pub(super) fn report(&self, trouble: Trouble, disks: Vec<DiskId>) {
        if self.transport.chooses_heads() && !disks.is_empty() {
            self.shared.report(trouble, disks);
        }
    }

    /// See [`SharedLink::recheck`].
    pub(super) fn recheck(&self, disk: DiskId) {
        self.shared.recheck(&self.transport, disk);
    }

    /// Completes when a write should start again at another head, because the path to this one is slow. `is_busy` says
    /// whether the writer waits for the pipeline.
    pub(super) async fn slow_path(&self, target: &Target, is_busy: impl Fn() -> bool) {
        let began = Instant::now();
        let window = CHECK_EVERY * SLOW_AFTER_CHECKS;
        sleep(CHECK_EVERY).await;
        'measuring: loop {
            let before = self.transport.moved(&target.head);
            for _ in 0..SLOW_AFTER_CHECKS {
                sleep(CHECK_EVERY).await;
                if !is_busy() {
                    continue 'measuring;
                }
            }
            let moved = self.transport.moved(&target.head).saturating_sub(before);
            let pipeline = servers_of(&self.map.get(), target.members.iter().copied());
            if SLOW_RATES.contains(&(moved / window.as_secs()))
                && self.transport.chooses_heads()
                && lock(&self.routes).handle_slow_head(&pipeline, began, Instant::now())
            {
                return;
            }
        }
    }

    /// Completes when a stalled write should start again elsewhere, because its group has other members by now or the
    /// leader has blamed a part of its pipeline. `progress` counts the acknowledged bytes, unless the writer is idle.
    pub(super) async fn superseded(
        &self,
        target: &Target,
        progress: impl Fn() -> Option<u64>,
    ) -> Error {
        let (began, mut last, mut checks) = (Instant::now(), progress(), 0);
        loop {
            sleep(CHECK_EVERY).await;
            let before = std::mem::replace(&mut last, progress());
            checks = if last.is_some() && last == before { checks + 1 } else { 0 };
            if checks < STALLED_AFTER_CHECKS {
                continue;
            }
            let map = self.map.get();
            let row = map.locate(target.chunk.pool, target.chunk.chunk);
            if row.is_ok_and(|(_, row)| row.epoch > target.pg_epoch)
                || lock(&self.routes)
                    .is_blamed_since(&servers_of(&map, target.members.iter().copied()), began)
            {
                return Error::new(
                    Code::OldMap,
                    "the leader has found a fault in the write pipeline",
                );
            }
            self.report(Trouble::Stalled, target.members.clone());
        }
    }
}
