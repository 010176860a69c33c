//! The layout of a site, its network faults, and what they leave possible.

use std::collections::BTreeSet;
use std::ops::Range;

pub const METASERVERS: usize = 3;
const MIN_MEMBERS: usize = 2;

/// A process, with its index among those of its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Process {
    Metaserver(usize),
    Dataserver(usize),
    /// The client on the host of that index.
    Client(usize),
}

/// A fault, with the indexes of its hosts.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// No packet gets from the first host to the second.
    OneWay(usize, usize),
    BothWays(usize, usize),
    /// Only the metaservers reach the dataserver of a host.
    Firewalled(usize),
    /// A host loses a fifth of the packets that it receives.
    Lossy(usize),
    /// The path from the outside client to a host carries 1 Mbit/s.
    SlowPath(usize),
}

/// What a fault does to the packets from one process to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    Slow,
    Lossy,
    Cut,
}

/// Every host has a client. The first hosts have a dataserver each, and the last has no server.
#[derive(Debug)]
pub struct Network {
    pub dataservers: usize,
    /// Whether the metaservers have hosts of their own, after those of the dataservers.
    pub is_apart: bool,
    /// The dataserver that has stopped for good.
    pub stopped: Option<usize>,
    pub faults: Vec<Fault>,
}

impl Network {
    fn metaserver_hosts(&self) -> Range<usize> {
        let first = if self.is_apart { self.dataservers } else { 0 };
        first..first + METASERVERS
    }

    /// The host without a server.
    pub fn outside(&self) -> usize {
        self.dataservers.max(self.metaserver_hosts().end)
    }

    fn host_of(&self, process: Process) -> usize {
        match process {
            Process::Metaserver(index) => self.metaserver_hosts().start + index,
            Process::Dataserver(index) | Process::Client(index) => index,
        }
    }

    pub fn running_dataservers(&self) -> impl Iterator<Item = usize> {
        (0..self.dataservers).filter(|index| Some(*index) != self.stopped)
    }

    fn servers(&self) -> impl Iterator<Item = Process> {
        let metaservers = (0..METASERVERS).map(Process::Metaserver);
        metaservers.chain(self.running_dataservers().map(Process::Dataserver))
    }

    pub fn processes(&self) -> Vec<Process> {
        let clients = (0..=self.outside()).map(Process::Client);
        self.servers().chain(clients).collect()
    }

    /// Adds a random fault.
    pub fn draw_fault(&mut self) {
        let hosts = self.outside() + 1;
        let one = rand::random_range(0..hosts);
        let other = (one + rand::random_range(1..hosts)) % hosts;
        let dataserver = rand::random_range(0..self.dataservers);
        let fault = match (rand::random_range(0..10), self.faults.first()) {
            // A second fault often has the cause of the first.
            (0..4, Some(Fault::Firewalled(_))) | (0, _) => Fault::Firewalled(dataserver),
            (1..4, Some(&Fault::BothWays(first, _))) if first != other => {
                Fault::BothWays(first, other)
            }
            (1, _) => Fault::Lossy(dataserver),
            (2, _) => Fault::SlowPath(dataserver),
            (3 | 4, _) => Fault::OneWay(one, other),
            _ => Fault::BothWays(one, other),
        };
        self.faults.push(fault);
    }

    fn effect_of(&self, fault: Fault, from: Process, to: Process) -> Option<Effect> {
        let hosts = (self.host_of(from), self.host_of(to));
        match fault {
            Fault::OneWay(one, other) => (hosts == (one, other)).then_some(Effect::Cut),
            Fault::BothWays(one, other) => {
                (hosts == (one, other) || hosts == (other, one)).then_some(Effect::Cut)
            }
            Fault::Firewalled(host) => {
                let is_admitted = from == to || matches!(from, Process::Metaserver(_));
                (to == Process::Dataserver(host) && !is_admitted).then_some(Effect::Cut)
            }
            Fault::Lossy(host) => (hosts.0 != host && hosts.1 == host).then_some(Effect::Lossy),
            Fault::SlowPath(host) => (hosts == (self.outside(), host)).then_some(Effect::Slow),
        }
    }

    /// The worst effect of any fault on the packets from one process to another.
    pub fn effect(&self, from: Process, to: Process) -> Option<Effect> {
        let effects = (self.faults.iter()).filter_map(|fault| self.effect_of(*fault, from, to));
        effects.max()
    }

    fn is_linked(&self, one: Process, other: Process) -> bool {
        self.effect(one, other).max(self.effect(other, one)) < Some(Effect::Cut)
    }

    /// Whether working links connect two processes, directly or through one server.
    fn reaches(&self, one: Process, other: Process) -> bool {
        let connects = |server| self.is_linked(one, server) && self.is_linked(server, other);
        self.is_linked(one, other) || self.servers().any(connects)
    }

    fn reaches_quorum(&self, process: Process) -> bool {
        let reached = (0..METASERVERS).filter(|at| self.reaches(process, Process::Metaserver(*at)));
        2 * reached.count() > METASERVERS
    }

    /// Whether all other metaservers reach the one of this index, so that it must not count as down.
    pub fn is_metaserver_reachable(&self, index: usize) -> bool {
        let own = Process::Metaserver(index);
        (0..METASERVERS).all(|other| self.reaches(own, Process::Metaserver(other)))
    }

    /// The dataservers that run and reach a majority of the metaservers.
    pub fn usable_dataservers(&self) -> Vec<usize> {
        let is_usable = |index: &usize| self.reaches_quorum(Process::Dataserver(*index));
        self.running_dataservers().filter(is_usable).collect()
    }

    /// Whether the calls of the client on a host must succeed.
    pub fn must_succeed(&self, host: usize) -> bool {
        let client = Process::Client(host);
        let mut reached = self.usable_dataservers();
        reached.retain(|index| self.reaches(client, Process::Dataserver(*index)));
        self.reaches_quorum(client) && reached.len() >= MIN_MEMBERS
    }

    /// Whether a dataserver may count as down: it has stopped, or more than one of its links is faulty.
    pub fn may_be_down(&self, index: usize) -> bool {
        let own = Process::Dataserver(index);
        let is_faulty = |other: &usize| {
            let other = Process::Dataserver(*other);
            self.effect(own, other)
                .or(self.effect(other, own))
                .is_some()
        };
        let has_own_fault = |fault: &Fault| matches!(*fault, Fault::Firewalled(host) | Fault::Lossy(host) if host == index);
        !self.usable_dataservers().contains(&index)
            || self.faults.iter().any(has_own_fault)
            || self.running_dataservers().filter(is_faulty).count() > 1
    }

    /// For each fault between dataservers, the dataservers of which the verdict must name one.
    pub fn suspects(&self) -> Vec<Vec<usize>> {
        let ends = |fault: &Fault| match *fault {
            Fault::OneWay(one, other) | Fault::BothWays(one, other) => Some(vec![one, other]),
            Fault::Firewalled(host) | Fault::Lossy(host) => Some(vec![host]),
            // The servers cannot see that path.
            Fault::SlowPath(_) => None,
        };
        let running = BTreeSet::from_iter(self.running_dataservers());
        let all = self.faults.iter().filter_map(ends);
        all.filter(|ends| ends.iter().all(|end| running.contains(end)))
            .collect()
    }

    /// Whether a dataserver runs and all its links work, so that the verdict must not name it.
    pub fn is_sound(&self, index: usize) -> bool {
        let own = Process::Dataserver(index);
        let works = |other: &Process| {
            self.effect(own, *other)
                .or(self.effect(*other, own))
                .is_none()
        };
        self.stopped != Some(index) && self.processes().iter().all(works)
    }

    /// The hosts at the ends of the faults.
    pub fn affected_hosts(&self) -> Vec<usize> {
        let ends = |fault: &Fault| match *fault {
            Fault::OneWay(one, other) | Fault::BothWays(one, other) => [one, other],
            Fault::Firewalled(host) | Fault::Lossy(host) => [host, self.outside()],
            Fault::SlowPath(_) => [self.outside(); 2],
        };
        self.faults.iter().flat_map(ends).collect()
    }
}
