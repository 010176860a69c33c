//! Gathers the leader's view of a cluster, and derives its health and the output of `quarry status`.

mod checks;
mod readiness;
mod render;
mod sections;
mod state;
mod summary;
#[cfg(test)]
pub(crate) mod tests;
mod versions;

pub use readiness::missing;
pub use summary::Role;

use crate::future::LocalFuture;
use crate::health::{Health, Verdict};
use crate::no_leader::NoLeader;
use crate::subsystems::Section;
use quarry_client::Client;
use quarry_common::wire::meta::servers::Servers;
use quarry_common::wire::meta::{MetaserverStatus, Status as Report};
use quarry_common::{Error, Result};
use serde_json::{Value, json};
use std::time::Duration;
use summary::Summary;

/// The leader's view of the cluster.
pub struct ClusterReport {
    /// The cluster status.
    pub report: Report,
    /// All metaservers, including invited ones.
    pub metaservers: Vec<MetaserverStatus>,
    /// The feature level and the version of each server.
    pub versions: Servers,
    /// Further warnings for the operator.
    warnings: Vec<String>,
    /// The delay between the decision to delete a chunk and its deletion.
    doom_grace: Duration,
    /// The sections of other subsystems.
    sections: Vec<Section>,
}

impl ClusterReport {
    /// Fetches the current report.
    ///
    /// # Errors
    /// A request fails.
    pub fn of(client: &Client) -> LocalFuture<'_, Result<ClusterReport>> {
        Box::pin(ClusterReport::fetch(client, false))
    }

    /// Fetches a report without the totals that the leader would have to count, for frequent polls.
    ///
    /// # Errors
    /// A request fails.
    pub fn polled(client: &Client) -> LocalFuture<'_, Result<ClusterReport>> {
        Box::pin(ClusterReport::fetch(client, true))
    }

    /// Checks the report.
    pub fn health(&self) -> Health {
        Health::new(&self.report, checks::all(self))
    }

    async fn fetch(client: &Client, is_polled: bool) -> Result<ClusterReport> {
        // The status comes first, because it waits until a new leader has the reports that the sections need too.
        let report =
            if is_polled { client.polled_status().await? } else { client.status().await? };
        let sections = async { Ok(Box::pin(sections::fetch_all(client)).await) };
        let (sections, metaservers, versions, warnings, settings) = tokio::try_join!(
            sections,
            client.metaservers(),
            Box::pin(client.versions()),
            client.warnings(),
            client.settings()
        )?;
        Ok(ClusterReport {
            report,
            metaservers,
            versions,
            warnings,
            doom_grace: Duration::from_secs(settings.doom_grace_seconds),
            sections,
        })
    }
}

/// Renders the status screen.
pub fn text(cluster: &ClusterReport) -> String {
    render::text(&Summary::of(cluster))
}

/// Renders the status as JSON.
///
/// # Errors
/// Serialization fails, which the current types never do.
pub fn json(cluster: &ClusterReport) -> Result<Value> {
    serde_json::to_value(Summary::of(cluster)).map_err(|error| Error::bug(error.to_string()))
}

/// The JSON status of a cluster that has no leader.
pub fn no_leader_json(no_leader: &NoLeader) -> Value {
    json!({
        "healthy": false,
        "severity": Verdict::NoLeader.severity(),
        "verdict": match no_leader.0.unreachable_leader() {
            Some(_) => Verdict::Unknown.sentence(),
            None => Verdict::NoLeader.sentence(),
        },
        "problems": [no_leader.to_string()],
        "leader": null,
        "metaservers": no_leader.json(),
    })
}
