//! Heartbeats report disk status to the metaservers, fetch the cluster map and keys, and renew the
//! write lease.

use crate::disk::directory::contacts;
use crate::metaservers::Metaservers;
use crate::node::Node;
use crate::node::disks::{DiskProbe, probe_disk};
use crate::node::membership::boot_time;
use quarry_common::ids::{Epoch, OpenNumber, ServerId};
use quarry_common::limits::HEARTBEAT_EVERY;
use quarry_common::map::ClusterMap;
use quarry_common::map::diff::{MapDiff, MapQuery, Scope};
use quarry_common::task;
use quarry_common::wire::meta::admin::Keys;
use quarry_common::wire::meta::{Heartbeat, HeartbeatReply, MetaBody, MetaReply};
use quarry_common::{Code, Error, Result};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// The minimum interval between heartbeats that writers trigger, so that a client with a bogus
/// epoch cannot cause a flood.
const ASKED_FOR_EVERY: Duration = Duration::from_millis(50);

/// The timeout before trying another metaserver. Several attempts fit within the lease.
const ANSWER_WAIT: Duration = Duration::from_millis(1_500);

/// The timeout for a further page of the map. It is longer, because a failure discards the earlier pages.
const PAGE_WAIT: Duration = Duration::from_secs(4);

/// How long a heartbeat waits for disk probes before it reuses a disk's last report, so that a hung
/// disk cannot silence the others.
const REPORT_WAIT: Duration = Duration::from_millis(500);

/// How often failing heartbeats are logged.
const LOG_EVERY: Duration = Duration::from_secs(10);

/// The timeout for the shutdown notice. Without it, the metaservers notice the missing heartbeats.
const GOODBYE_WAIT: Duration = Duration::from_millis(500);

/// Sends heartbeats until `stop`, and then a shutdown notice, so that the leader assigns substitutes at once.
pub async fn run(node: Arc<Node>, metaservers: Metaservers, stop: CancellationToken) {
    stop.run_until_cancelled(beats(&node, &metaservers)).await;
    let goodbye = metaservers.call(MetaBody::Goodbye, GOODBYE_WAIT);
    match tokio::time::timeout(GOODBYE_WAIT, goodbye).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => tracing::debug!("cannot notify the metaservers of the shutdown: {error}"),
        Err(_) => tracing::debug!("timed out notifying the metaservers of the shutdown"),
    }
}

async fn beats(node: &Arc<Node>, metaservers: &Metaservers) {
    let mut probers = Probers(Vec::new());
    let mut noted = BTreeMap::new();
    let mut logged_at: Option<Instant> = None;
    loop {
        let began = Instant::now();
        match beat(node, metaservers, &mut probers).await {
            Ok(()) => {
                if logged_at.take().is_some() {
                    tracing::info!("the metaservers are reachable again");
                }
                note_metaservers(node, &mut noted);
            }
            Err(error) if logged_at.is_none_or(|at| at.elapsed() >= LOG_EVERY) => {
                tracing::warn!("heartbeat failed: {error}; writes stop when the lease expires");
                logged_at = Some(Instant::now());
            }
            Err(_) => {}
        }
        tokio::time::sleep(ASKED_FOR_EVERY).await;
        let rest = HEARTBEAT_EVERY.saturating_sub(began.elapsed());
        tokio::select! {
            () = tokio::time::sleep(rest) => {}
            () = node.membership.map_wanted() => {}
        }
    }
}

/// Saves the metaservers' addresses on each disk that lacks the current ones, without waiting for the disks.
fn note_metaservers(node: &Node, noted: &mut BTreeMap<OpenNumber, BTreeMap<ServerId, String>>) {
    let map = node.membership.map();
    let named = &map.topology.metaservers;
    for disk in node.disks.list() {
        if named.is_empty() || noted.get(&disk.open_number()) == Some(named) {
            continue;
        }
        noted.insert(disk.open_number(), named.clone());
        let path = disk.path().to_owned();
        let named = named.clone();
        task::spawn_blocking(move || {
            if let Err(error) = contacts::write(&path, &named) {
                tracing::warn!("cannot save the metaserver addresses: {error}");
            }
        });
    }
}

/// Probes the disks, with at most one probe in flight per disk.
struct Probers(Vec<Prober>);

struct Prober {
    /// The probe function, which runs on a blocking thread.
    work: Arc<dyn Fn() -> DiskProbe + Send + Sync>,
    running: Option<JoinHandle<DiskProbe>>,
    /// The result of the latest completed probe.
    last: DiskProbe,
    /// When the latest probe completed, or else when the first one began.
    at: Instant,
    answered: bool,
}

impl Probers {
    /// Adds and removes probers for the disks that were opened or closed.
    fn update(&mut self, node: &Node) {
        let mut old = std::mem::take(&mut self.0);
        for disk in node.disks.list() {
            let id = (Some(disk.identity().disk), disk.open_number());
            let is_own =
                |prober: &Prober| (prober.last.report.disk, prober.last.report.open_number) == id;
            self.0.push(match old.iter().position(is_own) {
                Some(at) => old.swap_remove(at),
                None => Prober::new(DiskProbe::silent(&disk), move || probe_disk(&disk)),
            });
        }
    }

    /// Probes the disks for at most `wait`, and returns the latest result of each. A disk without a result for
    /// `silence_max` is reported as failed. Until then, one that has never responded is omitted.
    async fn take(&mut self, wait: Duration, silence_max: Duration) -> Vec<DiskProbe> {
        let now = tokio::time::Instant::now();
        // A probe that has missed one heartbeat delays no further one.
        let deadline = |prober: &Prober| match prober.running {
            Some(_) => now,
            None => now + wait,
        };
        let deadlines: Vec<_> = self.0.iter().map(deadline).collect();
        self.0.iter_mut().for_each(Prober::begin);
        for (prober, until) in self.0.iter_mut().zip(deadlines) {
            prober.end(until).await;
        }
        let known = self.0.iter().filter_map(|look| look.known(silence_max));
        known.collect()
    }
}

impl Prober {
    fn new(last: DiskProbe, work: impl Fn() -> DiskProbe + Send + Sync + 'static) -> Prober {
        Prober {
            work: Arc::new(work),
            running: None,
            last,
            at: Instant::now(),
            answered: false,
        }
    }

    fn begin(&mut self) {
        if self.running.is_none() {
            let work = Arc::clone(&self.work);
            self.running = Some(task::spawn_blocking(move || work()));
        }
    }

    async fn end(&mut self, until: tokio::time::Instant) {
        let Some(running) = &mut self.running else {
            return;
        };
        // A probe that times out keeps running.
        let Ok(ended) = tokio::time::timeout_at(until, running).await else {
            tracing::debug!("the health probe of {} timed out", self.last.report.path);
            return;
        };
        self.running = None;
        match ended {
            Ok(probed) => {
                self.last = probed;
                self.at = Instant::now();
                self.answered = true;
            }
            Err(error) => tracing::error!(
                "the health probe of {} failed: {error}",
                self.last.report.path
            ),
        }
    }

    fn known(&self, silence_max: Duration) -> Option<DiskProbe> {
        let mut known = self.last.clone();
        let silence = self.at.elapsed();
        if silence < silence_max {
            return self.answered.then_some(known);
        }
        let why = || format!("not responding for {} s", silence.as_secs());
        known.report.failed.get_or_insert_with(why);
        Some(known)
    }
}

/// Sends one heartbeat and applies the reply.
async fn beat(node: &Arc<Node>, metaservers: &Metaservers, probers: &mut Probers) -> Result<()> {
    probers.update(node);
    let timeout = node.options().disk_timeout;
    let probed = probers.take(REPORT_WAIT, timeout).await;
    let reports = node.complete(node.disks.gather(probed));
    let ours = node.membership.map();
    // The lease starts before the heartbeat is sent. The leader's timeout for this dataserver starts on receipt, so
    // never earlier than the lease.
    let sent_at = boot_time();
    let heartbeat = Heartbeat {
        epoch: ours.epoch,
        disks: reports,
    };
    let mut pages = Vec::new();
    let (_, keys) = exchange(metaservers, heartbeat, |page| pages.push(page)).await?;
    let mut newer = None;
    if !pages.is_empty() {
        let map = newer.insert(ClusterMap::clone(&ours));
        map.apply_pages(pages)?;
        metaservers.learn(&map.topology.metaservers);
    }
    node.membership.take_over(newer, keys, sent_at);
    Ok(())
}

/// Sends a heartbeat, and passes on the pages of the changes to the map, if it has any. Returns its epoch and the keys.
///
/// # Errors
/// `NotLeader` for a reply with an older map; those of the metaservers.
pub(super) async fn exchange(
    metaservers: &Metaservers,
    heartbeat: Heartbeat,
    mut on_page: impl FnMut(MapDiff),
) -> Result<(Epoch, Keys)> {
    let unexpected = || Err(Error::malformed("unexpected reply type"));
    let since = heartbeat.epoch;
    let body = MetaBody::Heartbeat(heartbeat);
    let (first, keys, has_diffs) = match metaservers.call(body, ANSWER_WAIT).await? {
        MetaReply::HeartbeatDiff { map, keys } => (*map, keys, true),
        MetaReply::Heartbeat(HeartbeatReply { map, keys }) => (map.into(), keys, false),
        _ => return unexpected(),
    };
    let epoch = first.update.epoch;
    if epoch < since {
        let text = format!(
            "a metaserver's cluster map has epoch {epoch}, but this dataserver's has {since}"
        );
        return Err(Error::new(Code::NotLeader, text));
    }
    if epoch == since {
        return Ok((epoch, keys));
    }
    let mut next = MapQuery::new(since, Scope::Whole).after(&first)?;
    on_page(first);
    while let Some(query) = next {
        let body = MetaBody::map(&query, has_diffs);
        let page = match metaservers.call(body, PAGE_WAIT).await? {
            MetaReply::MapDiff(page) => *page,
            MetaReply::Map(update) => update.into(),
            _ => return unexpected(),
        };
        next = query.after(&page)?;
        on_page(page);
    }
    Ok((epoch, keys))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::DiskId;
    use quarry_common::wire::meta::DiskReport;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::{Mutex, mpsc};

    fn probed(disk: u32, chunks: u64) -> DiskProbe {
        let report = DiskReport {
            disk: Some(DiskId(disk)),
            path: String::new(),
            replaces_lost: false,
            previous_open: OpenNumber(1),
            open_number: OpenNumber(2),
            total: 0,
            free: 0,
            chunks,
            failed: None,
            trash: 0,
            lost: 0,
            copied: 0,
        };
        DiskProbe {
            report,
            device: None,
        }
    }

    #[tokio::test]
    async fn a_hung_disk_has_one_probe_in_flight_and_is_eventually_reported_as_failed() {
        let count = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&count);
        let good = move || probed(1, counted.fetch_add(1, Ordering::SeqCst) as u64);
        let (go_on, hanging) = mpsc::channel::<u64>();
        let (hanging, begun) = (Mutex::new(hanging), Arc::new(AtomicUsize::new(0)));
        let counted = Arc::clone(&begun);
        let bad = move || {
            counted.fetch_add(1, Ordering::SeqCst);
            probed(2, hanging.lock().unwrap().recv().unwrap_or(9))
        };
        let mut probers = Probers(vec![
            Prober::new(probed(1, 0), good),
            Prober::new(probed(2, 0), bad),
        ]);
        let (soon, long) = (Duration::from_millis(20), Duration::from_secs(60));
        go_on.send(5).unwrap();
        let seen = |probed: Vec<DiskProbe>| -> Vec<(u64, bool)> {
            let reports = probed.iter().map(|probed| &probed.report);
            reports
                .map(|report| (report.chunks, report.failed.is_some()))
                .collect()
        };
        assert_eq!(
            seen(probers.take(long, long).await),
            [(0, false), (5, false)]
        );
        // The hung disk's last result is reused, and the other disk is still probed.
        for round in 1..4 {
            // Wait for the healthy disk's probe, so that a slow machine cannot fail the test.
            probers.0[0].begin();
            probers.0[0].end(tokio::time::Instant::now() + long).await;
            let told = seen(probers.take(soon, long).await);
            assert_eq!(told[1], (5, false), "{round}");
        }
        assert!(count.load(Ordering::SeqCst) >= 4);
        assert_eq!(begun.load(Ordering::SeqCst), 2, "one probe at once");
        assert_eq!(seen(probers.take(soon, Duration::ZERO).await)[1], (5, true));
        // The hung disk responds again.
        go_on.send(6).unwrap();
        probers.0[1].end(tokio::time::Instant::now() + long).await;
        drop(go_on);
        let told = probers.0[1].known(long).unwrap();
        assert_eq!((told.report.chunks, told.report.failed), (6, None));
    }

    #[tokio::test]
    async fn a_disk_that_has_never_answered_is_left_out_until_it_fails() {
        let (go_on, hanging) = mpsc::channel::<()>();
        let hanging = Mutex::new(hanging);
        let work = move || {
            let _ended = hanging.lock().unwrap().recv();
            probed(1, 1)
        };
        let mut probers = Probers(vec![Prober::new(probed(1, 0), work)]);
        let (soon, long) = (Duration::from_millis(20), Duration::from_secs(60));
        assert!(probers.take(soon, long).await.is_empty());
        let told = probers.take(soon, Duration::ZERO).await.remove(0);
        assert!(told.report.failed.unwrap().contains("not responding"));
        drop(go_on);
    }
}
