//! Reports failed and stalled transfers to the leader, and applies the results of its probes.

use super::link::{SharedLink, servers_of};
use super::paths::IoKind;
use super::{DataLink, Target, peer_of};
use crate::transport::Transport;
use quarry_common::error::{Code, Error};
use quarry_common::ids::{DiskId, ServerId};
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::wire::data::DataRequest;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::faults::{FaultsOp, FaultsReply, Trouble};
use quarry_common::wire::meta::{AdminOp, MetaBody, MetaReply};
use std::collections::{HashMap, HashSet};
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

/// A dataserver that did not answer is pinged a few times at this interval, because transfers now avoid it. The pings
/// go on for as long as they need a relay.
const RECHECK_EVERY: Duration = Duration::from_secs(5);
const RECHECKS: usize = 4;

/// Limits the reports to the leader.
#[derive(Default)]
pub(super) struct Reports {
    sent_at: HashMap<(Trouble, Option<ServerId>), Instant>,
    /// The dataservers that are being pinged in the background.
    rechecked: HashSet<ServerId>,
}

impl Reports {
    fn is_due(&mut self, trouble: Trouble, server: Option<ServerId>, now: Instant) -> bool {
        let sent_at = self.sent_at.get(&(trouble, server));
        let is_due = sent_at.is_none_or(|at| now >= *at + REPORT_EVERY);
        if is_due {
            self.sent_at.insert((trouble, server), now);
        }
        is_due
    }

    /// Records that a dataserver did not reply, and returns whether to report it.
    pub fn handle_silence(&mut self, server: ServerId, now: Instant) -> bool {
        self.is_due(Trouble::Failed, Some(server), now)
    }
}

impl SharedLink {
    /// Reports trouble with these disks in the background, unless such a report has just been sent. The reply also
    /// announces a new map.
    pub(super) fn report(self: &Arc<Self>, trouble: Trouble, disks: Vec<DiskId>) {
        let link = Arc::clone(self);
        let now = Instant::now();
        if !lock(&self.reports).is_due(trouble, None, now) {
            return;
        }
        task::spawn(async move {
            let body = MetaBody::Admin(AdminOp::Faults(FaultsOp::Report(trouble, disks)));
            match link.meta.call(None, body, now + REPORT_WITHIN).await {
                Ok(MetaReply::Admin(AdminReply::Faults(FaultsReply::Avoid(parts)))) => {
                    link.paths().handle_advice(&parts, Instant::now())
                }
                other => tracing::debug!("cannot report trouble with dataservers: {other:?}"),
            }
        });
    }

    /// Pings the server of a disk in the background, and reports it for as long as it does not answer this client directly.
    pub(super) fn recheck(self: &Arc<Self>, transport: &Arc<dyn Transport>, disk: DiskId) {
        let Some(peer) = peer_of(&self.map.get(), disk)
            .ok()
            .filter(|_| transport.chooses_heads())
        else {
            return;
        };
        if !lock(&self.reports).rechecked.insert(peer.server) {
            return;
        }
        let link = Arc::downgrade(self);
        let transport = Arc::downgrade(transport);
        task::spawn(async move {
            for round in 1.. {
                sleep(RECHECK_EVERY).await;
                let Some(transport) = transport.upgrade() else {
                    break;
                };
                let answer = transport
                    .data(&peer, &DataRequest::Ping, REPORT_WITHIN)
                    .await;
                let is_relayed = transport.is_relayed(peer.server);
                let link = link.upgrade()?;
                link.paths().set_relayed(peer.server, is_relayed);
                if answer.is_ok() && !is_relayed {
                    break;
                }
                link.report(Trouble::Unreachable, vec![disk]);
                if !is_relayed && round >= RECHECKS {
                    break;
                }
            }
            let link = link.upgrade()?;
            link.paths().set_relayed(peer.server, false);
            lock(&link.reports).rechecked.remove(&peer.server);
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

    /// Records that a transfer has succeeded. If it took a relay, the broken link is reported, and avoided from then on.
    pub(super) fn handle_success(&self, disk: DiskId, kind: IoKind) {
        self.paths().handle_success(disk, kind);
        let server = self
            .map
            .get()
            .topology
            .disks
            .get(&disk)
            .map(|disk| disk.server);
        if server.is_some_and(|server| self.transport.is_relayed(server)) {
            self.recheck(disk);
        }
    }

    /// Completes when a write should start again at another head, because the path to this one is slow. `pending`
    /// counts the bytes that are not acknowledged, and is 0 unless the writer waits for the pipeline.
    pub(super) async fn slow_path(&self, target: &Target, pending: impl Fn() -> u64) {
        let began = Instant::now();
        let window = CHECK_EVERY * SLOW_AFTER_CHECKS;
        sleep(CHECK_EVERY).await;
        'measuring: loop {
            let before = self.transport.moved(&target.head);
            for _ in 0..SLOW_AFTER_CHECKS {
                sleep(CHECK_EVERY).await;
                if pending() == 0 {
                    continue 'measuring;
                }
            }
            let moved = self.transport.moved(&target.head).saturating_sub(before);
            let pipeline = servers_of(&self.map.get(), target.members.iter().copied());
            if SLOW_RATES.contains(&(moved / window.as_secs()))
                && self.transport.chooses_heads()
                && self
                    .paths()
                    .handle_slow_head(&pipeline, began, Instant::now())
                // A write that needs less than another window stays. Later ones avoid this head.
                && pending() > moved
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
        let began = Instant::now();
        let mut last = progress();
        let mut checks = 0;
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
                || self
                    .paths()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unresponsive_server_is_reported_once_a_second() {
        let mut reports = Reports::default();
        let start = Instant::now();
        assert!(reports.handle_silence(ServerId(1), start));
        assert!(!reports.handle_silence(ServerId(1), start + REPORT_EVERY / 2));
        assert!(reports.handle_silence(ServerId(2), start));
        assert!(reports.handle_silence(ServerId(1), start + REPORT_EVERY));
    }
}
