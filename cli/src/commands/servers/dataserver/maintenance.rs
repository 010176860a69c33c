//! `quarry dataserver maintenance`: a window in which a dataserver may be down without a rebuild.

use crate::context::Context;
use crate::parse::{id, value};
use anyhow::Result;
use quarry_admin::subsystems::drains::{maintenance_json, maintenance_text};
use quarry_client::Client;
use quarry_common::ids::ServerId;
use quarry_common::note;
use serde_json::json;

/// Arguments of `quarry dataserver maintenance`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("window").required(true).args(["length", "end"]))]
pub struct Maintenance {
    /// The dataserver, as 'quarry status' shows it
    #[arg(value_name = "ID", value_parser = id::dataserver)]
    server: ServerId,
    /// Open a window of this length from now, such as 30m or 2h; at most 7d
    #[arg(long = "for", value_name = "DURATION", value_parser = length)]
    length: Option<u32>,
    /// End the window now
    #[arg(long)]
    end: bool,
    /// Open it even if reads or writes would stop while the dataserver is down
    #[arg(long, conflicts_with = "end")]
    force: bool,
}

fn length(text: &str) -> Result<u32, String> {
    match value::whole_seconds(text)? {
        0 => Err("a window lasts at least a second: use --end to end one".to_owned()),
        seconds => Ok(seconds),
    }
}

impl Maintenance {
    /// Opens, changes or ends the window.
    ///
    /// # Errors
    /// The cluster refuses it.
    pub async fn run(self, context: &Context) -> Result<()> {
        let server = self.server;
        let seconds = self.length.unwrap_or(0);
        let set = async |client: &Client| {
            let list = client.set_maintenance(server, seconds, self.force).await?;
            if seconds > 0
                && let Some(reason) = client.quorum_loss(vec![server], Vec::new()).await?
            {
                note!("quarry: warning: a reboot stops the cluster, because {reason}");
            }
            Ok(list)
        };
        let list = context.with_client(set).await?;
        let window = list
            .maintenance
            .iter()
            .find(|window| window.server == server);
        match (window, context.json) {
            (Some(window), true) => context.print_json(&maintenance_json(window)),
            (Some(window), false) => context.print(&format!("{}\n", maintenance_text(window))),
            (None, true) => {
                context.print_json(&json!({ "server": server, "until": null, "seconds_left": 0 }))
            }
            (None, false) => context.print(&format!("dataserver {server} is not in maintenance\n")),
        }
    }
}
