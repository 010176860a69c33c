//! `quarry metaserver checkpoint`: writes a checkpoint of the metadata, or changes their schedule.

use crate::context::Context;
use crate::error::UsageError;
use crate::output::format::{counted, exactly, human, local};
use crate::parse::value;
use anyhow::{Result, bail};
use quarry_admin::subsystems::recovery::{checkpoint_json, schedule_json};
use quarry_client::Client;
use quarry_common::retention::Retention;
use quarry_common::wire::meta::recovery::{self, CheckpointSchedule, ScheduleStatus};
use quarry_common::{Code, Error};
use quarry_metaserver::recovery::{NewCheckpoint, Summary};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::task::block_in_place;

/// The rule of a schedule without `--keep`.
const KEEP: &str = "last=3,24h,7d";

/// How often a checkpoint is begun if leader changes interrupt it.
const ATTEMPTS: u32 = 5;

/// The interval between checks for the first run of a schedule.
const CHECK_EVERY: Duration = Duration::from_millis(250);

#[derive(Debug, clap::Args)]
pub struct Checkpoint {
    /// Directory for the checkpoint; created if it is missing
    #[arg(value_name = "TARGET", value_parser = crate::parse::local::parser(), required_unless_present = "unschedule")]
    target: Option<PathBuf>,
    /// Have the leader write a checkpoint now and at this interval, such as 1h. TARGET is then an absolute path on
    /// the metaservers. Replaces an earlier schedule
    #[arg(long, value_name = "DURATION", value_parser = value::whole_seconds)]
    every: Option<u32>,
    /// Scheduled checkpoints to keep. The default keeps the newest 3, and the newest in each of the last 24 hours and
    /// 7 days [default: last=3,24h,7d]
    #[arg(long, value_name = "RULE", value_parser = value::retention, requires = "every")]
    keep: Option<Retention>,
    /// Remove the schedule and keep its checkpoints
    #[arg(long, conflicts_with_all = ["target", "every"])]
    unschedule: bool,
}

impl Checkpoint {
    /// Runs the command.
    ///
    /// # Errors
    /// A request fails, or the checkpoint cannot be written.
    pub async fn run(self, context: &Context) -> Result<()> {
        match (self.target, self.every) {
            (Some(dir), None) => write(context, &dir).await,
            (Some(dir), Some(every_seconds)) => {
                if !dir.is_absolute() {
                    let text = format!(
                        "a schedule needs an absolute path on the metaservers, not '{}'",
                        dir.display()
                    );
                    return Err(UsageError::new(text).into());
                }
                let new = CheckpointSchedule {
                    dir: quarry_deploy::server::text(&dir)?,
                    every_seconds,
                    keep: self.keep.map_or(KEEP.into(), |keep| keep.to_string()),
                };
                schedule(context, new).await
            }
            (None, _) => {
                let ask = async |client: &Client| Ok(client.set_checkpoint_schedule(None).await?);
                context.with_client(ask).await?;
                match context.json {
                    true => context.print_json(&json!({ "schedule": null })),
                    false => {
                        context.print("no checkpoints are scheduled; existing ones are kept\n")
                    }
                }
            }
        }
    }
}

async fn write(context: &Context, dir: &Path) -> Result<()> {
    let dir = std::path::absolute(dir)?;
    if dir.is_file() {
        bail!(
            "{} is a file: name a directory for the checkpoint",
            dir.display()
        );
    }
    let ask = async |client: &Client| {
        let mut attempts = 1;
        let summary = loop {
            match download(client, &dir).await {
                Err(error) if error.code == Code::Changed && attempts < ATTEMPTS => attempts += 1,
                downloaded => break downloaded?,
            }
        };
        let checkpoint = recovery::Checkpoint {
            taken_at: summary.header.taken_at,
            server: None,
            path: summary.path.display().to_string(),
            bytes: summary.bytes,
        };
        if let Err(error) = client.note_checkpoint(checkpoint.clone()).await {
            tracing::warn!(
                "the checkpoint is complete, but 'quarry status' will not show it: {error}"
            );
        }
        Ok((checkpoint, summary.records))
    };
    let (checkpoint, records) = context.with_client(ask).await?;
    if context.json {
        let mut value = checkpoint_json(&checkpoint);
        value["records"] = records.into();
        return context.print_json(&value);
    }
    context.print(&format!(
        "wrote and verified {} ({}, {}, as of {})\n\
         it contains the private key of the cluster's CA: keep it secret\n",
        checkpoint.path,
        human(checkpoint.bytes),
        counted(records, "record", "records"),
        local(checkpoint.taken_at)
    ))
}

async fn download(client: &Client, dir: &Path) -> Result<Summary, Error> {
    let (first, mut next) = client.checkpoint_frame(None).await?;
    let mut file = block_in_place(|| NewCheckpoint::begin(dir, &first, false))?;
    while next.is_some() {
        let payload;
        (payload, next) = client.checkpoint_frame(next).await?;
        block_in_place(|| file.append(&payload))?;
    }
    block_in_place(|| file.finish())
}

/// Sets the schedule and waits for its first run, so that a wrong path is noticed now.
async fn schedule(context: &Context, new: CheckpointSchedule) -> Result<()> {
    let ask = async |client: &Client| -> Result<ScheduleStatus> {
        client.set_checkpoint_schedule(Some(new.clone())).await?;
        loop {
            match client.recovery_status().await?.schedule {
                Some(status) if status.last.is_some() || status.failure.is_some() => {
                    return Ok(status);
                }
                Some(_) => tokio::time::sleep(CHECK_EVERY).await,
                None => bail!("another admin has removed the schedule"),
            }
        }
    };
    let status = context.with_client(ask).await?;
    if let Some((_, why)) = &status.failure {
        bail!(
            "the schedule is set, but its first checkpoint failed ({why}): correct that and the leader tries again, or \
             run this command with another directory"
        );
    }
    if context.json {
        return context.print_json(&json!({ "schedule": schedule_json(&status) }));
    }
    let CheckpointSchedule {
        dir,
        every_seconds,
        keep,
    } = &status.schedule;
    let mut text = format!(
        "the leader writes a checkpoint to {dir} every {}, and keeps {keep}\n",
        exactly(*every_seconds)
    );
    if let Some(recovery::Checkpoint {
        server: Some(server),
        path,
        bytes,
        ..
    }) = &status.last
    {
        text.push_str(&format!(
            "metaserver {server} wrote and verified {path} ({})\n",
            human(*bytes)
        ));
    }
    context.print(&text)
}
