//! Decides which probes to run. Each dataserver gets a bounded number, whatever the size of the cluster and however many
//! clients report trouble.

use super::findings::confirmed_after;
use super::{Findings, Symptom};
use quarry_common::ids::ServerId;
use quarry_common::map::Topology;
use quarry_common::wire::meta::faults::Component;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

/// The interval between the probes of a dataserver's disks.
const DISKS_EVERY: Duration = Duration::from_secs(15);

/// A dataserver probes all its links in this time, unless that takes more than one probe per [`LINK_EVERY_MIN`].
const LINKS_WITHIN: Duration = Duration::from_secs(30);
const LINK_EVERY_MIN: Duration = Duration::from_secs(1);

/// The least interval between the probes of a dataserver that clients cause.
const HINT_EVERY: Duration = Duration::from_secs(2);

/// The limit on concurrent probe rounds, and on the probe targets of each.
const ROUNDS_MAX: usize = 4;
const TARGETS_MAX: usize = 4;

/// The least time between a probe round that includes a server and the next one for this symptom.
fn pause(symptom: Symptom) -> Duration {
    match symptom {
        // An earlier round could not confirm the failure, and would delay the one that can.
        Symptom::Fails => confirmed_after(symptom),
        // Under load most probes are slow.
        Symptom::Slow => Duration::from_secs(10),
    }
}

/// Work for the prober.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Job {
    Server(ServerId),
    Link(ServerId, ServerId),
    Round(Vec<ServerId>),
}

#[derive(Debug)]
struct ServerSchedule {
    disks_at: Instant,
    link_at: Instant,
    last_peer: ServerId,
    hint_at: Instant,
    is_in_round: bool,
    round_ended_at: Option<Instant>,
    /// The worst doubt about the dataserver or one of its links that waits for a probe round.
    doubt: Option<(Symptom, Component)>,
}

/// When to probe each dataserver that is up.
#[derive(Debug, Default)]
pub(crate) struct Schedule {
    servers: BTreeMap<ServerId, ServerSchedule>,
    hinted: Vec<Job>,
    running_rounds: usize,
    last_target: ServerId,
}

impl Schedule {
    /// Sets the dataservers that are up. A new one is probed soon, but not all of a large cluster at once.
    pub fn set_servers(&mut self, up: &BTreeSet<ServerId>, now: Instant) {
        self.servers.retain(|id, _| up.contains(id));
        for (at, id) in up.iter().enumerate() {
            let first = now + Duration::from_millis(20) * at as u32;
            let server = ServerSchedule {
                disks_at: first,
                link_at: first + 2 * LINK_EVERY_MIN,
                last_peer: *id,
                hint_at: now,
                is_in_round: false,
                round_ended_at: None,
                doubt: None,
            };
            self.servers.entry(*id).or_insert(server);
        }
    }

    /// Treats a dataserver that has restarted as new.
    pub fn forget(&mut self, server: ServerId) {
        self.servers.remove(&server);
    }

    /// Probes the servers and links of a pipeline out of turn.
    pub fn handle_hint(&mut self, pipeline: &[ServerId], now: Instant) {
        for (at, id) in pipeline.iter().enumerate() {
            if let Some(server) = self
                .servers
                .get_mut(id)
                .filter(|server| server.hint_at <= now)
            {
                (server.disks_at, server.hint_at) = (now, now + HINT_EVERY);
                self.hinted.extend(
                    pipeline
                        .get(at + 1)
                        .filter(|next| *next != id)
                        .map(|next| Job::Link(*id, *next)),
                );
            }
        }
    }

    /// Asks for a probe round.
    pub fn handle_doubt(&mut self, part: Component, symptom: Symptom) {
        if let Some(server) = self.servers.get_mut(&part.servers()[0]) {
            server.doubt = server.doubt.max(Some((symptom, part)));
        }
    }

    /// Records the end of a [`Job::Round`].
    pub fn handle_round_end(&mut self, targets: &[ServerId], now: Instant) {
        self.running_rounds -= 1;
        for id in targets {
            self.servers.entry(*id).and_modify(|server| {
                (server.is_in_round, server.round_ended_at) = (false, Some(now))
            });
        }
    }

    /// All dataservers, as a ring that ends with `last`.
    fn after(&self, last: ServerId) -> impl Iterator<Item = ServerId> {
        self.servers
            .range((Excluded(last), Unbounded))
            .chain(self.servers.range(..=last))
            .map(|(id, _)| *id)
    }

    /// The jobs to start now.
    pub fn due(&mut self, topology: &Topology, findings: &Findings, now: Instant) -> Vec<Job> {
        let mut jobs = std::mem::take(&mut self.hinted);
        let link_every = LINK_EVERY_MIN.max(LINKS_WITHIN / (self.servers.len().max(2) - 1) as u32);
        let peers = self
            .servers
            .iter()
            .map(|(id, server)| self.after(server.last_peer).find(|peer| peer != id));
        for (peer, (id, server)) in Vec::from_iter(peers).into_iter().zip(&mut self.servers) {
            if server.disks_at <= now {
                server.disks_at = now + DISKS_EVERY;
                jobs.push(Job::Server(*id));
            }
            if let Some(peer) = peer.filter(|_| server.link_at <= now) {
                (server.link_at, server.last_peer) = (now + link_every, peer);
                jobs.push(Job::Link(*id, peer));
            }
        }
        let is_open = |part: Component| {
            part.servers()
                .iter()
                .all(|id| self.servers.contains_key(id) && !findings.suspects(*id))
        };
        let doubts = self.servers.values().filter_map(|server| server.doubt);
        let (mut wanted, settled): (Vec<_>, Vec<_>) = doubts.partition(|(_, part)| is_open(*part));
        settled
            .into_iter()
            .for_each(|(_, part)| self.drop_doubts(&part.servers()));
        wanted.splice(
            ..0,
            findings
                .due(now)
                .into_iter()
                .map(|part| (Symptom::Fails, part)),
        );
        wanted.sort_by_key(|(symptom, _)| std::cmp::Reverse(*symptom));
        for (symptom, part) in wanted {
            let is_ready = |id: &ServerId| {
                self.servers.get(id).is_some_and(|server| {
                    !server.is_in_round
                        && server
                            .round_ended_at
                            .is_none_or(|at| now >= at + pause(symptom))
                })
            };
            if self.running_rounds < ROUNDS_MAX && part.servers().iter().all(is_ready) {
                jobs.extend(
                    self.choose_targets(topology, findings, part)
                        .map(Job::Round),
                );
            }
        }
        jobs
    }

    fn drop_doubts(&mut self, among: &[ServerId]) {
        for id in among {
            if let Some(server) = self.servers.get_mut(id) {
                server
                    .doubt
                    .take_if(|(_, part)| part.servers().iter().all(|id| among.contains(id)));
            }
        }
    }

    /// Chooses the probe targets: the servers of `part`, and one on each of a few other hosts, the reporting hosts.
    /// `None` while too many of them are in a probe round.
    fn choose_targets(
        &mut self,
        topology: &Topology,
        findings: &Findings,
        part: Component,
    ) -> Option<Vec<ServerId>> {
        let host = |id: &ServerId| topology.servers.get(id).map(|server| &server.host);
        let mut targets = part.servers();
        let mut others = Vec::from_iter(self.after(self.last_target));
        others.sort_by_key(|id| (self.servers[id].is_in_round, findings.suspects(*id)));
        for id in others {
            if targets.len() < TARGETS_MAX && targets.iter().all(|member| host(member) != host(&id))
            {
                targets.push(id);
            }
        }
        if targets.iter().any(|id| self.servers[id].is_in_round) {
            return None;
        }
        for id in &targets {
            self.servers.get_mut(id)?.is_in_round = true;
            self.last_target = *id;
        }
        self.drop_doubts(&targets);
        self.running_rounds += 1;
        Some(targets)
    }
}
