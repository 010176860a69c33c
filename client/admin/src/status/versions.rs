//! Reports the servers' versions in `quarry status`.

use crate::health::Condition;
use quarry_common::ids::ServerId;
use quarry_common::upgrade::Upgrade;
use quarry_common::wire::meta::servers::{ServerRole, Servers};
use std::collections::BTreeSet;

/// The version that a server ran when it was last reached.
pub fn version(servers: &Servers, role: ServerRole, id: ServerId) -> Option<String> {
    let mut all = servers.servers.iter();
    let server = all.find(|server| (server.role, server.id) == (role, id))?;
    Some(server.seen.as_ref()?.build.version.clone())
}

/// Describes an unfinished upgrade. It puts no data at risk, so it is not a problem.
pub fn notice(servers: &Servers) -> Option<Condition> {
    // A server that was skipped at the last upgrade keeps its old version for ever.
    let reached = servers.servers.iter().filter(|one| one.error.is_none());
    let seen = reached.flat_map(|server| &server.seen);
    let versions: BTreeSet<&str> = seen.map(|seen| seen.build.version.as_str()).collect();
    if versions.len() > 1 {
        let versions = versions.into_iter().map(str::to_owned).collect();
        return Some(Condition::MixedVersions { versions });
    }
    let upgrade = Upgrade::of(servers);
    upgrade.is_pending().then(|| Condition::UpgradePending {
        target: upgrade.target(),
    })
}
