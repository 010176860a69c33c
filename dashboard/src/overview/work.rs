//! The progress of repair, scrubbing, balancing and drains.

use super::{Polled, Report, items, total};
use quarry_admin::subsystems::scrub::stall;
use quarry_common::size::format_size;
use quarry_common::time::rounded;
use quarry_common::wire::health::lacks_replicas;
use quarry_common::wire::meta::scrub::{DiskScrub, SLICES, ScrubStatus};
use serde::Serialize;
use serde_json::Value;
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Idle,
    Running,
    Waiting,
    Paused,
}

/// One kind of background work.
#[derive(Clone, Debug, Serialize)]
pub struct Work {
    pub kind: &'static str,
    pub title: String,
    pub state: State,
    pub text: String,
    pub percent: Option<u64>,
    pub seconds_left: Option<u64>,
}

impl Work {
    fn new(kind: &'static str, title: &str, state: State, text: impl Into<String>) -> Work {
        Work {
            kind,
            title: title.to_owned(),
            state,
            text: text.into(),
            percent: None,
            seconds_left: None,
        }
    }

    /// Shows running work as waiting if there is a `cause` for a stall.
    pub fn unless_stalled(self, cause: Option<&str>) -> Work {
        match cause.filter(|_| self.state == State::Running) {
            Some(cause) => Work {
                state: State::Waiting,
                text: format!("Stalled: {cause}."),
                seconds_left: None,
                ..self
            },
            None => self,
        }
    }
}

/// The progress that earlier polls have shown. The leader knows only how much is left of a repair or a balancing.
#[derive(Debug, Default)]
pub struct Progress {
    repair: Countdown,
    balance: Countdown,
}

/// Follows the number of placement groups that are left of a job.
#[derive(Debug, Default)]
struct Countdown {
    /// The highest number, and when it was first seen.
    peak: Option<(u64, Instant)>,
}

impl Countdown {
    /// Returns the percentage that is done and the seconds that are left, as far as they are known.
    fn observe(&mut self, left: u64, now: Instant) -> (Option<u64>, Option<u64>) {
        let earlier = self.peak.filter(|(peak, _)| *peak >= left);
        self.peak = (left > 0).then_some(earlier.unwrap_or((left, now)));
        let Some((peak, since)) = self.peak else {
            return (None, None);
        };
        let spent = now.saturating_duration_since(since);
        (
            percent(peak - left, peak),
            extrapolate(spent, peak - left, left),
        )
    }
}

fn percent(done: u64, all: u64) -> Option<u64> {
    done.saturating_mul(100).checked_div(all)
}

/// The seconds that `left` units take, if `done` took `spent`.
fn extrapolate(spent: Duration, done: u64, left: u64) -> Option<u64> {
    spent.as_secs().saturating_mul(left).checked_div(done)
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

fn groups(count: u64) -> String {
    format!(
        "{count} placement group{}",
        if count == 1 { "" } else { "s" }
    )
}

pub fn list(polled: &Polled, progress: &mut Progress, now: Instant) -> Vec<Work> {
    let report = &polled.report;
    let backfill = report.summary["rebuild"]["stalled"].as_str();
    let scrubbing = polled.scrub.as_ref().and_then(stall);
    let mut all = vec![
        repair(report, &mut progress.repair, now).unless_stalled(backfill),
        scrub(polled.scrub.as_ref()).unless_stalled(scrubbing.as_deref()),
        balance(report, &mut progress.balance, now).unless_stalled(backfill),
    ];
    let drains = items(&report.summary["drains"]).iter();
    all.extend(drains.map(|one| drain(one).unless_stalled(backfill)));
    all
}

fn repair(report: &Report, countdown: &mut Countdown, now: Instant) -> Work {
    let work = |state, text: &str| Work::new("repair", "Repair", state, text);
    let rebuild = &report.summary["rebuild"];
    // Backfill without a missing replica is a move.
    let is_needed = lacks_replicas(&report.status);
    let left = if is_needed { number(&rebuild["groups"]) } else { 0 };
    let (percent, observed) = countdown.observe(left, now);
    if left > 0 {
        // The rate is an average, so at the start it would predict weeks for a job of minutes.
        if percent == Some(0) {
            let text = format!("Rebuilding {}.", groups(left));
            return Work {
                percent,
                ..work(State::Running, &text)
            };
        }
        let rate = format_size(number(&rebuild["bytes_per_second"]));
        let text = format!("Rebuilding {} at {rate}/s.", groups(left));
        return Work {
            percent,
            seconds_left: rebuild["seconds_left"].as_u64().or(observed),
            ..work(State::Running, &text)
        };
    }
    if rebuild["held_back"] == true {
        let text =
            "Too many disks are down for an automatic rebuild: restart the servers that are down.";
        return work(State::Paused, text);
    }
    match rebuild["begins_in_ms"].as_u64() {
        Some(ms) => {
            let wait = rounded(Duration::from_millis(ms));
            work(
                State::Waiting,
                &format!("A rebuild starts in {wait}, unless the disks return."),
            )
        }
        None if is_needed => work(
            State::Waiting,
            "Replicas are missing, and no disk is rebuilding them.",
        ),
        None => work(State::Idle, "No replicas are missing."),
    }
}

fn scrub(status: Option<&ScrubStatus>) -> Work {
    let work = |state, text: &str| Work::new("scrub", "Scrub", state, text);
    let Some(status) = status.filter(|status| status.is_enabled) else {
        return work(
            State::Paused,
            "Scrubbing begins after 'quarry upgrade finalize'.",
        );
    };
    let slices = u64::from(SLICES);
    let pending: Vec<&DiskScrub> = status
        .disks
        .iter()
        .filter(|disk| disk.is_pending())
        .collect();
    let left_on = |disk: &DiskScrub| {
        disk.run()
            .map_or(slices, |run| slices.min(run.slices_left.into()))
    };
    // Disks work in parallel, so the slowest decides.
    if let Some(slowest) = pending.iter().copied().max_by_key(|disk| left_on(disk)) {
        let left = left_on(slowest);
        let spent = slowest
            .run()
            .map(|run| run.updated_at.since(run.started_at));
        let disks = if pending.len() == 1 { "disk" } else { "disks" };
        return Work {
            percent: percent(slices - left, slices),
            seconds_left: spent.and_then(|spent| extrapolate(spent, slices - left, left)),
            ..work(
                State::Running,
                &format!("Verifying {} {disks} on request.", pending.len()),
            )
        };
    }
    let interval = rounded(Duration::from_secs(status.interval_seconds.into()));
    let text = match status.verified_since() {
        Some(since) => {
            let age = rounded(status.now.since(since));
            format!(
                "All data was verified in the last {age}, and is verified again within {interval}."
            )
        }
        None => {
            let verified =
                |disk: &DiskScrub| disk.report.as_ref().map_or(0, |one| one.slices_verified);
            let least = status.disks.iter().map(verified).min().unwrap_or(0);
            let done = percent(least.into(), slices).unwrap_or(0);
            format!(
                "All data is verified in the background within {interval}; the first pass is {done}% done."
            )
        }
    };
    work(State::Idle, &text)
}

fn balance(report: &Report, countdown: &mut Countdown, now: Instant) -> Work {
    let work = |state, text: &str| Work::new("balance", "Balance", state, text);
    let balance = &report.summary["balance"];
    let pools = items(&balance["pools"]);
    let sum = |key: &str| total(pools.iter().map(|pool| number(&pool[key])));
    let (moving, waiting) = (sum("moving"), sum("waiting"));
    let obstacle = match (
        balance["mode"].as_str(),
        balance["delay"]["message"].as_str(),
    ) {
        (None, _) => Some(work(
            State::Paused,
            "The leader does not report on balancing.",
        )),
        (Some("paused"), _) => Some(work(State::Paused, "'quarry balance resume' continues it.")),
        (Some("needs_upgrade"), _) => {
            Some(work(State::Paused, "Off until 'quarry upgrade finalize'."))
        }
        (Some("held"), _) => Some(work(
            State::Paused,
            "Off until 'quarry metaserver confirm-restore'.",
        )),
        _ if moving + waiting > 0 && lacks_replicas(&report.status) => {
            Some(work(State::Waiting, "Missing replicas are rebuilt first."))
        }
        (_, Some(delay)) if moving == 0 => {
            Some(work(State::Waiting, &format!("Moves wait ({delay}).")))
        }
        _ => None,
    };
    // Time in which nothing can move must not count towards the pace.
    let left = if obstacle.is_none() { moving + waiting } else { 0 };
    let (percent, seconds_left) = countdown.observe(left, now);
    match obstacle {
        Some(work) => work,
        None if left > 0 => Work {
            percent,
            seconds_left,
            ..work(
                State::Running,
                &format!("Moving {}, {waiting} waiting.", groups(moving)),
            )
        },
        None if pools.iter().all(|pool| pool["balanced"] == true) => {
            work(State::Idle, "Data is spread evenly over the disks.")
        }
        None => work(
            State::Idle,
            "No data is moving; 'quarry balance status' shows how even the disks are.",
        ),
    }
}

fn drain(drain: &Value) -> Work {
    let disk = &drain["disk"];
    let (state, text) = match (drain["obstacle"].as_str(), number(&drain["groups_left"])) {
        (Some(obstacle), _) => (State::Waiting, format!("Waiting: {obstacle}.")),
        _ if drain["state"] == "drained" => {
            let text = format!("Drained: 'quarry disk remove {disk}' takes it out of the cluster.");
            (State::Idle, text)
        }
        (None, 0) => (State::Running, "Checking the new replicas.".to_owned()),
        (None, left) => {
            let bytes = format_size(number(&drain["bytes_left"]));
            (
                State::Running,
                format!("{bytes} in {} left to move.", groups(left)),
            )
        }
    };
    Work {
        percent: drain["percent"].as_u64(),
        seconds_left: drain["seconds_left"].as_u64(),
        ..Work::new("drain", &format!("Drain of disk {disk}"), state, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_follows_the_pace_since_the_job_was_largest() {
        let (mut countdown, start) = (Countdown::default(), Instant::now());
        for (seconds, left, expected) in [
            (0, 0, (None, None)),
            (10, 40, (Some(0), None)),
            (20, 30, (Some(25), Some(30))),
            (30, 100, (Some(0), None)),
            (50, 50, (Some(50), Some(20))),
            (60, 0, (None, None)),
            (70, 10, (Some(0), None)),
        ] {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(countdown.observe(left, now), expected, "after {seconds} s");
        }
    }
}
