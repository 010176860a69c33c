//! `quarry status`: fetches the cluster's health from the leader and prints it, once or repeatedly.

use crate::context::{Context, connect, interruptible};
use crate::error::{Interrupted, Reported};
use anyhow::{Result, bail};
use quarry_admin::no_leader::{NoLeader, require_quorum};
use quarry_admin::status::{ClusterReport, json, no_leader_json, text};
use quarry_admin::subsystems::workers;
use quarry_client::{ClientFile, Options};
use quarry_common::duration::format_duration;
use quarry_common::{Code, Error};
use std::path::PathBuf;
use std::time::Duration;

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
    /// Wait until the cluster is healthy, and exit with code 1 if it is not after this time [default: 10min]
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "10min", conflicts_with = "watch")]
    #[arg(value_parser = crate::parse::value::seconds)]
    wait: Option<Duration>,
}

/// Fails only if the cluster refuses the client file.
async fn until_healthy(found: &(PathBuf, ClientFile)) -> Result<()> {
    let mut client = None;
    loop {
        let is_healthy = require_quorum(&found.1, async {
            let client = match &client {
                Some(client) => client,
                None => client.insert(connect(found.clone(), Options::default()).await?),
            };
            Ok(ClusterReport::of(client).await?.health().is_healthy())
        });
        let is_refusal = |error: &Error| {
            matches!(
                error.code,
                Code::NotPermitted | Code::WrongRole | Code::Configuration
            )
        };
        match Box::pin(is_healthy).await {
            Ok(true) => return Ok(()),
            Err(error) if error.downcast_ref().is_some_and(is_refusal) => return Err(error),
            _ => tokio::time::sleep(WATCH_INTERVAL).await,
        }
    }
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
        if let Some(limit) = self.wait {
            // The status below decides, and shows the problems.
            let waited = tokio::time::timeout(limit, until_healthy(&found)).await;
            waited.unwrap_or(Ok(()))?;
        }
        let mut client = None;
        loop {
            let cluster = require_quorum(&found.1, async {
                let client = match &client {
                    Some(client) => client,
                    None => client.insert(connect(found.clone(), Options::default()).await?),
                };
                let cluster = ClusterReport::of(client).await?;
                let listed = if self.workers && !context.json {
                    format!("\n{}", workers::list(client).await?)
                } else {
                    String::new()
                };
                Ok((cluster, listed))
            });
            let cluster = Box::pin(cluster).await;
            let is_healthy = cluster
                .as_ref()
                .is_ok_and(|(cluster, _)| cluster.health().is_healthy());
            match cluster {
                Ok((cluster, _)) if context.json => context.print_json(&json(&cluster)?)?,
                Ok((cluster, listed)) => {
                    context.print(&self.screen(context, &(text(&cluster) + &listed)))?;
                }
                Err(error) => self.show_failed(context, error)?,
            }
            if let Some(limit) = self.wait.filter(|_| !is_healthy) {
                bail!(
                    "the cluster is not healthy after {}",
                    format_duration(limit)
                );
            } else if !self.watch {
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
        if self.watch { Ok(()) } else { Err(Reported.into()) }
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
