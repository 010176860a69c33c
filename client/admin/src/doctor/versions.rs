//! Checks that the servers and this program run one release, and that an upgrade was finalized.

use super::probe::{Probe, reached};
use super::report::{Check, Finding, THIS_MACHINE};
use quarry_common::version::{Build, FeatureLevel};
use std::collections::BTreeSet;

/// The findings about the servers that were reached. `level` is the cluster's feature level, if it is known.
pub fn check(probes: &[Probe], level: Option<FeatureLevel>) -> Vec<Finding> {
    let builds = || reached(probes).map(|(_, seen)| &seen.build);
    let Some(build) = builds().next() else {
        return vec![Finding::unanswered(Check::Versions)];
    };
    let versions: BTreeSet<&str> = builds().map(|build| build.version.as_str()).collect();
    if versions.len() > 1 {
        let versions = Vec::from_iter(versions).join(", ");
        let message = format!("the servers run different releases ({versions})");
        let remedy = "finish the upgrade: 'quarry upgrade status' lists each server's release";
        return vec![Finding::warning(Check::Versions, message, remedy)];
    }
    let mut findings = Vec::new();
    let theirs = &build.version;
    let own = Build::current().version;
    if *theirs != own {
        let message = format!("it runs quarry {own}, but the servers run {theirs}");
        let remedy = "upgrade the older side; until then, the newer features are unavailable";
        findings.push(Finding::warning(Check::Versions, message, remedy).about(THIS_MACHINE));
    }
    if let Some(level) = level.filter(|level| *level < build.newest_level) {
        let message = format!(
            "the servers support feature level {}, but the cluster is at level {level}",
            build.newest_level
        );
        let remedy = "run 'quarry upgrade finalize' once you no longer need to roll back";
        findings.push(Finding::warning(Check::Versions, message, remedy));
    }
    if findings.is_empty() {
        let message = format!("this machine and the servers that respond run quarry {own}");
        findings.push(Finding::ok(Check::Versions, message));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stage_of_an_upgrade_has_its_own_advice() {
        let new = || Probe::sample(1, |_| {});
        let old = || Probe::sample(2, |seen| seen.build = Build::first_release());
        for (probes, level, advice) in [
            (
                [old(), old()],
                FeatureLevel::V1,
                Some("upgrade the older side"),
            ),
            (
                [new(), old()],
                FeatureLevel::V1,
                Some("quarry upgrade status"),
            ),
            (
                [new(), new()],
                FeatureLevel::V1,
                Some("quarry upgrade finalize"),
            ),
            ([new(), new()], FeatureLevel::LATEST, None),
        ] {
            let found = check(&probes, Some(level));
            assert_eq!(found.len(), 1, "{found:?}");
            match (&found[0].remedy, advice) {
                (Some(remedy), Some(advice)) => assert!(remedy.contains(advice), "{remedy}"),
                (remedy, advice) => assert_eq!(remedy.as_deref(), advice),
            }
        }
    }
}
