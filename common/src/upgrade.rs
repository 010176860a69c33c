//! Decides whether a cluster can move to a higher feature level.
//!
//! The leader applies these rules to finalize an upgrade, and the command line to show a pending one.

use crate::error::{Code, Error, Result};
use crate::ids::ServerId;
use crate::version::{Feature, FeatureLevel};
use crate::wire::meta::servers::{ServerInfo, ServerRole, Servers};

/// The limit on the servers that one error names.
const NAMED_MAX: usize = 20;

/// A cluster on its way to a feature level.
#[derive(Clone, Copy, Debug)]
pub struct Upgrade<'a> {
    servers: &'a Servers,
    target: FeatureLevel,
}

impl<'a> Upgrade<'a> {
    /// The upgrade to the newest level that any of the servers supports.
    pub fn of(servers: &'a Servers) -> Upgrade<'a> {
        let seen = servers.servers.iter().flat_map(|server| &server.seen);
        let supported = seen.map(|seen| seen.build.newest_level);
        Upgrade {
            servers,
            target: supported.fold(servers.level, Ord::max),
        }
    }

    /// The upgrade to `level`, unless a server supports a higher one.
    #[must_use]
    pub fn to_at_least(self, level: FeatureLevel) -> Upgrade<'a> {
        let target = self.target.max(level);
        Upgrade { target, ..self }
    }

    /// The level that finalizing moves to.
    pub fn target(&self) -> FeatureLevel {
        self.target
    }

    /// Whether the cluster is below the target level.
    pub fn is_pending(&self) -> bool {
        self.servers.level < self.target
    }

    /// The features that finalizing enables, as far as this build knows them.
    pub fn features(&self) -> Vec<&'static str> {
        let is_new = |level| self.servers.level < level && level <= self.target;
        let new = Feature::ALL
            .iter()
            .filter(|feature| is_new(feature.level()));
        new.map(|feature| feature.description()).collect()
    }

    /// Describes each server that prevents finalizing, with the remedy. The dataservers in `skip` may be unreachable.
    pub fn blockers(&self, skip: &[ServerId]) -> Vec<String> {
        let servers = self.servers.servers.iter().filter(|_| self.is_pending());
        servers
            .filter_map(|server| self.blocker(server, skip))
            .collect()
    }

    fn blocker(&self, server: &ServerInfo, skip: &[ServerId]) -> Option<String> {
        let id = server.id;
        // An earlier handshake proves nothing: the server may have been rolled back since.
        let current = server.seen.as_ref().filter(|_| server.error.is_none());
        let problem = match (current, server.role) {
            (Some(seen), _) if seen.build.newest_level >= self.target => return None,
            (Some(seen), _) => format!("runs quarry {}: upgrade it", seen.build.version),
            (None, ServerRole::Dataserver) if skip.contains(&id) => return None,
            (None, ServerRole::Dataserver) => format!(
                "cannot be reached: start it, or finalize with '--skip-dataserver {id}' if it is gone for good"
            ),
            (None, ServerRole::Metaserver) => format!(
                "cannot be reached: start it, or run 'quarry metaserver remove {id}' if it is gone for good"
            ),
        };
        Some(format!(
            "{} {id} ({}) {problem}",
            server.role, server.address
        ))
    }

    /// Checks that the upgrade can be finalized.
    ///
    /// # Errors
    /// `NotFound` if `skip` names an unknown dataserver; `Busy`, with the [blockers](Upgrade::blockers).
    pub fn check(&self, skip: &[ServerId]) -> Result<()> {
        let is_known = |id: ServerId| {
            let mut servers = self.servers.servers.iter();
            servers.any(|server| (server.role, server.id) == (ServerRole::Dataserver, id))
        };
        if let Some(id) = skip.iter().find(|id| !is_known(**id)) {
            let text =
                format!("there is no dataserver {id}: 'quarry upgrade status' lists the servers");
            return Err(Error::new(Code::NotFound, text));
        }
        let mut blockers = self.blockers(skip);
        if blockers.is_empty() {
            return Ok(());
        }
        if blockers.len() > NAMED_MAX {
            let more = blockers.split_off(NAMED_MAX).len();
            blockers.push(format!("'quarry upgrade status' lists {more} more"));
        }
        let text = format!(
            "cannot raise the feature level to {}: {}",
            self.target,
            blockers.join("; ")
        );
        Err(Error::new(Code::Busy, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Nanos;
    use crate::version::Build;
    use crate::wire::meta::servers::Handshake;
    use ServerRole::{Dataserver, Metaserver};

    fn server(role: ServerRole, id: u32, build: Build) -> ServerInfo {
        ServerInfo {
            role,
            id: ServerId(id),
            address: "host:1".to_owned(),
            seen: Some(Handshake {
                build,
                expires_at: Nanos(0),
                renews_at: Nanos(0),
                clock_ahead_ms: None,
            }),
            error: None,
        }
    }

    /// A server that ran this release when it was last reached.
    fn unreachable(role: ServerRole, id: u32) -> ServerInfo {
        ServerInfo {
            error: Some("no answer".to_owned()),
            ..server(role, id, Build::current())
        }
    }

    /// A cluster at level 1 whose leader runs this release.
    fn cluster(others: impl IntoIterator<Item = ServerInfo>) -> Servers {
        let leader = server(Metaserver, 1, Build::current());
        Servers {
            level: FeatureLevel::V1,
            now: Nanos(0),
            servers: std::iter::once(leader).chain(others).collect(),
        }
    }

    #[test]
    fn an_upgraded_cluster_can_be_finalized() {
        let servers = cluster([server(Dataserver, 1, Build::current())]);
        let upgrade = Upgrade::of(&servers);
        assert_eq!(upgrade.target(), FeatureLevel::LATEST);
        assert!(upgrade.is_pending() && upgrade.features().contains(&"join tokens"));
        assert_eq!(upgrade.check(&[]), Ok(()));
    }

    #[test]
    fn older_servers_block_even_if_skipped() {
        let old = |role| server(role, 2, Build::first_release());
        let servers = cluster([old(Metaserver), old(Dataserver)]);
        let error = Upgrade::of(&servers).check(&[ServerId(2)]).unwrap_err();
        assert_eq!(error.code, Code::Busy);
        for role in ["metaserver", "dataserver"] {
            let named = format!("{role} 2 (host:1) runs quarry 0.1.0");
            assert!(error.text.contains(&named), "{error}");
        }
    }

    #[test]
    fn only_an_unreachable_dataserver_can_be_skipped() {
        let mut servers = cluster([unreachable(Dataserver, 2)]);
        let check = |servers: &Servers, skip: &[ServerId]| {
            Upgrade::of(servers).check(skip).map_err(|error| error.code)
        };
        assert_eq!(check(&servers, &[]), Err(Code::Busy));
        assert_eq!(check(&servers, &[ServerId(2)]), Ok(()));
        assert_eq!(check(&servers, &[ServerId(1)]), Err(Code::NotFound));
        servers.servers.push(unreachable(Metaserver, 2));
        assert_eq!(check(&servers, &[ServerId(2)]), Err(Code::Busy));
    }

    #[test]
    fn nothing_blocks_a_finalized_cluster() {
        let mut servers = cluster([unreachable(Metaserver, 2)]);
        servers.level = FeatureLevel::LATEST;
        let upgrade = Upgrade::of(&servers);
        assert!(!upgrade.is_pending() && upgrade.features().is_empty());
        assert_eq!(upgrade.check(&[]), Ok(()));
    }

    #[test]
    fn the_leader_blocks_the_level_of_a_newer_server() {
        let newer = Build {
            newest_level: FeatureLevel(FeatureLevel::LATEST.0 + 1),
            ..Build::current()
        };
        let servers = cluster([server(Dataserver, 1, newer)]);
        let blockers = Upgrade::of(&servers).blockers(&[]);
        assert!(matches!(&blockers[..], [one] if one.starts_with("metaserver 1 ")));
    }

    #[test]
    fn an_error_names_a_bounded_number_of_servers() {
        let servers = cluster((1..=1_000).map(|id| unreachable(Dataserver, id)));
        let error = Upgrade::of(&servers).check(&[]).unwrap_err();
        assert!(error.text.ends_with("lists 980 more"), "{error}");
    }
}
