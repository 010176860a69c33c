//! `quarry status`: fetches the cluster's health from the leader and prints it, once or repeatedly.

mod render;
mod sections;
mod summary;
#[cfg(test)]
pub mod tests;
mod versions;
mod workers;

use crate::context::no_leader::{NoLeader, require_quorum};
use crate::context::{Context, connect, interruptible};
use crate::error::{Interrupted, Reported};
use anyhow::Result;
use quarry_client::{Client, ClientFile, Options};
use quarry_common::wire::meta::servers::Servers;
use quarry_common::wire::meta::{MetaserverStatus, Status as Report};
use serde_json::{Value, json};
use std::path::PathBuf;
use std::time::Duration;
use summary::Summary;

pub use sections::Section;
#[cfg(feature = "servers")]
pub use summary::Role;

/// The refresh interval of `--watch`, which matches the interval of disk reports.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Show the health of the cluster
///
/// If there is no leader, lists which metaservers respond and exits with code 1.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Status {
    /// Refresh every second until Ctrl-C
    #[arg(long)]
    watch: bool,
    /// Also list the background workers of every server, with their pace, progress and last error
    #[arg(long)]
    workers: bool,
}

impl Status {
    /// Runs the command.
    ///
    /// # Errors
    /// A request fails; [`Reported`] if there is no leader.
    pub async fn run(self, context: &Context) -> Result<()> {
        let found = ClientFile::find(context.cluster.as_deref())?;
        let shown = interruptible(Box::pin(self.show(context, found))).await;
        match shown {
            // Ctrl-C is the normal way to end `--watch`.
            Err(error) if self.watch && error.is::<Interrupted>() => Ok(()),
            shown => shown,
        }
    }

    async fn show(&self, context: &Context, found: (PathBuf, ClientFile)) -> Result<()> {
        let mut client = None;
        loop {
            let cluster = require_quorum(&found.1, async {
                let client = match &client {
                    Some(client) => client,
                    None => client.insert(connect(found.clone(), Options::default()).await?),
                };
                let cluster = ClusterReport::of(client).await?;
                let listed = match self.workers && !context.json {
                    true => format!("\n{}", workers::list(client).await?),
                    false => String::new(),
                };
                Ok((cluster, listed))
            });
            match Box::pin(cluster).await {
                Ok((cluster, _)) if context.json => context.print_json(&json(&cluster)?)?,
                Ok((cluster, listed)) => {
                    context.print(&self.screen(context, &(text(&cluster) + &listed)))?;
                }
                Err(error) => self.show_failed(context, error)?,
            }
            if !self.watch {
                return Ok(());
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }

    /// Reports a failed refresh. With `--watch` the command keeps waiting for the cluster.
    fn show_failed(&self, context: &Context, error: anyhow::Error) -> Result<()> {
        match error.downcast_ref::<NoLeader>() {
            Some(no_leader) if context.json => context.print_json(&no_leader_json(no_leader))?,
            Some(no_leader) => context.print(&self.screen(context, &no_leader.text()))?,
            None if self.watch => {
                context.print(&self.screen(context, &format!("{error}\n")))?;
            }
            None => return Err(error),
        }
        match self.watch {
            true => Ok(()),
            false => Err(Reported.into()),
        }
    }

    /// Frames the text for output. With `--watch` on a terminal it replaces the previous screen.
    fn screen(&self, context: &Context, text: &str) -> String {
        match (self.watch, context.terminal) {
            // Move the cursor home, then clear the rest of each line and everything below.
            (true, true) => format!("\x1b[H{}\x1b[J", text.replace('\n', "\x1b[K\n")),
            (true, false) => format!("{text}\n"),
            (false, _) => text.to_owned(),
        }
    }
}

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
    /// What other subsystems add.
    sections: Vec<Section>,
}

impl ClusterReport {
    /// Fetches the current report.
    ///
    /// # Errors
    /// A request fails.
    pub async fn of(client: &Client) -> Result<ClusterReport> {
        Ok(Box::pin(ClusterReport::fetch(client, false)).await?)
    }

    /// If it `is_polled`, the report lacks what the leader would have to count.
    async fn fetch(client: &Client, is_polled: bool) -> quarry_common::Result<ClusterReport> {
        let status = async {
            match is_polled {
                true => Box::pin(client.polled_status()).await,
                false => client.status().await,
            }
        };
        let sections = async { Ok(Box::pin(sections::fetch_all(client)).await) };
        let (sections, report, metaservers, versions, warnings, settings) = tokio::try_join!(
            sections,
            status,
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

/// Fetches the status for the dashboard.
#[cfg(feature = "servers")]
pub fn dashboard_report(
    client: Client,
) -> std::pin::Pin<Box<dyn Future<Output = quarry_common::Result<quarry_dashboard::Report>>>> {
    Box::pin(async move {
        let cluster = Box::pin(ClusterReport::fetch(&client, true)).await?;
        let summary =
            json(&cluster).map_err(|error| quarry_common::Error::bug(error.to_string()))?;
        Ok(quarry_dashboard::Report {
            summary,
            status: cluster.report,
            metaservers: cluster.metaservers,
        })
    })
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
    Ok(serde_json::to_value(Summary::of(cluster))?)
}

/// The JSON status of a cluster that has no leader.
pub fn no_leader_json(no_leader: &NoLeader) -> Value {
    json!({
        "healthy": false,
        "problems": [no_leader.to_string()],
        "leader": null,
        "metaservers": no_leader.json(),
    })
}
