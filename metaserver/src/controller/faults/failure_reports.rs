//! Keeps the failures that only their reporters can see, for the verdict. They never change the placement.

use quarry_common::ids::ServerId;
use quarry_common::wire::meta::faults::{Fault, FaultKind, cut_off_text};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The limit on the failure reports that are kept.
const REPORTS_MAX: usize = 1_024;

/// The limit on the reporters that one message names.
const NAMED_MAX: usize = 3;

/// A failure, without its reporter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FailureReport {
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

impl FailureReport {
    /// How long a report must be repeated before it is shown, and how long it is kept after its last repetition.
    fn times(self) -> [Duration; 2] {
        match self {
            FailureReport::WritesFail(_) => [0, 20],
            // A client avoids the link for a minute.
            FailureReport::Dataserver(_) => [4, 90],
            FailureReport::Metaserver(..) => [8, 12],
            FailureReport::CutOff(_) => [0, 12],
            FailureReport::ClientRelayed(_) | FailureReport::ServerRelayed(_) => [4, 30],
        }
        .map(Duration::from_secs)
    }
}

/// When each reporter first and last sent each failure report.
#[derive(Debug, Default)]
pub(crate) struct FailureReports(BTreeMap<(FailureReport, String), (Instant, Instant)>);

impl FailureReports {
    pub fn add(&mut self, report: FailureReport, reporter: String, now: Instant) {
        let key = (report, reporter);
        if self.0.len() < REPORTS_MAX || self.0.contains_key(&key) {
            self.0.entry(key).or_insert((now, now)).1 = now;
        }
    }

    /// Drops the old failure reports, and those about dataservers with a known fault.
    pub fn retain(&mut self, is_sound: impl Fn(ServerId) -> bool, now: Instant) {
        self.0.retain(|(report, _), (_, last)| {
            now < *last + report.times()[1]
                && match report {
                    FailureReport::WritesFail(id) | FailureReport::Dataserver(id) => is_sound(*id),
                    FailureReport::Metaserver(..)
                    | FailureReport::CutOff(_)
                    | FailureReport::ClientRelayed(_)
                    | FailureReport::ServerRelayed(_) => true,
                }
        });
    }

    /// Whether either metaserver has lately failed to reach the other.
    pub fn separate(&self, one: ServerId, other: ServerId) -> bool {
        [(one, other), (other, one)].into_iter().any(|(from, to)| {
            self.0
                .contains_key(&(FailureReport::Metaserver(from, to), String::new()))
        })
    }

    /// Describes the failure reports that have lasted. `shows_addresses` names the clients, which only admins may see.
    pub fn faults(&self, shows_addresses: bool) -> Vec<Fault> {
        let mut lasting = BTreeMap::<FailureReport, Vec<&str>>::new();
        for ((report, reporter), (first, last)) in &self.0 {
            if *last >= *first + report.times()[0] {
                lasting.entry(*report).or_default().push(reporter);
            }
        }
        let describe = |(report, names): (FailureReport, Vec<&str>)| {
            let reporters = match names.len() {
                ..=NAMED_MAX => names.join(", "),
                count => format!(
                    "{} and {} more",
                    names[..NAMED_MAX].join(", "),
                    count - NAMED_MAX
                ),
            };
            let clients = if shows_addresses {
                format!("clients on {reporters}")
            } else {
                "some clients".to_owned()
            };
            let link_kind =
                if names.len() == 1 { FaultKind::ClientLink } else { FaultKind::BrokenLink };
            let (kind, text) = match report {
                FailureReport::WritesFail(id) => (
                    FaultKind::WritesFail,
                    format!(
                        "the writes of {clients} keep failing at dataserver {id}: run 'quarry doctor' on their machines"
                    ),
                ),
                FailureReport::Dataserver(id) => (
                    link_kind,
                    format!(
                        "{clients} cannot reach dataserver {id}: run 'quarry doctor' on their machines"
                    ),
                ),
                FailureReport::ClientRelayed(id) => (
                    link_kind,
                    format!(
                        "{clients} reach the leader, metaserver {id}, only through other servers: run 'quarry doctor' on their machines"
                    ),
                ),
                FailureReport::ServerRelayed(id) => (
                    FaultKind::BrokenLink,
                    format!(
                        "the link from {reporters} to the leader, metaserver {id}, is broken, so other servers relay its traffic: check the firewalls and routes between them"
                    ),
                ),
                FailureReport::CutOff(id) => (
                    FaultKind::BrokenLink,
                    format!(
                        "{}, so it falls behind: check the firewalls and routes between them",
                        cut_off_text(id)
                    ),
                ),
                FailureReport::Metaserver(from, to) => (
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
