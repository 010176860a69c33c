//! Works out which servers share a computer, for the host labels and for the quorums of the metadata.

use quarry_common::computer::ComputerId;
use quarry_common::ids::ServerId;
use quarry_common::map::Topology;
use quarry_common::wire::meta::faults::{Fault, FaultKind};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Separates the host name from the address in a label that the leader has chosen. No host name contains it.
const SEPARATOR: char = '@';

/// The identities of the servers that are running.
#[derive(Debug, Default)]
pub(crate) struct Computers {
    /// With the host name of each that has no configured label.
    pub dataservers: BTreeMap<ServerId, (ComputerId, Option<String>)>,
    pub metaservers: BTreeMap<ServerId, ComputerId>,
    /// The metaservers beside each dataserver when it last stopped. Its identity would not do, because a reboot changes it.
    last_beside: BTreeMap<ServerId, Vec<ServerId>>,
}

fn host_of(address: &str) -> &str {
    address
        .rsplit_once(':')
        .map_or(address, |(host, _)| host)
        .trim_matches(['[', ']'])
}

/// `metaserver 1`, or `metaservers 1, 2`.
pub(crate) fn listed(role: &str, ids: &[ServerId]) -> String {
    let plural = if ids.len() == 1 { "" } else { "s" };
    format!(
        "{role}{plural} {}",
        Vec::from_iter(ids.iter().map(ServerId::to_string)).join(", ")
    )
}

/// The label that the leader has given a dataserver, if it still applies after a restart with the host name `name`.
pub(crate) fn kept_label(topology: &Topology, server: ServerId, name: &str) -> Option<String> {
    let label = &topology.servers.get(&server)?.host;
    // A container gets a new host name whenever it is created.
    let is_shared = || {
        topology
            .servers
            .values()
            .filter(|other| other.host == *label)
            .count()
            > 1
    };
    (label.split_once(SEPARATOR)?.0 == name || is_shared()).then(|| label.clone())
}

impl Computers {
    /// Drops the identities of the dataservers that have stopped, and remembers the metaservers beside them.
    pub fn retain(&mut self, topology: &Topology, is_running: impl Fn(ServerId) -> bool) {
        let stopped = self.dataservers.keys().filter(|id| !is_running(**id));
        let beside =
            Vec::from_iter(stopped.map(|id| (*id, self.metaservers_beside(topology, *id))));
        self.last_beside.extend(beside);
        self.dataservers.retain(|id, _| is_running(*id));
    }

    fn ids(&self) -> impl Iterator<Item = ComputerId> {
        self.dataservers
            .values()
            .map(|(id, _)| *id)
            .chain(self.metaservers.values().copied())
    }

    fn has_several_kernels(&self) -> bool {
        BTreeSet::from_iter(self.ids().map(|id| id.kernel)).len() > 1
    }

    /// Returns the function that maps identities to computers. A cluster on a single kernel is a trial, in which
    /// containers stand for computers.
    fn computer(&self) -> impl Fn(ComputerId) -> u64 {
        let is_real = self.has_several_kernels();
        move |id| if is_real { id.kernel } else { id.network }
    }

    fn count(&self) -> usize {
        BTreeSet::from_iter(self.ids().map(self.computer())).len()
    }

    /// The dataservers of each computer.
    fn dataservers_by_computer(&self, topology: &Topology) -> Vec<Vec<ServerId>> {
        let mut all = BTreeMap::<u64, Vec<ServerId>>::new();
        let computer = self.computer();
        for (server, (id, _)) in self
            .dataservers
            .iter()
            .filter(|(id, _)| topology.servers.contains_key(id))
        {
            all.entry(computer(*id)).or_default().push(*server);
        }
        all.into_values().collect()
    }

    /// The changes after which the dataservers without a configured label share one exactly if they share a computer.
    pub fn new_labels(&self, topology: &Topology) -> Vec<(ServerId, String)> {
        let label = |id: &ServerId| topology.servers[id].host.as_str();
        let mut computers = self.dataservers_by_computer(topology);
        // With fewer computers, a pool would lose positions.
        let may_merge = self.has_several_kernels()
            && topology
                .pools
                .values()
                .all(|pool| pool.redundancy.members() <= computers.len());
        computers.retain(|servers| servers.iter().all(|id| self.dataservers[id].1.is_some()));
        // A dataserver that is down or has a configured label may be on the same computer as one with its label.
        let known: BTreeSet<&ServerId> = computers.iter().flatten().collect();
        let fixed: BTreeSet<&str> = topology
            .servers
            .keys()
            .filter(|id| !known.contains(id))
            .map(label)
            .collect();
        let has_all = topology
            .servers
            .keys()
            .all(|id| self.dataservers.contains_key(id));
        let mut computers_with = BTreeMap::<&str, usize>::new();
        for label in computers
            .iter()
            .flat_map(|servers| BTreeSet::from_iter(servers.iter().map(label)))
        {
            *computers_with.entry(label).or_default() += 1;
        }
        let mut changes = Vec::new();
        for servers in computers
            .iter()
            .filter(|_| has_all || self.has_several_kernels())
        {
            let labels: BTreeSet<&str> = servers.iter().map(label).collect();
            let is_wrong = match labels.len() {
                1 => computers_with[label(&servers[0])] > 1,
                _ => may_merge,
            };
            if is_wrong
                && labels.is_disjoint(&fixed)
                && let Some(name) = &self.dataservers[&servers[0]].1
            {
                let new = format!(
                    "{name}{SEPARATOR}{}",
                    host_of(&topology.servers[&servers[0]].address)
                );
                changes.extend(
                    servers
                        .iter()
                        .filter(|id| label(id) != new)
                        .map(|id| (*id, new.clone())),
                );
            }
        }
        changes
    }

    /// The metaservers on the computer of a dataserver. The addresses decide where an identity is unknown.
    pub fn metaservers_beside(&self, topology: &Topology, dataserver: ServerId) -> Vec<ServerId> {
        let Some(host) = topology
            .servers
            .get(&dataserver)
            .map(|server| host_of(&server.address))
        else {
            return Vec::new();
        };
        // The dataservers of a development cluster stand for hosts of their own.
        if host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()) {
            return Vec::new();
        }
        let computer = self.computer();
        let last = self.last_beside.get(&dataserver);
        let is_beside =
            |id: &ServerId| match (self.metaservers.get(id), self.dataservers.get(&dataserver)) {
                (Some(one), Some((other, _))) => computer(*one) == computer(*other),
                (_, None) if last.is_some_and(|last| last.contains(id)) => true,
                _ => host_of(&topology.metaservers[id]) == host,
            };
        topology
            .metaservers
            .keys()
            .copied()
            .filter(is_beside)
            .collect()
    }

    /// The ways in which the loss of one computer would cost more than it should. `shards` has the voters of each shard.
    pub fn faults(&self, topology: &Topology, shards: &[Vec<ServerId>]) -> Vec<Fault> {
        let mut faults = Vec::from_iter(
            shards
                .iter()
                .enumerate()
                .find_map(|(shard, voters)| self.fragility(shard, voters)),
        );
        for servers in self.dataservers_by_computer(topology) {
            let labels = BTreeSet::from_iter(servers.iter().map(|id| &topology.servers[id].host));
            if labels.len() > 1 && self.has_several_kernels() {
                let text = format!(
                    "{} share a machine but count as different hosts, so replicas can share it too: give them the same 'host' setting",
                    listed("dataserver", &servers)
                );
                faults.push(Fault {
                    kind: FaultKind::SharedMachine,
                    text,
                });
            }
        }
        faults
    }

    fn fragility(&self, shard: usize, voters: &[ServerId]) -> Option<Fault> {
        let kind = match self.count() {
            0 | 1 => return None,
            2 => FaultKind::TooFewMachines,
            _ => FaultKind::FragileMetadata,
        };
        let computer = self.computer();
        let of = |id: &ServerId| self.metaservers.get(id).copied().map(&computer).ok_or(*id);
        let beside =
            |one| Vec::from_iter(voters.iter().copied().filter(|other| of(other) == of(one)));
        let lost = voters
            .iter()
            .map(beside)
            .find(|lost| 2 * lost.len() >= voters.len())?;
        let (what, remedy) = match shard {
            0 => (
                "the metadata".to_owned(),
                "run metaservers on three machines ('quarry metaserver add')",
            ),
            _ => (
                format!("shard {shard}"),
                "place it on three machines ('quarry shard move')",
            ),
        };
        let named = listed("metaserver", &lost);
        let text = if lost.len() == voters.len() {
            format!(
                "only {named} can serve {what}, so the loss of one machine would end it: {remedy}"
            )
        } else {
            format!(
                "the loss of one machine, that of {named}, would leave {what} without a quorum: {remedy}"
            )
        };
        Some(Fault { kind, text })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::counts::tests::cluster;

    /// Dataservers by their kernel and host name, each in its own network namespace. `=` marks a configured label.
    fn site(servers: &[(u64, &str)]) -> (Computers, Topology) {
        let (mut computers, mut topology) =
            (Computers::default(), cluster(servers.len() as u32).topology);
        for ((id, server), &(kernel, name)) in topology.servers.iter_mut().zip(servers) {
            (server.host, server.address) = (name.replace('=', ""), format!("10.0.0.{id}:7420"));
            let computer = ComputerId {
                kernel,
                network: id.0.into(),
            };
            computers.dataservers.insert(
                *id,
                (computer, (server.host == name).then(|| name.to_owned())),
            );
        }
        (computers, topology)
    }

    /// The final labels, and whether the verdict warns of them.
    fn labels(servers: &[(u64, &str)]) -> (String, bool) {
        let (computers, mut topology) = site(servers);
        let changes = computers.new_labels(&topology);
        for (id, label) in &changes {
            topology.servers.get_mut(id).unwrap().host.clone_from(label);
        }
        assert_eq!(computers.new_labels(&topology), []);
        for (id, label) in changes {
            assert_eq!(
                kept_label(&topology, id, servers[id.0 as usize - 1].1),
                Some(label)
            );
        }
        let all = Vec::from_iter(
            topology
                .servers
                .values()
                .map(|server| server.host.replace("10.0.0.", "")),
        );
        (all.join(" "), !computers.faults(&topology, &[]).is_empty())
    }

    #[test]
    fn clones_get_labels_of_their_own_and_containers_share_one() {
        assert_eq!(
            labels(&[(1, "vm"), (2, "vm"), (2, "vm"), (3, "c")]),
            ("vm@1 vm@2 vm@2 c".into(), false)
        );
        assert_eq!(
            labels(&[(1, "a"), (1, "b"), (2, "c"), (3, "d")]),
            ("a@1 a@1 c d".into(), false)
        );
    }

    #[test]
    fn labels_stay_if_they_are_configured_or_a_pool_needs_them() {
        assert_eq!(
            labels(&[(1, "=x"), (2, "=x"), (3, "x")]),
            ("x x x".into(), false)
        );
        assert_eq!(
            labels(&[(1, "=a"), (1, "=b"), (2, "c"), (3, "d")]),
            ("a b c d".into(), true)
        );
        assert_eq!(
            labels(&[(1, "a"), (1, "b"), (2, "c")]),
            ("a b c".into(), true)
        );
        assert_eq!(
            labels(&[(1, "a"), (1, "b"), (1, "c")]),
            ("a b c".into(), false)
        );
    }

    #[test]
    fn metadata_is_fragile_if_one_computer_has_half_of_the_voters() {
        for (kernels, is_fragile) in [
            (&[1][..], true),
            (&[1, 2], true),
            (&[1, 1, 2], true),
            (&[1, 2, 3], false),
        ] {
            let (mut computers, mut topology) = site(&[(1, "a"), (2, "b"), (3, "c")]);
            for (id, &kernel) in (1..).map(ServerId).zip(kernels) {
                computers
                    .metaservers
                    .insert(id, ComputerId { kernel, network: 0 });
                topology.metaservers.insert(id, format!("pod-{id}:7410"));
            }
            let faults =
                computers.faults(&topology, &[topology.metaservers.keys().copied().collect()]);
            assert_eq!(faults.len(), usize::from(is_fragile), "{kernels:?}");
            let beside = computers.metaservers_beside(&topology, ServerId(1));
            assert_eq!(
                beside.len(),
                kernels.iter().filter(|kernel| **kernel == 1).count()
            );
            // The computer reboots, and its metaserver is back first.
            computers.retain(&topology, |id| id != ServerId(1));
            computers.metaservers.get_mut(&ServerId(1)).unwrap().kernel = 9;
            assert_eq!(computers.metaservers_beside(&topology, ServerId(1)), beside);
        }
    }
}
