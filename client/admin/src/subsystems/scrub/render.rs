//! The output of `quarry scrub status`.

use super::summary::{self, percent_done};
use crate::text::format::{grouped, human, local, rfc3339};
use crate::text::table::Table;
use quarry_common::time::{Nanos, rounded};
use quarry_common::wire::meta::Liveness;
use quarry_common::wire::meta::scrub::{DiskScrub, SLICES, ScrubRun, ScrubStatus};
use serde_json::{Value, json};
use std::time::Duration;

/// A disk's scrub state in one word.
fn state(disk: &DiskScrub) -> &'static str {
    let report = disk.report.as_ref().filter(|_| disk.is_reporting);
    match (report, disk.run()) {
        (None, _) if disk.serves == Liveness::Down => "down",
        (None, _) => "unknown",
        (Some(report), _) if report.error.is_some() => "stalled",
        (Some(_), None) if disk.is_pending() => "starting",
        _ if disk.is_pending() => "scrubbing",
        _ => "automatic",
    }
}

fn bytes_per_second(run: &ScrubRun) -> u64 {
    let seconds = run.updated_at.since(run.started_at).as_secs_f64();
    (run.bytes as f64 / seconds.max(0.001)) as u64
}

/// How long the rest of a pass takes at the speed so far.
fn time_left(run: &ScrubRun, now: Nanos) -> Option<Duration> {
    let done = u32::from(SLICES.saturating_sub(run.slices_left));
    (now.since(run.started_at) * u32::from(run.slices_left)).checked_div(done)
}

/// The requested pass of a disk.
fn progress(disk: &DiskScrub, now: Nanos) -> String {
    let Some(run) = disk.run() else {
        return if disk.is_pending() { "pending" } else { "-" }.to_owned();
    };
    let read = format!(
        "{} at {}/s",
        human(run.bytes),
        human(bytes_per_second(&run))
    );
    match (run.slices_left, time_left(&run, now)) {
        (0, _) => format!("done {}, {read}", local(run.updated_at)),
        _ if summary::obstacle(disk).is_some() => format!("stalled at {}%", percent_done(disk)),
        (_, Some(left)) => format!("{}%, {read}, {} left", percent_done(disk), rounded(left)),
        (_, None) => format!("0%, {read}"),
    }
}

/// One disk in JSON.
pub fn disk_json(disk: &DiskScrub, now: Nanos) -> Value {
    let report = disk.report.as_ref();
    let run = disk.run().map(|run| {
        let left =
            time_left(&run, now).filter(|left| left.is_zero() || summary::obstacle(disk).is_none());
        json!({
            "started": rfc3339(run.started_at),
            "finished": (run.slices_left == 0).then(|| rfc3339(run.updated_at)),
            "percent": percent_done(disk),
            "seconds": run.updated_at.since(run.started_at).as_secs_f64(),
            "seconds_left": left.map(|left| left.as_secs()),
            "chunks": run.chunks,
            "bytes": run.bytes,
            "bytes_per_second": bytes_per_second(&run),
            "found": run.found,
        })
    });
    json!({
        "disk": disk.disk,
        "server": disk.server,
        "state": state(disk),
        "verified_since": report.and_then(|report| report.verified_since).map(rfc3339),
        "overdue": report.map(|report| report.is_overdue),
        "first_pass_percent": report.map(|report| u32::from(report.slices_verified) * 100 / u32::from(SLICES)),
        "found": report.map(|report| report.found),
        "bad": report.map(|report| report.bad),
        "lost": report.map(|report| report.lost),
        "error": report.and_then(|report| report.error.as_ref()),
        "run": run,
    })
}

/// The output of `quarry scrub status`.
pub struct Report<'a>(pub &'a ScrubStatus);

impl Report<'_> {
    /// The summary, a table of the disks, and the problems.
    pub fn text(&self) -> String {
        let status = self.0;
        let head = [
            "disk",
            "server",
            "state",
            "verified since",
            "found",
            "bad now",
            "requested scrub",
        ];
        let mut table = Table::new(&head, &[0, 1, 4, 5]);
        let mut errors = Vec::new();
        for disk in &status.disks {
            let mut row = vec![
                disk.disk.to_string(),
                disk.server.to_string(),
                state(disk).to_owned(),
            ];
            row.extend(match &disk.report {
                Some(report) => {
                    let error = report.error.as_ref();
                    errors.extend(error.map(|error| format!("disk {}: {error}", disk.disk)));
                    let since = report
                        .verified_since
                        .map_or_else(|| "never".to_owned(), local);
                    [since, grouped(report.found), grouped(report.bad)]
                }
                None => ["?"; 3].map(str::to_owned),
            });
            row.push(progress(disk, status.now));
            table.row(row);
        }
        let mut text = format!("scrub: {}\n{}", summary::line(status), table.text());
        for line in errors.into_iter().chain(summary::problems(status)) {
            text.push_str(&line);
            text.push('\n');
        }
        text
    }

    /// The totals, and each disk.
    pub fn json(&self) -> Value {
        let status = self.0;
        let mut all = summary::json(status);
        let disks = status.disks.iter();
        all["disks"] = disks.map(|disk| disk_json(disk, status.now)).collect();
        all
    }
}
