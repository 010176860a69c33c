//! The parts of the status that other commands contribute, each from a request of its own.

use super::workers;
use crate::commands::{balance, disk, pool, read_encryption, recovery_status, scrub, shard};
use quarry_client::Client;
use quarry_common::ids::ServerId;
use quarry_common::{Code, Result};
use serde_json::Value;
use std::time::Duration;

/// How long one section may delay the status.
const SECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// What one subsystem adds to the status.
#[derive(Debug, Default)]
pub struct Section {
    /// Top-level keys of `--json`.
    pub json: Vec<(&'static str, Value)>,
    /// Lines of the overview, each with its label.
    pub lines: Vec<(&'static str, String)>,
    /// Problems, each with its remedy.
    pub problems: Vec<String>,
    /// Conditions that are worth knowing but put no data at risk.
    pub notes: Vec<String>,
}

impl Section {
    /// Whether this section announces a maintenance window of a dataserver.
    pub(super) fn has_maintenance_of(&self, server: ServerId) -> bool {
        let lists = self.json.iter().filter(|(key, _)| *key == "maintenance");
        let mut windows = lists.filter_map(|(_, list)| list.as_array()).flatten();
        windows.any(|window| window["server"] == server.0)
    }
}

/// Fetches all sections concurrently, in the order in which they are shown.
pub(super) async fn fetch_all(client: &Client) -> Vec<Section> {
    let (shards, recovery, drains, balance, erasure, scrub, workers, encryption) = tokio::join!(
        fetch("the shards", Box::pin(shard::status_section(client))),
        fetch(
            "checkpoints",
            Box::pin(recovery_status::status_section(client))
        ),
        fetch("the drains", Box::pin(disk::status_section(client))),
        fetch("balancing", Box::pin(balance::status_section(client))),
        fetch("conversion", Box::pin(pool::status_section(client))),
        fetch("scrubbing", Box::pin(scrub::status_section(client))),
        fetch("the workers", Box::pin(workers::status_section(client))),
        fetch(
            "read encryption",
            Box::pin(read_encryption::status_section(client))
        ),
    );
    vec![
        shards, recovery, drains, balance, erasure, scrub, workers, encryption,
    ]
}

/// Fetches one section. It is empty if the cluster is too old to have it, and a note if the request fails.
async fn fetch(subject: &str, section: impl Future<Output = Result<Section>>) -> Section {
    let cause = match tokio::time::timeout(SECTION_TIMEOUT, section).await {
        Ok(Ok(section)) => return section,
        Ok(Err(error)) if error.code == Code::NotSupported => return Section::default(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no reply within {} s", SECTION_TIMEOUT.as_secs()),
    };
    Section {
        notes: vec![format!("the state of {subject} is unknown: {cause}")],
        ..Section::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::Error;

    #[tokio::test]
    async fn a_failed_section_is_noted_unless_the_leader_is_too_old_for_it() {
        let failing = |code| fetch("x", async move { Err(Error::new(code, "cause")) });
        assert!(failing(Code::NotSupported).await.notes.is_empty());
        assert!(failing(Code::Io).await.notes[0].contains("cause"));
    }
}
