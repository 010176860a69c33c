//! `quarry counter`: atomic counters.

use super::txn::UNKNOWN_OUTCOME;
use crate::context::Context;
use crate::error::{Exit, report_one};
use crate::os::umask::new_mode;
use crate::parse::at::At;
use crate::parse::path::{RemotePath, json_object};
use crate::parse::script::parse_amount;
use anyhow::{Result, anyhow};
use quarry_common::Code;
use serde_json::json;
use std::ffi::OsString;

/// Add to or read an atomic counter
///
/// A counter is a regular file that contains one signed 64-bit number in decimal, so it can be
/// copied, snapshotted and backed up like any other file.
#[derive(Debug, clap::Args)]
pub struct Counter {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Add to a counter and print its new value
    ///
    /// The addition is atomic, and is applied exactly once even if servers fail. A missing
    /// counter is created and starts at 0. The exit code is 5 if the cluster stopped answering, so
    /// that the addition may or may not have been applied.
    Add {
        /// The counter's file in the cluster
        path: OsString,
        /// The amount to add, which may be negative
        #[arg(value_name = "N", default_value = "1", allow_negative_numbers = true, value_parser = parse_amount)]
        amount: i64,
    },
    /// Print the value of a counter
    Get {
        #[command(flatten)]
        at: At,
        /// The counter's file in the cluster
        path: OsString,
    },
}

impl Counter {
    /// Runs the command.
    ///
    /// # Errors
    /// The file is not a counter, the sum overflows, or a request fails.
    pub async fn run(self, context: &Context) -> Result<()> {
        let (Action::Add { path, .. } | Action::Get { path, .. }) = &self.action;
        let path = RemotePath::parse(path)?;
        let value = context
            .with_client(async |client| match &self.action {
                Action::Add { amount, .. } => {
                    let added = client.counter_add(path.bytes(), *amount, new_mode(0o666));
                    added.await.map_err(|error| explain(context, error))
                }
                Action::Get { at, .. } => {
                    let client = at.client(client, &path).await?;
                    Ok(client.counter_get(path.bytes()).await?)
                }
            })
            .await?;
        if context.json {
            let object = json_object(&[("path", path.bytes())], json!({ "value": value }));
            context.print_json(&object)
        } else {
            context.print(&format!("{value}\n"))
        }
    }
}

fn explain(context: &Context, error: quarry_common::Error) -> anyhow::Error {
    if error.code != Code::UnknownOutcome {
        return error.into();
    }
    let error = anyhow!("{error} (the amount may or may not have been added)");
    report_one(context.command, &error);
    Exit(UNKNOWN_OUTCOME).into()
}
