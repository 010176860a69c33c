//! Renders a [`Summary`] as text.

use super::state::State;
use super::summary::{PoolSummary, Rebuild, Server, Summary};
use crate::health::Severity;
use crate::text::format::{counted, human};
use crate::text::table::Table;
use indicatif::HumanDuration;
use std::fmt::Write;
use std::time::Duration;

/// Renders the status screen.
pub fn text(summary: &Summary) -> String {
    let mut text = String::new();
    // Writing to a String cannot fail.
    let mut line = |words: String| writeln!(text, "{words}").unwrap_or_default();
    line(format!(
        "cluster {}, map epoch {}, feature level {}",
        summary.cluster, summary.epoch, summary.feature_level
    ));
    line(health(summary));
    let problems = summary.problems.iter();
    problems.for_each(|problem| line(format!("  ! {problem}")));
    let notices = summary.notices.iter();
    notices.for_each(|notice| line(format!("  - {notice}")));
    line(String::new());
    for one in &summary.metaservers {
        line(format!(
            "metaserver {} at {}, {}, version {}",
            one.server,
            one.address,
            one.role.label(),
            one.version.as_deref().unwrap_or("unknown")
        ));
    }
    line(servers(&summary.servers));
    line(pools(&summary.pools));
    summary
        .pools
        .iter()
        .flat_map(under_replicated)
        .for_each(&mut line);
    let is_whole = summary
        .pools
        .iter()
        .all(|pool| under_replicated(pool).is_empty());
    rebuild(&summary.rebuild, is_whole)
        .into_iter()
        .for_each(&mut line);
    line(format!(
        "usage: {} in {} and {}; {} open",
        human(summary.bytes),
        counted(summary.files, "file", "files"),
        counted(summary.directories, "directory", "directories"),
        counted(summary.sessions, "session", "sessions")
    ));
    line(format!(
        "garbage collection: {} to be emptied, {} to be deleted",
        counted(summary.orphans, "unlinked file", "unlinked files"),
        counted(
            summary.unreferenced_chunks,
            "unreferenced chunk",
            "unreferenced chunks"
        )
    ));
    line(format!(
        "pending delete: {} (grace period {}); {} in disk trash{}",
        counted(summary.doomed_chunks, "chunk", "chunks"),
        HumanDuration(Duration::from_secs(summary.doom_grace_seconds)),
        human(summary.trash_bytes),
        if summary.servers.iter().all(|server| server.used.is_some()) {
            ""
        } else {
            " (reporting disks only)"
        }
    ));
    for (label, words) in &summary.section_lines {
        match (*label, &summary.rebuild.stalled) {
            ("balance", Some(_)) => line(format!("{label}: stalled")),
            _ => line(format!("{label}: {words}")),
        }
    }
    text
}

fn health(summary: &Summary) -> String {
    let notices = counted(summary.notices.len() as u64, "notice", "notices");
    match (summary.problems.len(), summary.notices.len()) {
        (0, 0) => "health: ok".to_owned(),
        (0, _) => format!("health: no problems, {notices}"),
        (problems, _) if summary.severity == Severity::Critical => format!(
            "health: {}, critical. {}",
            counted(problems as u64, "problem", "problems"),
            summary.verdict
        ),
        (problems, _) => format!(
            "health: {}",
            counted(problems as u64, "problem", "problems")
        ),
    }
}

fn servers(servers: &[Server]) -> String {
    let head = [
        "dataserver",
        "state",
        "heartbeat",
        "host",
        "address",
        "disks",
        "used",
        "capacity",
        "version",
    ];
    let mut table = Table::new(&head, &[0, 5, 6, 7]);
    for server in servers {
        let ago = match server.heard_ms_ago {
            None => "none yet".to_owned(),
            Some(ms) => format!("{:.1} s ago", ms as f64 / 1000.0),
        };
        let of = |is: fn(State) -> bool| server.disks.iter().filter(|disk| is(disk.state)).count();
        let up = match server.state {
            State::Unknown => "?".to_owned(),
            _ => of(|state| state == State::Up).to_string(),
        };
        let all = of(|state| state != State::Replaced);
        let shown = |bytes: Option<u64>| bytes.map_or("-".to_owned(), human);
        table.row(vec![
            server.server.to_string(),
            server.state.word().to_owned(),
            ago,
            server.host.clone(),
            server.address.clone(),
            format!("{up}/{all}"),
            shown(server.used),
            shown(server.total),
            server.version.as_deref().unwrap_or("-").to_owned(),
        ]);
    }
    table.text()
}

fn pools(pools: &[PoolSummary]) -> String {
    let head = [
        "pool",
        "name",
        "replicas",
        "PGs",
        "clean",
        "unclean",
        "backfilling",
        "crowded",
        "degraded",
        "unwritable",
    ];
    let mut table = Table::new(&head, &[0, 3, 4, 5, 6, 7, 8, 9]);
    let mut besides = 0;
    for pool in pools {
        let counts = [pool.filling, pool.crowded, pool.degraded, pool.unwritable];
        besides += counts.iter().sum::<u32>();
        let mut row = vec![
            pool.pool.to_string(),
            pool.name.clone(),
            match pool.erasure {
                Some(scheme) => format!("erasure {scheme}"),
                None => format!("{} (min {})", pool.replicas, pool.min_members),
            },
            pool.pg_count.to_string(),
            pool.clean.to_string(),
            pool.unclean.to_string(),
        ];
        row.extend(counts.map(|count| count.to_string()));
        table.row(row);
    }
    let mut text = table.text();
    if besides > 0 {
        text.push_str(
            "  (each PG is either clean or unclean; the later columns may count it too)\n",
        );
    }
    text
}

/// Describes under-replicated chunks, with one line per number of available replicas.
fn under_replicated(pool: &PoolSummary) -> Vec<String> {
    let mut found = Vec::new();
    // A pool that is not in use has no chunks.
    let fewer = 0..if pool.in_use { pool.replicas } else { 0 };
    for copies in fewer.filter(|copies| pool.groups_by_copies[*copies] > 0) {
        let chunks = match &pool.chunks_by_copies {
            Some(chunks) => format!("about {}", counted(chunks[copies], "chunk", "chunks")),
            None => "chunks".to_owned(),
        };
        let up = match pool
            .erasure
            .map(|scheme| (scheme.data(), scheme.fragments()))
        {
            None => format!("{copies} of {} replicas", pool.replicas),
            Some((needed, all)) if copies == 0 => format!("fewer than {needed} of {all} fragments"),
            Some((needed, all)) => format!("{} of {all} fragments", needed + copies - 1),
        };
        found.push(format!(
            "pool {}: {chunks} with {up} up, in {}",
            pool.pool,
            counted(pool.groups_by_copies[copies].into(), "PG", "PGs"),
        ));
    }
    found
}

/// Describes the running rebuild and the next one. Backfill is only a move if no replica is missing.
fn rebuild(rebuild: &Rebuild, is_whole: bool) -> Vec<String> {
    let mut lines = Vec::new();
    if rebuild.groups > 0 {
        let label = match (is_whole, &rebuild.stalled) {
            (true, None) => "relocating",
            (true, Some(_)) => "relocation stalled",
            (false, None) => "rebuilding",
            (false, Some(_)) => "rebuild stalled",
        };
        let mut words = format!("{label}: {}", counted(rebuild.groups, "PG", "PGs"));
        if let Some(chunks) = rebuild.chunks {
            let chunks = counted(chunks, "chunk", "chunks");
            words.push_str(&format!(", about {chunks} to check or copy"));
        }
        if let Some(left) = rebuild.seconds_left {
            words.push_str(&format!(
                "\n            at {}/s, at most {} left",
                human(rebuild.bytes_per_second),
                HumanDuration(Duration::from_secs(left))
            ));
        }
        lines.push(words);
    }
    let until_then = match rebuild.waiting_groups {
        0 => String::new(),
        groups => format!(
            "; {} to substitute disks until then",
            counted(groups, "PG writes", "PGs write")
        ),
    };
    if rebuild.held_back {
        lines.push(
            "rebuild suspended: more than a fifth of the disks (on several hosts), or a whole rack, are down.\n                   \
             Their data is not rebuilt automatically: restart the servers that are down"
                .to_owned(),
        );
    } else if let Some(ms) = rebuild.begins_in_ms {
        lines.push(format!(
            "rebuild pending: down disks will be rebuilt elsewhere in {} s{until_then}",
            ms.div_ceil(1000)
        ));
    }
    lines
}
