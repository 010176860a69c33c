//! Confirms the diagnoses that repeat, and decides which disks leave write duty.

use super::diagnosis::{ProbeRound, Symptom};
use quarry_common::ids::{DiskId, ServerId};
use quarry_common::map::rules::Rules;
use quarry_common::map::{ClusterMap, Disk, DiskState, Topology};
use quarry_common::wire::meta::faults::{Component, Fault, FaultKind};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The interval between the probe rounds for a part, except for the second one of a failure.
const AGAIN_AFTER: Duration = Duration::from_secs(2);

/// The interval between the probe rounds for a part that is known to be slow, whose bandwidth the probes must not take.
const STILL_SLOW_AFTER: Duration = Duration::from_secs(8);

/// A confirmed finding ends after this many probe rounds in a row without it.
const CLEARED_AFTER: u32 = 3;

/// How long a symptom must last. Slowness is less urgent, and noise can imitate it.
pub(super) fn confirmed_after(symptom: Symptom) -> Duration {
    match symptom {
        Symptom::Fails => Duration::from_millis(500),
        Symptom::Slow => Duration::from_secs(10),
    }
}

#[derive(Debug)]
struct Finding {
    cause: String,
    since: Instant,
    due_at: Instant,
    is_confirmed: bool,
    is_evicted: bool,
    /// Other dataservers have reached each other at the same time, so the network as a whole is not the cause.
    is_singled_out: bool,
    /// The part is a dataserver that takes writes through relays.
    is_relayed: bool,
    passes: u32,
}

/// The parts that the latest probe rounds have blamed.
#[derive(Debug, Default)]
pub(crate) struct Findings(BTreeMap<(Component, Symptom), Finding>);

impl Findings {
    /// Records a probe round.
    pub fn handle(&mut self, round: &ProbeRound, began: Instant, now: Instant) {
        let Some(diagnosis) = round.diagnose() else {
            self.0.retain(|_, finding| finding.is_confirmed);
            return;
        };
        let first_signs = BTreeMap::from_iter(
            (diagnosis.keys()).filter_map(|key| Some((*key, self.first_sign(*key)?))),
        );
        self.0.retain(|key @ (part, symptom), finding| {
            if began < finding.since
                || diagnosis.contains_key(key)
                || !part
                    .servers()
                    .iter()
                    .all(|id| round.servers.contains_key(id))
            {
                return true;
            }
            (finding.passes, finding.due_at) = (finding.passes + 1, now + AGAIN_AFTER);
            if finding.passes == CLEARED_AFTER {
                tracing::info!(?symptom, "probes no longer blame {part}");
            }
            finding.is_confirmed && finding.passes < CLEARED_AFTER
        });
        for (key @ (part, symptom), cause) in &diagnosis {
            let new = Finding {
                cause: String::new(),
                since: first_signs.get(key).copied().unwrap_or(now),
                due_at: now,
                is_confirmed: false,
                is_evicted: false,
                is_singled_out: false,
                is_relayed: false,
                passes: 0,
            };
            let finding = self.0.entry(*key).or_insert(new);
            finding.is_singled_out |= round.has_working_link_beside(*part);
            finding.is_relayed = matches!(part, Component::Dataserver(id) if round.is_relayed(*id));
            let confirmed_at = finding.since + confirmed_after(*symptom);
            if began >= confirmed_at && !std::mem::replace(&mut finding.is_confirmed, true) {
                tracing::warn!(?symptom, "probes blame {part}: {cause}");
            }
            (finding.cause, finding.passes, finding.due_at) = (cause.clone(), 0, now + AGAIN_AFTER);
            if !finding.is_confirmed {
                finding.due_at = finding.due_at.min(confirmed_at);
            } else if *symptom == Symptom::Slow {
                finding.due_at = now + STILL_SLOW_AFTER;
            }
        }
    }

    /// When an earlier round showed most of a dataserver's failure: it was slow as a whole, and one of its links failed.
    /// The times of a very slow server vary widely, so two rounds in a row may not find that all its links fail.
    fn first_sign(&self, key: (Component, Symptom)) -> Option<Instant> {
        let (Component::Dataserver(id), Symptom::Fails) = key else {
            return None;
        };
        let slow = self.0.get(&(Component::Dataserver(id), Symptom::Slow))?;
        let failed_links = self.0.iter().filter(|((part, symptom), _)| {
            let is_own = matches!(part, Component::Link(from, to) if [from, to].contains(&&id));
            is_own && *symptom == Symptom::Fails
        });
        let failed_at = failed_links.map(|(_, finding)| finding.since).min()?;
        Some(failed_at.max(slow.since))
    }

    /// Drops the findings about other servers. Heartbeats explain those that are down.
    pub fn retain(&mut self, is_up: impl Fn(ServerId) -> bool) {
        self.0
            .retain(|(part, _), _| part.servers().into_iter().all(&is_up));
    }

    /// The parts that are due for another probe round, the longest overdue first.
    pub(super) fn due(&self, now: Instant) -> Vec<Component> {
        let mut all = Vec::from_iter(self.0.iter().filter(|(_, finding)| finding.due_at <= now));
        all.sort_by_key(|(_, finding)| finding.due_at);
        all.into_iter().map(|((part, _), _)| *part).collect()
    }

    /// Whether the dataserver as a whole has a symptom, confirmed or not.
    pub fn suspects(&self, server: ServerId) -> bool {
        [Symptom::Slow, Symptom::Fails].iter().any(|symptom| {
            self.0
                .contains_key(&(Component::Dataserver(server), *symptom))
        })
    }

    /// The parts that writers should avoid. That costs no redundancy, so it needs no confirmation.
    pub fn avoided(&self, topology: &Topology) -> impl Iterator<Item = Component> {
        let has_spare = topology
            .pools
            .values()
            .any(|pool| pool.redundancy.members() < topology.servers.len());
        self.0
            .keys()
            .map(|(part, _)| *part)
            .filter(move |part| has_spare || matches!(part, Component::Link(..)))
    }

    /// Chooses the disks that leave write duty, each with the reason.
    pub fn evictions(
        &mut self,
        map: &ClusterMap,
        serves: impl Fn(DiskId) -> bool,
    ) -> BTreeMap<DiskId, String> {
        let mut evicted = BTreeMap::new();
        let mut has_evicted_server = false;
        let mut failing =
            Vec::from_iter(self.0.iter_mut().filter(|((_, symptom), finding)| {
                *symptom == Symptom::Fails && finding.is_confirmed
            }));
        failing.sort_by_key(|(_, finding)| finding.since);
        for ((part, _), finding) in failing {
            finding.is_evicted = false;
            let (disks, cause, is_server) = match *part {
                Component::Disk(_, disk) => (vec![disk], finding.cause.clone(), false),
                Component::Dataserver(id) => (
                    map.disks_of(id).map(|(disk, _)| disk).collect(),
                    format!("{part} fails its probes"),
                    true,
                ),
                Component::Link(..) | Component::LeaderLink(_) => continue,
            };
            // If no others reach each other, further evictions would gain nothing.
            if (finding.is_singled_out || !(is_server && has_evicted_server))
                && can_spare(&map.topology, &disks, |disk| {
                    serves(disk) && !evicted.contains_key(&disk)
                })
            {
                finding.is_evicted = true;
                has_evicted_server |= is_server;
                evicted.extend(disks.into_iter().map(|disk| (disk, cause.clone())));
            }
        }
        evicted
    }

    /// The confirmed findings. The disks' reports show an evicted disk.
    pub fn faults(&self, topology: &Topology) -> Vec<Fault> {
        let has = |part, symptom| {
            self.0
                .get(&(part, symptom))
                .is_some_and(|finding| finding.is_confirmed)
        };
        let mut faults = Vec::new();
        for (&(part, symptom), finding) in self.0.iter().filter(|(_, finding)| finding.is_confirmed)
        {
            let (kind, state, remedy) = match (part, symptom, finding.is_evicted) {
                (_, Symptom::Slow, _) if has(part, Symptom::Fails) => continue,
                (Component::Disk(..), _, true) => continue,
                (_, Symptom::Slow, _) => (
                    FaultKind::SlowLink,
                    "is slow or loses packets",
                    "writes avoid it where they can; check the cables, interfaces and switch ports",
                ),
                (Component::Link(..) | Component::LeaderLink(_), ..) => (
                    FaultKind::BrokenLink,
                    "is broken",
                    "check the firewalls and routes between them",
                ),
                (_, _, true) => (
                    FaultKind::Evicted,
                    "fails its probes",
                    "it gets no writes until it passes them; check its firewall, network and log",
                ),
                (_, _, false) if finding.is_relayed => (
                    FaultKind::BrokenLink,
                    "fails its probes",
                    "check its firewall and network",
                ),
                (_, _, false) => (
                    FaultKind::WritesFail,
                    "fails its probes",
                    "writes to it fail, and too few others are left to replace it; check its log and network",
                ),
            };
            let servers = part
                .servers()
                .into_iter()
                .filter_map(|id| topology.servers.get(&id));
            let hosts = Vec::from_iter(servers.map(|server| server.host.as_str())).join(" to ");
            faults.push(Fault {
                kind,
                text: format!("{part} ({hosts}) {state} ({}): {remedy}", finding.cause),
            });
        }
        faults
    }
}

/// Whether every replicated pool keeps `min_members` disks without these, on as many hosts as it has for them now.
fn can_spare(topology: &Topology, disks: &[DiskId], serves: impl Fn(DiskId) -> bool) -> bool {
    let remains = |id: DiskId, disk: &Disk| {
        disk.state != DiskState::Out && serves(id) && !disks.contains(&id)
    };
    topology
        .pools
        .values()
        .filter(|pool| pool.redundancy.scheme().is_none())
        .all(|pool| {
            let rules = Rules::of(pool);
            let needed = pool.redundancy.min_members();
            let before = rules.positions(topology, |id, disk| {
                remains(id, disk) || disks.contains(&id)
            });
            let left = topology
                .disks
                .iter()
                .filter(|(id, disk)| rules.allows(**id) && remains(**id, disk));
            !disks.iter().any(|disk| rules.allows(*disk))
                || (left.count() >= needed
                    && rules.positions(topology, remains) >= needed.min(before))
        })
}
