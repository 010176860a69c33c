//! `quarry keys`: shows and rotates the keys that sign capabilities and receipts.

use crate::context::Context;
use crate::output::format::{local, rfc3339};
use anyhow::{Result, ensure};
use clap::Subcommand;
use quarry_client::Client;
use quarry_common::wire::meta::keys::KeyStatus;
use serde_json::json;
use std::time::{Duration, Instant};

/// How long `rotate` waits. A rotation takes about seven seconds, and may have to wait for an earlier one.
const ROTATED_WITHIN: Duration = Duration::from_secs(60);

/// The interval between checks while it waits.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// Show or rotate the keys that authorize access to dataservers
#[derive(Debug, clap::Args)]
pub struct Keys {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the keys in use and their age
    Status,
    /// Replace the capability and receipt keys now
    ///
    /// The cluster does this by itself every day, and after a server is revoked. Running transfers are not affected.
    Rotate,
}

impl Keys {
    /// Runs the command.
    ///
    /// # Errors
    /// Cluster errors.
    pub async fn run(self, context: &Context) -> Result<()> {
        let ask = async |client: &Client| match self.action {
            Action::Status => Ok(client.key_status().await?),
            Action::Rotate => rotate(client).await,
        };
        print(context, &context.with_client(ask).await?)
    }
}

async fn rotate(client: &Client) -> Result<KeyStatus> {
    let mut status = client.rotate_keys().await?;
    let begun = Instant::now();
    while status.rotating {
        ensure!(
            begun.elapsed() < ROTATED_WITHIN,
            "the rotation has not finished yet, possibly because {} earlier keys must expire first: it \
             continues in the background, see 'quarry keys status'",
            status.accepted.len()
        );
        tokio::time::sleep(CHECK_EVERY).await;
        status = client.key_status().await?;
    }
    Ok(status)
}

fn print(context: &Context, status: &KeyStatus) -> Result<()> {
    let accepted = status.accepted.iter().map(|key| key.0);
    if context.json {
        return context.print_json(&json!({
            "signing_key": status.signing.0,
            "since": rfc3339(status.since),
            "accepted_keys": accepted.collect::<Vec<_>>(),
            "rotating": status.rotating,
        }));
    }
    let accepted: Vec<String> = accepted.map(|key| key.to_string()).collect();
    let rotating = if status.rotating { " (a rotation is in progress)" } else { "" };
    context.print(&format!(
        "signing key    {}, since {}{rotating}\naccepted keys  {}\n",
        status.signing.0,
        local(status.since),
        accepted.join(", ")
    ))
}
