//! Shows the servers' background work and overload: briefly in the status, and in full with `--workers` and `--json`.

use super::Section;
use crate::future::LocalFuture;
use crate::health::Condition;
use crate::text::format::{counted, grouped, human};
use crate::text::table::Table;
use indicatif::HumanDuration;
use quarry_client::Client;
use quarry_common::duration::format_duration;
use quarry_common::wire::meta::workers::{Pace, Progress, ServerWorkers, Unit, WorkerReport};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// An older report is from a server that is down or cut off, so it says nothing about the present.
const STALE_AFTER_MS: u64 = 15_000;

/// A worker whose rounds have all failed for this long is a problem. Elections and restarts cause shorter failures.
const PROBLEM_AFTER_MS: u64 = 300_000;

/// Backfill is stalled when all its workers have failed for this long. A change of the map causes shorter failures.
const STALLED_AFTER_MS: u64 = 3_000;

/// A server counts as overloaded for this long after it refused a request.
const OVERLOADED_FOR_MS: u64 = 60_000;

/// Fetches the section of the status.
pub(crate) async fn status_section(client: &Client) -> quarry_common::Result<Section> {
    Ok(section(&client.workers().await?))
}

/// Fetches and renders every worker.
pub fn list(client: &Client) -> LocalFuture<'_, quarry_common::Result<String>> {
    Box::pin(async move {
        match client.workers().await {
            Err(error) if error.code == quarry_common::Code::NotSupported => {
                Ok(format!("the workers cannot be listed: {error}\n"))
            }
            servers => Ok(table(&servers?)),
        }
    })
}

fn is_stale(server: &ServerWorkers) -> bool {
    server.reported_ms_ago > STALE_AFTER_MS
}

fn all(servers: &[ServerWorkers]) -> impl Iterator<Item = (&ServerWorkers, &WorkerReport)> {
    servers.iter().flat_map(|server| {
        let workers = server.report.workers.iter();
        workers.map(move |worker| (server, worker))
    })
}

fn state(server: &ServerWorkers, worker: &WorkerReport) -> &'static str {
    if is_stale(server) {
        "unknown"
    } else if worker.failing_ms.is_some() {
        "failing"
    } else if worker.running_ms.is_some() || worker.progress.is_some() {
        "working"
    } else {
        "idle"
    }
}

fn section(servers: &[ServerWorkers]) -> Section {
    let workers = all(servers).map(|(server, worker)| worker_json(server, worker));
    let overload = servers.iter().map(|server| {
        let refusals = server.report.refusals;
        json!({
            "role": server.role.to_string(),
            "server": server.id,
            "refused_requests": refusals.count,
            "last_refused_ms_ago": refusals.last_ms_ago.map(|ms| ms.saturating_add(server.reported_ms_ago)),
        })
    });
    Section {
        json: vec![
            ("workers", workers.collect()),
            ("overload", overload.collect()),
        ],
        lines: vec![("workers", overview(servers))],
        conditions: failing(servers)
            .chain(overloaded(servers))
            .chain(stalled(servers))
            .collect(),
    }
}

/// Names the workers that have a job or fail.
fn overview(servers: &[ServerWorkers]) -> String {
    let mut count = 0;
    let mut working = BTreeMap::new();
    let mut failing = BTreeMap::new();
    for (_, worker) in all(servers).filter(|(server, _)| !is_stale(server)) {
        count += 1;
        if worker.failing_ms.is_some() {
            *failing.entry(&worker.name).or_insert(0) += 1;
        } else if worker.progress.is_some() {
            *working.entry(&worker.name).or_insert(0) += 1;
        }
    }
    let mut text = grouped(count);
    for (label, names) in [("working", working), ("failing", failing)] {
        let named = names.iter().map(|(name, count)| match count {
            1 => name.to_string(),
            _ => format!("{name} ({count})"),
        });
        match named.collect::<Vec<_>>().join(", ") {
            list if !list.is_empty() => text.push_str(&format!("; {label}: {list}")),
            _ if label == "failing" => text.push_str("; none failing"),
            _ => {}
        }
    }
    text + " ('quarry status --workers' lists them)"
}

/// One problem for each kind of worker that keeps failing.
fn failing(servers: &[ServerWorkers]) -> impl Iterator<Item = Condition> {
    let mut by_name: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (server, worker) in all(servers).filter(|(server, _)| !is_stale(server)) {
        if let (Some(ms), Some(error)) = (worker.failing_ms, &worker.last_error)
            && ms >= PROBLEM_AFTER_MS
        {
            let failures = by_name.entry(&worker.name).or_default();
            failures.push((server, worker.disk, ms, error));
        }
    }
    by_name.into_iter().map(|(name, failures)| {
        let (server, disk, ms, error) = failures[0];
        Condition::WorkerFailing {
            name: name.clone(),
            server: (server.role, server.id),
            disk,
            lasted: Duration::from_millis(ms),
            cause: error.text.clone(),
            others: failures.len() - 1,
        }
    })
}

/// Reports a stall if every disk with groups to backfill fails or is silent.
pub(super) fn stalled(servers: &[ServerWorkers]) -> Option<Condition> {
    let mut cause = None;
    for (server, worker) in all(servers) {
        if worker.progress.is_none() || !matches!(&*worker.name, "backfill" | "fragment backfill") {
            continue;
        }
        if is_stale(server) {
            cause.get_or_insert_with(|| format!("dataserver {} does not report", server.id));
        } else if worker.failing_ms >= Some(STALLED_AFTER_MS) {
            cause = worker.last_error.as_ref().map(|error| error.text.clone());
        } else {
            return None;
        }
    }
    cause.map(|cause| Condition::BackfillStalled { cause })
}

fn overloaded(servers: &[ServerWorkers]) -> Option<Condition> {
    let is_recent = |server: &&ServerWorkers| {
        let last = server.report.refusals.last_ms_ago;
        last.is_some_and(|ms| ms.saturating_add(server.reported_ms_ago) < OVERLOADED_FOR_MS)
    };
    let recent = servers.iter().filter(is_recent);
    let servers: Vec<_> = recent.map(|server| (server.role, server.id)).collect();
    (!servers.is_empty()).then_some(Condition::Overloaded { servers })
}

fn span(ms: u64) -> HumanDuration {
    HumanDuration(Duration::from_millis(ms))
}

fn unit_name(unit: Unit) -> &'static str {
    match unit {
        Unit::Bytes => "bytes",
        Unit::Chunks => "chunks",
        Unit::Groups => "groups",
        Unit::Items => "items",
    }
}

fn progress_text(Progress { done, total, unit }: Progress) -> String {
    let (amount, unit): (fn(u64) -> String, &str) = match unit {
        Unit::Bytes => (human, ""),
        Unit::Chunks => (grouped, " chunks"),
        Unit::Groups => (grouped, " PGs"),
        Unit::Items => (grouped, ""),
    };
    match total {
        Some(total) => format!("{} of {}{unit}", amount(done), amount(total)),
        None => format!("{}{unit}", amount(done)),
    }
}

fn pace_text(pace: Pace) -> String {
    match pace {
        Pace::Every(interval) => format!("every {}", format_duration(interval)),
        Pace::OnDemand => "on demand".to_owned(),
        Pace::BytesPerSecond(rate) => format!("{}/s", human(rate)),
        Pace::PercentOfTime(percent) => format!("{percent}% of the time"),
    }
}

fn worker_json(server: &ServerWorkers, worker: &WorkerReport) -> Value {
    let pace = match worker.pace {
        Pace::Every(interval) => {
            json!({"kind": "interval", "interval_ms": interval.as_millis() as u64})
        }
        Pace::OnDemand => json!({"kind": "on_demand"}),
        Pace::BytesPerSecond(rate) => json!({"kind": "rate", "bytes_per_second": rate}),
        Pace::PercentOfTime(percent) => json!({"kind": "share", "percent_of_time": percent}),
    };
    let progress = worker.progress.map(|Progress { done, total, unit }| {
        json!({"done": done, "total": total, "unit": unit_name(unit)})
    });
    let last_error = worker.last_error.as_ref().map(|error| {
        json!({"text": error.text, "ms_ago": error.ms_ago.saturating_add(server.reported_ms_ago)})
    });
    json!({
        "role": server.role.to_string(),
        "server": server.id,
        "disk": worker.disk,
        "name": worker.name,
        "state": state(server, worker),
        "pace": pace,
        "rounds": worker.rounds,
        "running_ms": worker.running_ms,
        "progress": progress,
        "failing_ms": worker.failing_ms,
        "last_error": last_error,
        "reported_ms_ago": server.reported_ms_ago,
    })
}

fn table(servers: &[ServerWorkers]) -> String {
    let head = [
        "server",
        "disk",
        "worker",
        "state",
        "pace",
        "rounds",
        "progress",
        "last error",
    ];
    let mut table = Table::new(&head, &[1, 5]);
    let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
    for (server, worker) in all(servers) {
        let error = worker.last_error.as_ref().map(|error| {
            let age = span(error.ms_ago.saturating_add(server.reported_ms_ago));
            format!("{age} ago: {}", error.text)
        });
        table.row(vec![
            format!("{} {}", server.role, server.id),
            or_dash(worker.disk.map(|disk| disk.to_string())),
            worker.name.clone(),
            state(server, worker).to_owned(),
            pace_text(worker.pace),
            grouped(worker.rounds),
            or_dash(worker.progress.map(progress_text)),
            or_dash(error),
        ]);
    }
    let mut text = table.text();
    for server in servers.iter().filter(|s| s.report.refusals.count > 0) {
        let refused = counted(server.report.refusals.count, "request", "requests");
        text.push_str(&format!(
            "{} {} has refused {refused} as overloaded since it started\n",
            server.role, server.id
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::{DiskId, ServerId};
    use quarry_common::wire::meta::servers::ServerRole;
    use quarry_common::wire::meta::workers::ServerReport;
    use quarry_common::worker::Workers;
    use quarry_common::{Code, Error};

    /// A dataserver with one worker that backfills and one that has just failed.
    fn dataserver(id: u32) -> ServerWorkers {
        let workers = Workers::default();
        let backfill = workers.register_for_disk("backfill", DiskId(id), Pace::PercentOfTime(5));
        backfill.set_progress(Some(Progress {
            done: 3,
            total: Some(20),
            unit: Unit::Groups,
        }));
        let trash = workers.register_for_disk("trash", DiskId(id), Pace::OnDemand);
        trash.record(Err(&Error::new(Code::Io, "bad sector")));
        ServerWorkers {
            role: ServerRole::Dataserver,
            id: ServerId(id),
            reported_ms_ago: 0,
            report: ServerReport {
                workers: workers.reports(),
                ..ServerReport::default()
            },
        }
    }

    #[test]
    fn the_overview_names_busy_and_failing_workers_and_the_table_has_their_details() {
        let servers = [dataserver(1), dataserver(2)];
        let section = section(&servers);
        let line = &section.lines[0].1;
        assert!(
            line.starts_with("4; working: backfill (2); failing: trash (2)"),
            "{line}"
        );
        assert!(section.problems().is_empty() && section.notices().is_empty());
        let table = table(&servers);
        for part in ["5% of the time", "3 of 20 PGs", "bad sector"] {
            assert!(table.contains(part), "{table}");
        }
        let json = &section.json[0].1;
        assert_eq!(json[0]["progress"]["total"], 20);
        assert_eq!(json[1]["state"], "failing");
    }

    #[test]
    fn lasting_failures_are_one_problem_and_stale_reports_are_none() {
        let mut servers = [dataserver(1), dataserver(2)];
        for server in &mut servers {
            server.report.workers[1].failing_ms = Some(PROBLEM_AFTER_MS);
            server.report.refusals.last_ms_ago = Some(0);
        }
        let found = section(&servers);
        assert_eq!((found.problems().len(), found.notices().len()), (1, 1));
        assert!(found.problems()[0].contains("disk 1 on dataserver 1"));
        for server in &mut servers {
            server.reported_ms_ago = OVERLOADED_FOR_MS;
        }
        let found = section(&servers);
        assert!(found.problems().is_empty());
        assert!(matches!(
            found.conditions[..],
            [Condition::BackfillStalled { .. }]
        ));
        assert_eq!(found.json[0].1[0]["state"], "unknown");
    }
}
