//! States the health of the cluster in one sentence. The reasons and remedies are those of `quarry status`.

use super::{Report, items, lacks_replicas, text};
use quarry_client::Diagnosis;
use quarry_common::Error;
use serde::Serialize;

/// How urgent a condition is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    #[default]
    Ok,
    /// Worth knowing, but no data is at risk.
    Notice,
    /// Everything works, but an operator should act.
    Warning,
    /// Reads or writes fail.
    Critical,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct Health {
    pub level: Level,
    pub sentence: String,
    pub problems: Vec<String>,
    pub notices: Vec<String>,
}

impl Health {
    pub fn of(report: &Report) -> Health {
        let list = |key: &str| {
            items(&report.summary[key])
                .iter()
                .filter_map(text)
                .collect()
        };
        let (problems, notices): (Vec<String>, Vec<String>) = (list("problems"), list("notices"));
        let (level, sentence) = verdict(report, problems.len(), notices.len());
        Health {
            level,
            sentence: sentence.to_owned(),
            problems,
            notices,
        }
    }

    pub fn without_leader(diagnosis: &Diagnosis) -> Health {
        Health {
            level: Level::Critical,
            sentence: "The cluster has no leader, so files cannot be opened or changed.".to_owned(),
            problems: vec![diagnosis.verdict()],
            notices: Vec::new(),
        }
    }

    pub fn unknown(error: &Error) -> Health {
        Health {
            level: Level::Warning,
            sentence: "The cluster's health is unknown, because its status cannot be fetched."
                .to_owned(),
            problems: vec![format!(
                "{error}: run 'quarry doctor', and check the leader's log"
            )],
            notices: Vec::new(),
        }
    }
}

/// The first condition that holds, from the most serious one.
fn verdict(report: &Report, problems: usize, notices: usize) -> (Level, &'static str) {
    let (status, summary) = (&report.status, &report.summary);
    let mut disks = status.servers.iter().flat_map(|server| &server.disks);
    let is_lost =
        disks.any(|disk| disk.report.lost > 0) || summary["scrub"]["lost"].as_u64() > Some(0);
    let pools = || status.pools.iter();
    let is_unreadable = pools().any(|(_, pool, counts)| pool.in_use && counts.copies[0] > 0);
    let is_unwritable = pools().any(|(.., counts)| counts.unwritable > 0);
    let is_rebuilding = pools().any(|(.., counts)| counts.rebuilding > 0);
    if status.servers.is_empty() {
        (
            Level::Warning,
            "The cluster has no dataservers yet, so it cannot store files.",
        )
    } else if is_lost {
        (
            Level::Critical,
            "Some data is damaged or missing on every disk that should have it.",
        )
    } else if is_unreadable {
        (
            Level::Critical,
            "Some data cannot be read, because all of its replicas, or too many of its fragments, are down.",
        )
    } else if is_unwritable {
        (
            Level::Critical,
            "Some writes fail or wait, because too few disks are up.",
        )
    } else if lacks_replicas(status) && is_rebuilding {
        (
            Level::Warning,
            "All data is readable, and missing replicas are being rebuilt.",
        )
    } else if lacks_replicas(status) {
        (
            Level::Warning,
            "All data is readable, but some of it has fewer replicas than it should.",
        )
    } else if problems == 1 {
        (
            Level::Warning,
            "The cluster is running, but one problem needs attention.",
        )
    } else if problems > 1 {
        (
            Level::Warning,
            "The cluster is running, but several problems need attention.",
        )
    } else if summary["healthy"] != true {
        (
            Level::Notice,
            "A new leader is waiting for the dataservers to report.",
        )
    } else if notices > 0 {
        (Level::Notice, HEALTHY)
    } else {
        (Level::Ok, HEALTHY)
    }
}

const HEALTHY: &str = "The cluster is healthy.";
