//! `quarry backup scheduled`: the process that a leader starts for a schedule.

use super::place::{Password, Target};
use crate::context::Context;
use anyhow::{Context as _, Result};
use quarry_backup::scheduled;
use quarry_client::Client;
use quarry_common::wire::meta::backups::{JOB_VARIABLE, Job};
use std::ffi::OsString;

/// Run the job that a metaserver has put into the environment
#[derive(Debug, clap::Args)]
pub struct Scheduled {
    #[command(flatten)]
    password: Password,
    /// A description of the job for ps(1)
    #[arg(value_name = "WORD")]
    _description: Vec<OsString>,
}

impl Scheduled {
    /// Runs the job, and prints its outcome as JSON.
    ///
    /// # Errors
    /// As [`scheduled::run`], or the repository cannot be opened.
    pub async fn run(self, context: &Context) -> Result<()> {
        let job: Job = serde_json::from_str(&std::env::var(JOB_VARIABLE).context(JOB_VARIABLE)?)?;
        let target = Target::parse(job.target.as_ref());
        let work = async |client: &Client| {
            target
                .whole()?
                .check_is_outside(context, client, &job.path)
                .await?;
            let run =
                async |repository| Ok(Box::pin(scheduled::run(&repository, client, &job)).await?);
            Box::pin(target.open(context, &self.password, run)).await
        };
        context.print_json(&serde_json::to_value(
            context.with_transfer_client(work).await?,
        )?)
    }
}
