//! The progress of an upgrade.

use crate::text::table::Table;
use quarry_common::ids::ServerId;
use quarry_common::upgrade;
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::servers::{ServerInfo, Servers};
use serde::Serialize;

/// The output of `quarry upgrade status`. The field names are part of the `--json` interface.
#[derive(Debug, Serialize)]
pub struct Progress {
    feature_level: FeatureLevel,
    /// The newest level that a server or this program supports.
    target_level: FeatureLevel,
    pending: bool,
    can_finalize: bool,
    can_roll_back: bool,
    /// The features that finalizing enables.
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
    /// Derives the progress from the versions of the servers.
    pub fn of(servers: &Servers) -> Progress {
        let upgrade = upgrade::Upgrade::of(servers).to_at_least(FeatureLevel::LATEST);
        let pending = upgrade.is_pending();
        let blockers = upgrade.blockers(&[]);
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

    /// The state, a table of the servers, and the remaining steps.
    pub fn text(&self) -> String {
        let level = self.feature_level;
        let target = self.target_level;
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
        text.push_str(&if self.can_finalize {
            "all servers are upgraded: run 'quarry upgrade finalize'\n".to_owned()
        } else {
            list("before you can finalize", &self.blockers)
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
    use crate::status::tests::healthy;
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
