//! Watches one disk: drives its watchdog, and times a small sync now and then, so that an idle disk has IO too.

use super::blocking;
use crate::disk::Disk;
use crate::disk::directory::watchdog::is_busy;
use crate::node::Node;
use quarry_common::ids::DiskId;
use quarry_common::wire::meta::workers::{SyncTime, millis};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The number of syncs per disk timeout, and the number by which the leader judges a disk's speed.
const SAMPLES: usize = 6;

/// Runs until `stop`. A sync that has begun is finished when this returns.
pub(super) async fn run(node: Arc<Node>, disk: Disk, stop: CancellationToken) {
    tokio::join!(
        stop.run_until_cancelled(tick(&node, &disk)),
        time_syncs(&node, &disk, &stop)
    );
}

async fn tick(node: &Node, disk: &Disk) {
    let id = disk.identity().disk;
    let path = disk.path();
    let watchdog = disk.watchdog();
    loop {
        sleep(Duration::from_secs(1)).await;
        let before = watchdog.hung_for();
        watchdog.tick(node.options().disk_timeout.as_secs());
        match (before, watchdog.hung_for()) {
            (None, Some(seconds)) => tracing::error!(
                "disk {id} at {} has not responded for {seconds} s, and is out of service until it does",
                path.display()
            ),
            (Some(_), None) => tracing::warn!("disk {id} responds again"),
            _ => {}
        }
    }
}

async fn time_syncs(node: &Node, disk: &Disk, stop: &CancellationToken) {
    let mut samples = Samples::default();
    let pause = || sleep(node.options().disk_timeout / SAMPLES as u32);
    while stop.run_until_cancelled(pause()).await.is_some() {
        let before = disk.watchdog().completed();
        let timed = disk.clone();
        match blocking(move || timed.time_sync()).await {
            Ok(took) => samples.add(millis(took), disk.watchdog().completed() - before),
            Err(_) => samples = Samples::default(),
        }
        let id = disk.identity().disk;
        node.disks.set_sync_time(id, samples.summary(id));
    }
}

/// The latest sync times in milliseconds, each with whether the disk's load explains it.
#[derive(Default)]
struct Samples(VecDeque<(u64, bool)>);

impl Samples {
    fn add(&mut self, took_ms: u64, completed_meanwhile: u64) {
        if self.0.len() == SAMPLES {
            self.0.pop_front();
        }
        self.0
            .push_back((took_ms, is_busy(took_ms, completed_meanwhile)));
    }

    fn summary(&self, disk: DiskId) -> Option<SyncTime> {
        let mut times: Vec<u64> = self.0.iter().map(|(ms, _)| *ms).collect();
        times.sort_unstable();
        let was_busy = self.0.iter().any(|(_, is_busy)| *is_busy);
        (times.len() == SAMPLES).then(|| SyncTime {
            disk,
            best_ms: if was_busy { 0 } else { times[0] },
            median_ms: times[SAMPLES / 2],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_completes_much_io_does_not_look_slow() {
        let mut samples = Samples::default();
        let best = |samples: &Samples| samples.summary(DiskId(1)).map(|time| time.best_ms);
        for _ in 0..SAMPLES {
            assert_eq!(best(&samples), None);
            samples.add(900, 3);
        }
        assert_eq!(best(&samples), Some(900));
        samples.add(900, 90);
        assert_eq!(best(&samples), Some(0));
    }
}
