//! The state of scrubbing in one line, and its problems, for `quarry status` and `quarry scrub status`.

use crate::health::Condition;
use crate::health::condition::named;
use crate::subsystems::Section;
use crate::text::format::{exactly, local, rfc3339};
use quarry_client::Client;
use quarry_common::ids::DiskId;
use quarry_common::wire::meta::admin::AdminReply;
use quarry_common::wire::meta::scrub::{
    DiskScrub, SLICES, ScrubOp, ScrubReply, ScrubReport, ScrubStatus,
};
use quarry_common::wire::meta::{AdminOp, Liveness};
use serde_json::{Value, json};

/// The part of `quarry status` about scrubbing.
///
/// # Errors
/// Those of the request.
pub(crate) async fn status_section(client: &Client) -> quarry_common::Result<Section> {
    let status = client.scrub_status().await?;
    let mut conditions = conditions(&status);
    if reports(&status).any(|report| report.bad > report.lost) {
        conditions.extend(unreadable(client).await);
    }
    Ok(Section {
        json: vec![("scrub", json(&status))],
        lines: vec![("scrub", line(&status))],
        conditions,
    })
}

/// Asks the leader whether the bad replicas make data unreadable.
async fn unreadable(client: &Client) -> Option<Condition> {
    let cause = match client.admin(AdminOp::Scrub(ScrubOp::Unreadable)).await {
        Ok(AdminReply::Scrub(ScrubReply::Unreadable(found))) => {
            return match found.chunks {
                0 => found.may_be_more.then_some(Condition::MaybeUnreadable),
                chunks => Some(Condition::UnreadableChunks { chunks }),
            };
        }
        Ok(_) => "unexpected reply type".to_owned(),
        Err(error) => error.to_string(),
    };
    let subject = "the chunks with bad replicas";
    Some(Condition::StateUnknown { subject, cause })
}

/// Why a disk cannot scrub now.
pub(super) fn obstacle(disk: &DiskScrub) -> Option<&str> {
    match &disk.report {
        _ if disk.serves == Liveness::Down => Some("it is down"),
        Some(report) if disk.is_reporting => report.error.as_deref(),
        _ => Some("it does not report"),
    }
}

/// Why a requested scrub makes no progress on any disk, if it is stalled.
pub fn stall(status: &ScrubStatus) -> Option<String> {
    let mut pending = status.disks.iter().filter(|disk| disk.is_pending());
    let first = pending.next()?;
    let cause = obstacle(first).filter(|_| pending.all(|disk| obstacle(disk).is_some()))?;
    Some(format!("disk {}: {cause}", first.disk))
}

fn reports(status: &ScrubStatus) -> impl Iterator<Item = &ScrubReport> {
    status.disks.iter().filter_map(|disk| disk.report.as_ref())
}

fn disks_where(status: &ScrubStatus, is_meant: impl Fn(&ScrubReport) -> bool) -> Vec<DiskId> {
    let meant = reports(status).filter(|report| is_meant(report));
    meant.map(|report| report.disk).collect()
}

/// The share of a disk's requested pass that is done, in per cent.
pub fn percent_done(disk: &DiskScrub) -> u64 {
    let left = disk.run().map_or(SLICES, |run| run.slices_left);
    u64::from(SLICES.saturating_sub(left)) * 100 / u64::from(SLICES)
}

/// When everything was last verified, and the progress of a requested scrub.
pub fn line(status: &ScrubStatus) -> String {
    if !status.is_enabled {
        return "begins after 'quarry upgrade finalize'".to_owned();
    }
    let silent = status.disks.iter().filter(|disk| disk.report.is_none());
    let silent: Vec<DiskId> = silent.map(|disk| disk.disk).collect();
    let first_pass = reports(status).map(|report| report.slices_verified).min();
    let verified = match (status.verified_since(), first_pass) {
        (Some(since), _) => format!("everything verified since {}", local(since)),
        _ if !silent.is_empty() => format!("no report from {}", named(&silent)),
        (None, Some(slices)) => {
            let new = disks_where(status, |report| report.verified_since.is_none());
            let percent = u64::from(slices) * 100 / u64::from(SLICES);
            match reports(status)
                .filter_map(|report| report.verified_since)
                .min()
            {
                Some(since) => format!(
                    "verified since {}, except for {} (first pass {percent}% done)",
                    local(since),
                    named(&new)
                ),
                None => format!("not yet verified completely (first pass {percent}% done)"),
            }
        }
        (None, None) => "no disks".to_owned(),
    };
    let pending = status.disks.iter().filter(|disk| disk.is_pending());
    match pending.map(percent_done).min() {
        Some(percent) => match stall(status) {
            Some(cause) => {
                format!("{verified}; a requested scrub is stalled at {percent}% ({cause})")
            }
            None => format!("{verified}; a requested scrub is {percent}% done"),
        },
        None => format!(
            "{verified}; repeats within {}",
            exactly(status.interval_seconds)
        ),
    }
}

/// Bad replicas and overdue disks.
fn conditions(status: &ScrubStatus) -> Vec<Condition> {
    let mut found = Vec::new();
    let disks = disks_where(status, |report| report.bad > 0);
    let bad: u64 = reports(status).map(|report| report.bad).sum();
    let lost: u64 = reports(status).map(|report| report.lost).sum();
    match (bad, lost) {
        (0, _) => {}
        (_, 0) => found.push(Condition::BadReplicas { disks, bad }),
        _ => found.push(Condition::LostReplicas { disks, bad, lost }),
    }
    let disks = disks_where(status, |report| report.is_overdue);
    if !disks.is_empty() {
        found.push(Condition::ScrubOverdue {
            disks,
            interval_seconds: status.interval_seconds,
        });
    }
    found
}

/// The messages of the problems.
pub fn problems(status: &ScrubStatus) -> Vec<String> {
    crate::health::problems(&conditions(status))
}

/// The totals of the cluster.
pub fn json(status: &ScrubStatus) -> Value {
    let sum = |of: fn(&ScrubReport) -> u64| reports(status).map(of).sum::<u64>();
    json!({
        "enabled": status.is_enabled,
        "interval_seconds": status.interval_seconds,
        "verified_since": status.verified_since().map(rfc3339),
        "running": status.disks.iter().any(DiskScrub::is_pending),
        "stalled": stall(status),
        "overdue": reports(status).any(|report| report.is_overdue),
        "found": sum(|report| report.found),
        "bad": sum(|report| report.bad),
        "lost": sum(|report| report.lost),
    })
}
