//! `quarry upgrade`: shows the progress of an upgrade, and finalizes it.

use crate::context::Context;
use anyhow::Result;
use clap::Subcommand;
use quarry_admin::upgrade::Progress;
use quarry_client::Client;
use quarry_common::ids::ServerId;
use quarry_common::wire::meta::upgrade::Finalized;
use serde_json::json;

/// Show or finalize an upgrade of the servers
///
/// To upgrade, restart the servers with the new binary, one at a time. The cluster
/// keeps its feature level, and the previous binary can be put back, until you run
/// 'quarry upgrade finalize'.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Upgrade {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the feature level, the version of each server and what is left to do
    Status,
    /// Enable the new release's features and formats (admins only; cannot be undone)
    ///
    /// Fails while a server runs an older release or cannot be reached. Afterwards,
    /// servers of the older release are refused; its clients and mounts keep working.
    /// Does nothing if no upgrade is pending.
    #[command(verbatim_doc_comment)]
    Finalize {
        /// Go ahead although this dataserver cannot be reached; can be repeated
        ///
        /// For a dataserver that is gone for good. If it returns, it must run the new
        /// release.
        #[arg(long, value_name = "ID", value_delimiter = ',', verbatim_doc_comment)]
        skip_dataserver: Vec<u32>,
    },
}

impl Upgrade {
    /// Runs the command.
    ///
    /// # Errors
    /// A request to the cluster fails, or a server prevents finalizing.
    pub async fn run(self, context: &Context) -> Result<()> {
        match self.action {
            Action::Status => {
                let ask = async |client: &Client| Ok(client.versions().await?);
                let progress = Progress::of(&context.ask(ask).await?);
                if context.json {
                    context.print_json(&serde_json::to_value(&progress)?)
                } else {
                    context.print(&progress.text())
                }
            }
            Action::Finalize { skip_dataserver } => {
                let skip: Vec<ServerId> = skip_dataserver.into_iter().map(ServerId).collect();
                let ask = async |client: &Client| Ok(client.finalize_upgrade(&skip).await?);
                print_finalized(context, context.ask(ask).await?)
            }
        }
    }
}

fn print_finalized(context: &Context, Finalized { from, to }: Finalized) -> Result<()> {
    if context.json {
        let value = json!({ "previous_level": from, "feature_level": to, "changed": from != to });
        return context.print_json(&value);
    }
    context.print(&if from == to {
        format!("nothing to finalize: the cluster is at feature level {to}\n")
    } else {
        format!("raised the feature level from {from} to {to}\n")
    })
}
