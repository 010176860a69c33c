//! Keeps the failures that only their reporters can see, for the verdict. They never change the placement.

use quarry_common::ids::ServerId;
use quarry_common::wire::meta::faults::{Fault, FaultKind, cut_off_text};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The limit on the complaints that are kept.
const COMPLAINTS_MAX: usize = 1_024;

/// The machines that one message names.
const NAMED_MAX: usize = 3;

/// A failure, without its reporter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Complaint {
    /// A client's writes keep failing, last at this dataserver.
    WritesFail(ServerId),
    /// A client cannot reach this dataserver.
    Dataserver(ServerId),
    /// One follower cannot reach another.
    Metaserver(ServerId, ServerId),
    /// A follower gets no log, because the leader reaches it only through a relay.
    CutOff(ServerId),
    /// A client reaches this leader only through a relay.
    ClientRelayed(ServerId),
    /// A server reaches this leader only through a relay.
    ServerRelayed(ServerId),
}

impl Complaint {
    /// For how long it must be repeated before it is shown, and how long it outlasts its last report.
    fn times(self) -> [Duration; 2] {
        match self {
            Complaint::WritesFail(_) => [0, 20],
            // A client avoids the link for a minute.
            Complaint::Dataserver(_) => [4, 90],
            Complaint::Metaserver(..) => [8, 12],
            Complaint::CutOff(_) => [0, 12],
            Complaint::ClientRelayed(_) | Complaint::ServerRelayed(_) => [4, 30],
        }
        .map(Duration::from_secs)
    }
}

/// The first and the last report of each complaint from each machine.
#[derive(Debug, Default)]
pub(crate) struct Complaints(BTreeMap<(Complaint, String), (Instant, Instant)>);

impl Complaints {
    pub fn add(&mut self, complaint: Complaint, machine: String, now: Instant) {
        let key = (complaint, machine);
        if self.0.len() < COMPLAINTS_MAX || self.0.contains_key(&key) {
            self.0.entry(key).or_insert((now, now)).1 = now;
        }
    }

    /// Drops the old complaints, and those about dataservers with a known fault.
    pub fn retain(&mut self, is_sound: impl Fn(ServerId) -> bool, now: Instant) {
        self.0.retain(|(complaint, _), (_, last)| {
            now < *last + complaint.times()[1]
                && match complaint {
                    Complaint::WritesFail(id) | Complaint::Dataserver(id) => is_sound(*id),
                    Complaint::Metaserver(..)
                    | Complaint::CutOff(_)
                    | Complaint::ClientRelayed(_)
                    | Complaint::ServerRelayed(_) => true,
                }
        });
    }

    /// Whether either metaserver has lately failed to reach the other.
    pub fn separate(&self, one: ServerId, other: ServerId) -> bool {
        [(one, other), (other, one)].into_iter().any(|(from, to)| {
            self.0
                .contains_key(&(Complaint::Metaserver(from, to), String::new()))
        })
    }

    /// Describes the complaints that have lasted. Only an admin `sees_machines` of other users.
    pub fn faults(&self, sees_machines: bool) -> Vec<Fault> {
        let mut lasting = BTreeMap::<Complaint, Vec<&str>>::new();
        for ((complaint, machine), (first, last)) in &self.0 {
            if *last >= *first + complaint.times()[0] {
                lasting.entry(*complaint).or_default().push(machine);
            }
        }
        let describe = |(complaint, machines): (Complaint, Vec<&str>)| {
            let reporters = match machines.len() {
                ..=NAMED_MAX => machines.join(", "),
                count => format!(
                    "{} and {} more",
                    machines[..NAMED_MAX].join(", "),
                    count - NAMED_MAX
                ),
            };
            let clients = if sees_machines {
                format!("clients on {reporters}")
            } else {
                "some clients".to_owned()
            };
            let link_kind =
                if machines.len() == 1 { FaultKind::ClientLink } else { FaultKind::BrokenLink };
            let (kind, text) = match complaint {
                Complaint::WritesFail(id) => (
                    FaultKind::WritesFail,
                    format!(
                        "the writes of {clients} keep failing at dataserver {id}: run 'quarry doctor' on their machines"
                    ),
                ),
                Complaint::Dataserver(id) => (
                    link_kind,
                    format!(
                        "{clients} cannot reach dataserver {id}: run 'quarry doctor' on their machines"
                    ),
                ),
                Complaint::ClientRelayed(id) => (
                    link_kind,
                    format!(
                        "{clients} reach the leader, metaserver {id}, only through other servers: run 'quarry doctor' on their machines"
                    ),
                ),
                Complaint::ServerRelayed(id) => (
                    FaultKind::BrokenLink,
                    format!(
                        "the link from {reporters} to the leader, metaserver {id}, is broken, so other servers relay its traffic: check the firewalls and routes between them"
                    ),
                ),
                Complaint::CutOff(id) => (
                    FaultKind::BrokenLink,
                    format!(
                        "{}, so it falls behind: check the firewalls and routes between them",
                        cut_off_text(id)
                    ),
                ),
                Complaint::Metaserver(from, to) => (
                    FaultKind::BrokenLink,
                    format!(
                        "metaserver {from} cannot reach metaserver {to}, so these two alone could not elect a leader: check the firewalls and routes between them"
                    ),
                ),
            };
            Fault { kind, text }
        };
        lasting.into_iter().map(describe).collect()
    }
}
