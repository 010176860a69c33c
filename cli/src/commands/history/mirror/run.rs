//! `quarry mirror run`: runs one round of a mirror, or repeats rounds as a service.

use crate::commands::files::transfer::sync::{bandwidth, report_event};
use crate::context::{Context, connect, interruptible};
use crate::error::{Interrupted, report_one};
use crate::output::progress::ProgressDisplay;
use crate::parse::path::RemotePath;
use crate::parse::value;
use anyhow::Result;
use quarry_client::mirror::{Runner, Settings};
use quarry_client::{Client, ClientFile, Options, Progress, Transfer, TreeOptions};
use quarry_common::Error;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The default number of snapshots.
const KEEP: u16 = 10;

/// The default limit on the lag is this much more than two intervals.
const LAG_ALLOWANCE: Duration = Duration::from_secs(600);

/// Without `--every`, the default limit suits a daily run.
const DAILY_LAG: Duration = Duration::from_secs(48 * 3600);

/// A failed round is retried after its interval, or after this if that is shorter.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// Copy the changes of a directory in another cluster to this one
///
/// Run it at the standby, as an admin of both clusters. Each round copies one
/// snapshot of SOURCE_DIR, and ends with an equal snapshot of TARGET_DIR. Only the
/// mirror can change TARGET_DIR until it is promoted. An interrupted round continues
/// in the next run.
///
/// Without --every, a running service waits for this round, and --keep and --max-lag
/// default to the values that the mirror already has.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Run {
    /// The directory in the source cluster
    source_dir: OsString,
    /// The directory in this cluster, which must be new or empty at first
    target_dir: OsString,
    /// An admin's client file for the source cluster
    #[arg(long, value_name = "CLIENT_FILE")]
    from: PathBuf,
    /// Keep running, and start a round at this interval, such as 1m
    #[arg(long, value_name = "DURATION", value_parser = interval)]
    every: Option<Duration>,
    /// Limit the data to RATE per second, such as 10M. A plain number is in KiB, as in rsync
    #[arg(long, value_name = "RATE", value_parser = bandwidth)]
    bwlimit: Option<u64>,
    /// Number of snapshots to keep in this cluster [default: 10]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=4000))]
    keep: Option<u16>,
    /// Report a problem if the copy is older than this [default: two intervals and 10m, or 48h without --every]
    #[arg(long, value_name = "DURATION", value_parser = interval)]
    max_lag: Option<Duration>,
    /// Return to the newest common snapshot, to fail back or to follow a restored source. Contents that only
    /// TARGET_DIR has are kept in a snapshot
    #[arg(long, conflicts_with = "every")]
    resync: bool,
}

fn interval(typed: &str) -> Result<Duration, String> {
    let allowed = Duration::from_secs(1)..=Duration::from_secs(366 * 24 * 3600);
    Some(value::duration(typed)?)
        .filter(|length| allowed.contains(length))
        .ok_or_else(|| "expected one second to one year".into())
}

impl Run {
    pub async fn run(self, context: &Context) -> Result<()> {
        let usual_lag = self
            .every
            .map_or(DAILY_LAG, |every| 2 * every + LAG_ALLOWANCE);
        let mut runner = Runner::new(Settings {
            source: RemotePath::parse(&self.source_dir)?.trimmed().to_vec(),
            target: RemotePath::parse(&self.target_dir)?.trimmed().to_vec(),
            keep: self.keep.unwrap_or(KEEP).into(),
            max_lag: self.max_lag.unwrap_or(usual_lag),
            resync: self.resync,
        });
        loop {
            let session =
                context.with_client(async |target| self.rounds(context, &mut runner, target).await);
            let (error, every) = match (session.await, self.every) {
                (Err(error), Some(_)) if error.is::<Interrupted>() => return Ok(()),
                (Err(error), Some(every))
                    if error
                        .downcast_ref()
                        .is_some_and(|error| !runner.is_final(error)) =>
                {
                    (error, every)
                }
                (done, _) => return done,
            };
            report_one(
                context.command,
                &error.context("the round has failed, and will be retried"),
            );
            let pause = async {
                tokio::time::sleep(every.min(RETRY_AFTER)).await;
                Ok(())
            };
            if interruptible(pause).await.is_err() {
                return Ok(());
            }
        }
    }

    /// Connects to the source, and runs rounds until one fails.
    async fn rounds(&self, context: &Context, runner: &mut Runner, target: &Client) -> Result<()> {
        let rounds = async {
            let source = connect(ClientFile::find(Some(&self.from))?, Options::default()).await?;
            let done = loop {
                let started = Instant::now();
                match (
                    self.round(context, runner, &source, target).await,
                    self.every,
                ) {
                    (Ok(()), Some(every)) => {
                        tokio::time::sleep(every.saturating_sub(started.elapsed())).await
                    }
                    (done, _) => break done,
                }
            };
            source.close().await?;
            done
        };
        let done = Box::pin(rounds).await;
        if let Err(error) = &done {
            let error = error.downcast_ref::<Error>();
            if let Some(error) = error {
                runner.record_failure(target, error).await;
            }
            if self.every.is_some() {
                let is_final = error.is_none_or(|error| runner.is_final(error));
                runner.record_outage(target, is_final).await;
            }
        }
        done
    }

    async fn round(
        &self,
        context: &Context,
        runner: &mut Runner,
        source: &Client,
        target: &Client,
    ) -> Result<()> {
        let progress = Arc::new(Progress::default());
        let display = Arc::new(ProgressDisplay::start(
            progress.clone(),
            !context.json,
            "mirror",
        ));
        let shown = display.clone();
        let transfer = Transfer::new(TreeOptions::default(), progress)
            .with_listener(move |event| shown.above(|| report_event("mirror", event)))
            .with_rate_limit(self.bwlimit.unwrap_or(0));
        let transfer = Arc::new(transfer);
        let keep = self.keep.map(usize::from);
        let snapshot = match self.every {
            Some(_) => runner.serve(source, target, &transfer),
            None => runner.run_once(source, target, &transfer, keep, self.max_lag),
        }
        .await?;
        display.clear();
        let totals = display.json(0, 0);
        let line = if context.json {
            serde_json::json!({ "snapshot": snapshot, "files": totals["files"], "bytes": totals["bytes"], "seconds": totals["seconds"] }).to_string()
        } else {
            format!("{snapshot}: {}", display.summary("copied"))
        };
        context.print(&(line + "\n"))
    }
}
