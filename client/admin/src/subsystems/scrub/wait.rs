//! `quarry scrub start --wait`: follows a scrub until each disk is verified and repaired, or cannot get further.
//!
//! The request is in the replicated state and the progress is on the disks, so waiting only polls the status.

use super::render::disk_json;
use super::summary::percent_done;
use crate::future::LocalFuture;
use crate::health::condition::{bad_replicas, named};
use crate::text::format::{counted, human};
use anyhow::Result;
use indicatif::ProgressBar;
use quarry_client::Client;
use quarry_common::ids::DiskId;
use quarry_common::wire::meta::Liveness;
use quarry_common::wire::meta::scrub::{DiskScrub, ScrubChange, ScrubRun, ScrubStatus};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a disk may be silent, fail its steps or repair nothing before it is given up. A restart takes less.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The bounds of the interval between polls, which grows with the time waited.
const POLL_MIN: Duration = Duration::from_millis(50);
const POLL_MAX: Duration = Duration::from_secs(2);

/// The counters that show a disk's progress: the slices left, the bytes read and the bad replicas.
type Mark = (u16, u64, u64);

/// Decides when waiting is over.
pub struct Waiter {
    /// The disks of the request, each with its latest progress and the time of that. `None` for a disk that has been
    /// down since the start, which is not waited for.
    disks: BTreeMap<DiskId, Option<(Option<Mark>, Instant)>>,
}

impl Waiter {
    /// Waits for one disk or all, given the status at the start.
    pub fn new(status: &ScrubStatus, only: Option<DiskId>, now: Instant) -> Waiter {
        let meant = status
            .disks
            .iter()
            .filter(|disk| disk.request.is_some() && only.is_none_or(|only| only == disk.disk));
        let start = |disk: &DiskScrub| (disk.serves != Liveness::Down).then_some((None, now));
        Waiter {
            disks: meant.map(|disk| (disk.disk, start(disk))).collect(),
        }
    }

    /// Whether no disk is worth waiting for any longer.
    pub fn is_over(&mut self, status: &ScrubStatus, now: Instant) -> bool {
        let mut is_over = true;
        for disk in status.disks.iter().filter(|disk| disk.request.is_some()) {
            let Some(progress) = self.disks.get_mut(&disk.disk) else {
                continue;
            };
            let report = disk.report.as_ref().filter(|_| disk.is_reporting);
            let is_repairing = report.is_none_or(|report| report.bad > report.lost);
            if !disk.is_pending() && !is_repairing {
                continue;
            }
            if let Some(report) = report.filter(|_| disk.serves != Liveness::Down) {
                let mark = disk
                    .run()
                    .map(|run| (run.slices_left, run.bytes, report.bad));
                // One step of a throttled scrub may take minutes.
                let is_working = disk.is_pending() && report.error.is_none();
                if is_working || progress.is_none_or(|(last, _)| last != mark) {
                    *progress = Some((mark, now));
                }
            }
            is_over &= progress.is_none_or(|(_, at)| now - at >= STALL_TIMEOUT);
        }
        is_over
    }

    /// The result, from the last status.
    pub fn outcome(&self, mut status: ScrubStatus, took: Duration) -> Outcome {
        status
            .disks
            .retain(|disk| self.disks.contains_key(&disk.disk));
        let is_gone = |id: &DiskId| status.disks.iter().all(|disk| disk.disk != *id);
        let gone = self.disks.keys().copied().filter(is_gone).collect();
        Outcome { status, gone, took }
    }
}

/// The result of a scrub that was waited for.
pub struct Outcome {
    /// The disks of the request.
    status: ScrubStatus,
    /// The requested disks that were marked out or removed during the scrub.
    gone: Vec<DiskId>,
    took: Duration,
}

impl Outcome {
    fn sum(&self, of: fn(ScrubRun) -> u64) -> u64 {
        let runs = self.status.disks.iter().filter_map(DiskScrub::run);
        runs.map(of).sum()
    }

    /// The replicas that are still bad, and how many of them are lost.
    fn remaining(&self) -> (u64, u64) {
        let reports = self
            .status
            .disks
            .iter()
            .filter_map(|disk| disk.report.as_ref());
        reports.fold((0, 0), |(bad, lost), report| {
            (bad + report.bad, lost + report.lost)
        })
    }

    fn verified(&self) -> usize {
        let runs = self.status.disks.iter().filter_map(DiskScrub::run);
        runs.filter(|run| run.slices_left == 0).count()
    }

    /// Describes the data that was not verified or not repaired.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let mut unverified: BTreeMap<&str, Vec<DiskId>> = BTreeMap::new();
        for disk in &self.status.disks {
            let report = disk.report.as_ref().filter(|_| disk.is_reporting);
            let why = match report.and_then(|report| report.error.as_deref()) {
                _ if disk.request.is_none() => "the scrub was cancelled",
                _ if !disk.is_pending() => continue,
                Some(error) => error,
                None => "down or not responding; the scrub continues when the disk is back",
            };
            unverified.entry(why).or_default().push(disk.disk);
        }
        if !self.gone.is_empty() {
            unverified.insert("marked out or removed during the scrub", self.gone.clone());
        }
        for (why, disks) in unverified {
            problems.push(format!("{} not verified: {why}", named(&disks)));
        }
        let (bad, lost) = self.remaining();
        if lost > 0 {
            problems.push(format!(
                "{} cannot be repaired, because no disk has a good one: 'quarry fsck' names the files",
                bad_replicas(lost)
            ));
        }
        if bad > lost {
            problems.push(format!(
                "{} not repaired yet: repair continues, and 'quarry status' shows disks that are down or full",
                bad_replicas(bad - lost)
            ));
        }
        problems
    }

    /// The result in one line.
    pub fn text(&self) -> String {
        let found = match (self.sum(|run| run.found), self.remaining().0) {
            (0, 0) => "no bad replicas".to_owned(),
            (found, 0) => format!("found and repaired {}", bad_replicas(found)),
            (_, bad) => format!("{} left", bad_replicas(bad)),
        };
        format!(
            "verified {}, {}, on {} in {:.1} s: {found}\n",
            counted(self.sum(|run| run.chunks), "replica", "replicas"),
            human(self.sum(|run| run.bytes)),
            counted(self.verified() as u64, "disk", "disks"),
            self.took.as_secs_f64()
        )
    }

    /// The totals, and each disk.
    pub fn json(&self) -> Value {
        let (bad, lost) = self.remaining();
        let problems = self.problems();
        let disks = self.status.disks.iter();
        json!({
            "ok": problems.is_empty(),
            "problems": problems,
            "seconds": self.took.as_secs_f64(),
            "chunks": self.sum(|run| run.chunks),
            "bytes": self.sum(|run| run.bytes),
            "found": self.sum(|run| run.found),
            "bad": bad,
            "lost": lost,
            "disks": disks.map(|disk| disk_json(disk, self.status.now)).collect::<Vec<_>>(),
        })
    }

    fn progress(&self) -> String {
        let percent = self.status.disks.iter().map(percent_done).min();
        format!(
            "scrubbing: {}% done, {} read, {} found",
            percent.unwrap_or(100),
            human(self.sum(|run| run.bytes)),
            bad_replicas(self.sum(|run| run.found))
        )
    }
}

/// Starts a scrub and waits for it. With `show_progress`, a terminal shows how far it is.
///
/// # Errors
/// Those of the requests.
pub fn start_and_wait(
    client: &Client,
    disk: Option<DiskId>,
    show_progress: bool,
) -> LocalFuture<'_, Result<Outcome>> {
    Box::pin(follow(client, disk, show_progress))
}

async fn follow(client: &Client, disk: Option<DiskId>, show_progress: bool) -> Result<Outcome> {
    let begun = Instant::now();
    let mut status = client.change_scrub(ScrubChange::Start(disk)).await?;
    let mut waiter = Waiter::new(&status, disk, begun);
    let spinner = show_progress.then(ProgressBar::new_spinner);
    loop {
        let is_over = waiter.is_over(&status, Instant::now());
        let outcome = waiter.outcome(status, begun.elapsed());
        match &spinner {
            Some(spinner) if is_over => spinner.finish_and_clear(),
            Some(spinner) => spinner.set_message(outcome.progress()),
            None => {}
        }
        if is_over {
            return Ok(outcome);
        }
        tokio::time::sleep((begun.elapsed() / 50).clamp(POLL_MIN, POLL_MAX)).await;
        status = client.scrub_status().await?;
    }
}
