//! Reports of trouble to the leader, and the faults that its probes have confirmed. They need protocol revision 5.

use crate::computer::ComputerId;
use crate::ids::{DiskId, ServerId};
use crate::wire::bounds;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The limit on the disks or metaservers in a report.
const REPORTED_MAX: usize = 32;

/// A request about partial failures.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum FaultsOp {
    /// From a client: trouble with these disks, in the order of their pipeline. → `Avoid`
    Report(
        Trouble,
        #[serde(deserialize_with = "bounds::at_most::<_, _, REPORTED_MAX>")] Vec<DiskId>,
    ),
    /// From a follower. → `Noted`
    Follower(FollowerReport),
    /// Open to all users. → `Status`
    Status,
    /// Whether the metadata stays available without the computers of these dataservers and racks. → `QuorumLoss`
    QuorumLoss(Vec<ServerId>, Vec<String>),
}

/// The reply to a [`FaultsOp`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum FaultsReply {
    /// The parts that are slow or fail.
    Avoid(Vec<Component>),
    Noted,
    Status(Vec<Fault>),
    /// The reason why it would not.
    QuorumLoss(Option<String>),
}

/// A client's observation. It makes the leader probe, and takes no disk out of service by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Trouble {
    /// A write has waited for seconds.
    Stalled,
    /// One attempt to write has failed.
    Failed,
    /// The disk's server does not answer the client itself.
    Unreachable,
    /// All attempts of a write have failed for ten seconds.
    KeepsFailing,
}

/// A follower's view of the other servers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FollowerReport {
    pub machine: ComputerId,
    /// The follower's wall clock.
    pub clock: crate::time::Nanos,
    /// The voters that do not answer it.
    #[serde(deserialize_with = "bounds::at_most::<_, _, REPORTED_MAX>")]
    pub silent: Vec<ServerId>,
    /// The dataservers that keep sending their heartbeats to it, although it names the leader.
    pub stranded: Vec<ServerId>,
    /// Whether the leader has answered a probe from a new port.
    pub is_leader_open: bool,
}

/// A part of the cluster that probes can tell from the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Component {
    Dataserver(ServerId),
    Disk(ServerId, DiskId),
    /// The link from one dataserver to another.
    Link(ServerId, ServerId),
    /// The link from the leader to a dataserver.
    LeaderLink(ServerId),
}

impl Component {
    /// The dataservers that it involves.
    pub fn servers(self) -> Vec<ServerId> {
        match self {
            Component::Dataserver(server)
            | Component::Disk(server, _)
            | Component::LeaderLink(server) => vec![server],
            Component::Link(from, to) => vec![from, to],
        }
    }
}

impl fmt::Display for Component {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Component::Dataserver(server) => write!(f, "dataserver {server}"),
            Component::Disk(server, disk) => write!(f, "disk {disk} of dataserver {server}"),
            Component::Link(from, to) => {
                write!(f, "the link from dataserver {from} to dataserver {to}")
            }
            Component::LeaderLink(server) => {
                write!(f, "the link from the leader to dataserver {server}")
            }
        }
    }
}

/// A condition for the verdict.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Fault {
    pub kind: FaultKind,
    /// The message for people, with the remedy.
    pub text: String,
}

/// The start of the text of a [`Fault`] that explains why a running metaserver does not answer the leader.
#[doc(hidden)]
pub fn cut_off_text(metaserver: ServerId) -> String {
    format!("metaserver {metaserver} is running, but its link to the leader is broken")
}

/// The kinds of [`Fault`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FaultKind {
    /// Writes fail, and the cluster cannot work around the cause.
    WritesFail,
    /// A dataserver fails its probes, and was taken out of write duty.
    Evicted,
    BrokenLink,
    SlowLink,
    /// The clients of a single computer cannot reach a dataserver.
    ClientLink,
    /// Dataservers on one computer count as different hosts.
    SharedMachine,
    /// The loss of one computer would end a quorum, although there are enough computers to avoid that.
    FragileMetadata,
    /// The loss of one computer would end a quorum, in a cluster of only two computers.
    TooFewMachines,
}
