//! `quarry upgrade`: shows the progress of an upgrade, and finalizes it.

use crate::context::Context;
use crate::output::table::Table;
use anyhow::Result;
use clap::Subcommand;
use quarry_client::Client;
use quarry_common::ids::ServerId;
use quarry_common::upgrade;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::servers::{ServerInfo, Servers};
use quarry_common::wire::meta::upgrade::Finalized;
use serde::Serialize;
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
                match context.json {
                    true => context.print_json(&serde_json::to_value(&progress)?),
                    false => context.print(&progress.text()),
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
    context.print(&match from == to {
        true => format!("nothing to finalize: the cluster is at feature level {to}\n"),
        false => format!("raised the feature level from {from} to {to}\n"),
    })
}

/// The output of `quarry upgrade status`. The field names are part of the `--json` interface.
#[derive(Debug, Serialize)]
struct Progress {
    feature_level: FeatureLevel,
    /// The newest level that a server or this program supports.
    target_level: FeatureLevel,
    pending: bool,
    can_finalize: bool,
    can_roll_back: bool,
    /// What finalizing enables.
    features: Vec<&'static str>,
    /// The servers that prevent finalizing, each with its remedy.
    blockers: Vec<String>,
    servers: Vec<Server>,
}

#[derive(Debug, Serialize)]
struct Server {
    role: String,
    server: ServerId,
    address: String,
    /// The last known version, if the server cannot be reached.
    version: Option<String>,
    newest_level: Option<FeatureLevel>,
    /// Why the server cannot be reached.
    error: Option<String>,
}

impl Server {
    fn of(server: &ServerInfo) -> Server {
        let build = server.seen.as_ref().map(|seen| &seen.build);
        Server {
            role: server.role.to_string(),
            server: server.id,
            address: server.address.clone(),
            version: build.map(|build| build.version.clone()),
            newest_level: build.map(|build| build.newest_level),
            error: server.error.clone(),
        }
    }

    fn row(&self) -> Vec<String> {
        let unknown = || "?".to_owned();
        let level = self.newest_level.map(|level| level.to_string());
        vec![
            format!("{} {}", self.role, self.server),
            self.address.clone(),
            self.version.clone().unwrap_or_else(unknown),
            level.unwrap_or_else(unknown),
            self.error.clone().unwrap_or_default(),
        ]
    }
}

impl Progress {
    fn of(servers: &Servers) -> Progress {
        let upgrade = upgrade::Upgrade::of(servers).to_at_least(FeatureLevel::LATEST);
        let (pending, blockers) = (upgrade.is_pending(), upgrade.blockers(&[]));
        Progress {
            feature_level: servers.level,
            target_level: upgrade.target(),
            pending,
            can_finalize: pending && blockers.is_empty(),
            can_roll_back: pending,
            features: upgrade.features(),
            blockers,
            servers: servers.servers.iter().map(Server::of).collect(),
        }
    }

    fn text(&self) -> String {
        let (level, target) = (self.feature_level, self.target_level);
        let mut table = Table::new(&["server", "address", "version", "newest level"], &[]);
        for server in &self.servers {
            table.row(server.row());
        }
        let table = table.text();
        if !self.pending {
            return format!(
                "feature level {level}: no upgrade is pending\n\
                 rollback: not possible to a release that does not support level {level}\n\n{table}"
            );
        }
        let mut text = format!(
            "feature level {level}: the upgrade to level {target} is pending\n\
             rollback: possible until the upgrade is finalized\n\n{table}\n"
        );
        if !self.features.is_empty() {
            text.push_str(&list("finalizing enables", &self.features));
        }
        text.push_str(&match self.can_finalize {
            true => "all servers are upgraded: run 'quarry upgrade finalize'\n".to_owned(),
            false => list("before you can finalize", &self.blockers),
        });
        text
    }
}

fn list(title: &str, items: &[impl AsRef<str>]) -> String {
    let lines = items.iter().map(|item| format!("  - {}\n", item.as_ref()));
    format!("{title}:\n{}", lines.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::status::tests::healthy;
    use quarry_common::version::Build;

    /// One metaserver and one dataserver of this release.
    fn at(level: FeatureLevel) -> Servers {
        Servers {
            level,
            ..healthy().versions
        }
    }

    #[test]
    fn a_new_cluster_has_nothing_pending() {
        let progress = Progress::of(&at(FeatureLevel::LATEST));
        assert!(!progress.pending && !progress.can_finalize && !progress.can_roll_back);
        assert!(progress.text().contains("no upgrade is pending"));
    }

    #[test]
    fn upgraded_servers_are_ready_to_finalize() {
        let progress = Progress::of(&at(FeatureLevel::V1));
        assert!(progress.can_finalize && progress.can_roll_back);
        let text = progress.text();
        for part in ["  - join tokens\n", "run 'quarry upgrade finalize'"] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }

    #[test]
    fn a_cluster_of_the_first_release_lists_every_server_to_upgrade() {
        let mut servers = at(FeatureLevel::V1);
        for seen in servers.servers.iter_mut().flat_map(|one| &mut one.seen) {
            seen.build = Build::first_release();
        }
        let progress = Progress::of(&servers);
        assert!(progress.pending && !progress.can_finalize);
        let text = progress.text();
        assert_eq!(text.matches("0.1.0: upgrade it").count(), 2, "{text}");
    }
}
