//! Warns about wrong clocks.

use crate::serve::cluster::ClusterService;
use quarry_common::Result;
use quarry_common::time::{Nanos, rounded};
use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::servers::{ServerInfo, Servers};
use std::time::Duration;

/// A clock that is off by more than this is reported.
const OFFSET_WARNED: Duration = Duration::from_secs(60);

/// The limit on the servers that are named in warnings about their clocks.
const WARNINGS_MAX: usize = 20;

impl ClusterService {
    /// Warnings about wrong clocks and about their lasting effects.
    pub(super) fn clock_warnings(&self, servers: &Servers) -> Result<Vec<String>> {
        let mut warnings = wrong_clocks(&servers.servers);
        let mut refused = self.state.survey.refused_certificates(&servers.servers);
        // A server that is refused for its version has its own warning.
        let incompatible = self.endpoint.incompatible_servers();
        refused.retain(|(_, error)| {
            !incompatible
                .iter()
                .any(|why| error.text.contains(why.as_str()))
        });
        warnings.extend(refused.into_iter().map(|(server, error)| {
            format!(
                "the leader cannot open new connections to {} {}, so one of them has a wrong clock or an \
                 invalid certificate: set both clocks with NTP, and see 'quarry cert status' ({error})",
                server.role, server.id
            )
        }));
        warnings.truncate(WARNINGS_MAX);
        let last = self.last_version()?.time();
        let now = self.clock.now();
        warnings.extend(versions_ahead(last, now, servers.level));
        Ok(warnings)
    }
}

/// One warning for each server whose clock is far from the median. A tie is decided in favour of the leader.
fn wrong_clocks(servers: &[ServerInfo]) -> Vec<String> {
    let reached = servers.iter().filter(|server| server.error.is_none());
    let offsets: Vec<(&ServerInfo, i64)> = reached
        .filter_map(|server| Some((server, server.seen.as_ref()?.clock_ahead_ms?)))
        .collect();
    let mut sorted: Vec<i64> = offsets.iter().map(|(_, offset)| *offset).collect();
    if sorted.len().is_multiple_of(2) {
        sorted.push(0);
    }
    sorted.sort_unstable();
    let median = sorted[sorted.len() / 2];
    let warning = |(server, offset): (&ServerInfo, i64)| {
        let off = Duration::from_millis(offset.abs_diff(median));
        let direction = if offset > median { "ahead of" } else { "behind" };
        (off > OFFSET_WARNED).then(|| {
            format!(
                "the clock of {} {} ({}) is {} {direction} the other servers' clocks: set it with NTP",
                server.role,
                server.id,
                server.address,
                rounded(off)
            )
        })
    };
    offsets.into_iter().filter_map(warning).collect()
}

/// A warning if the newest version, whose time is `last`, is far ahead of the cluster's time.
fn versions_ahead(last: Nanos, now: Nanos, level: FeatureLevel) -> Option<String> {
    let lead = last.since(now);
    let effect = if level >= FeatureLevel::V2 {
        "new snapshots and deletions show that date until it has come, but files get the real \
             date and space is freed; keep all clocks set with NTP"
    } else {
        "new files are dated ahead too; set all clocks with NTP and run 'quarry upgrade finalize'"
    };
    (lead > OFFSET_WARNED).then(|| {
        let lead = rounded(lead);
        format!("a wrong clock has left the cluster's versions {lead} ahead: {effect}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::ids::ServerId;
    use quarry_common::version::Build;
    use quarry_common::wire::meta::servers::{Handshake, ServerRole};

    const HOUR: i64 = 3_600_000;

    /// The leader, and dataservers with these offsets from it.
    fn warnings(offsets: &[Option<i64>]) -> Vec<String> {
        let server = |(id, clock_ahead_ms): (u32, &Option<i64>)| ServerInfo {
            role: match id {
                0 => ServerRole::Metaserver,
                _ => ServerRole::Dataserver,
            },
            id: ServerId(id.max(1)),
            address: format!("host-{id}:1"),
            seen: Some(Handshake {
                build: Build::current(),
                expires_at: Nanos(0),
                renews_at: Nanos(0),
                clock_ahead_ms: *clock_ahead_ms,
            }),
            error: None,
        };
        let all = (0..).zip([&Some(0)].into_iter().chain(offsets));
        wrong_clocks(&all.map(server).collect::<Vec<_>>())
    }

    #[test]
    fn the_server_that_disagrees_with_the_majority_is_named() {
        assert!(warnings(&[Some(900), None, Some(-30_000)]).is_empty());
        for (offsets, named) in [
            (
                &[Some(0), Some(3 - 5 * HOUR), None][..],
                "dataserver 2 (host-2:1) is 5 hours behind",
            ),
            (
                &[Some(-720 * HOUR); 3],
                "metaserver 1 (host-0:1) is 30 days ahead",
            ),
            (
                &[Some(2 * HOUR)],
                "dataserver 1 (host-1:1) is 2 hours ahead",
            ),
        ] {
            let found = warnings(offsets);
            assert!(found.len() == 1 && found[0].contains(named), "{found:?}");
        }
    }

    #[test]
    fn versions_that_are_ahead_are_reported_with_the_remedy_of_their_level() {
        let at = |seconds| Nanos::from_parts(seconds, 0);
        let warning = |last, level| versions_ahead(at(last), at(1_000), level);
        assert_eq!(warning(0, FeatureLevel::V2), None);
        assert_eq!(warning(1_030, FeatureLevel::V2), None);
        let (old, new) = (FeatureLevel::V1, FeatureLevel::V2);
        assert!(warning(19_000, old).unwrap().contains("upgrade finalize"));
        assert!(warning(19_000, new).unwrap().contains("5 hours ahead"));
    }
}
