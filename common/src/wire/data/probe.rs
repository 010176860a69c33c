//! The probes with which the leader tests the disks and links of the dataservers, from protocol revision 5 on.

use crate::computer::ComputerId;
use crate::ids::{DiskId, ServerId};
use crate::token::Capability;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The bytes that a link probe sends. At 100 Mbit/s they take 10 ms, which is well above the noise.
pub const PAYLOAD_LEN: usize = 128 << 10;

/// The timeouts of a link probe and of a disk probe. Writes must avoid a faulty part within ten seconds.
pub const LINK_WAIT: Duration = Duration::from_secs(2);
pub const DISK_WAIT: Duration = Duration::from_secs(3);

/// A probe request to a dataserver.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Probe {
    /// From the leader: admit a write with this capability, and test every disk. Reply: `ProbedServer`.
    Server(Capability),
    /// From the leader: send a payload to this dataserver. Reply: `ProbedLink`.
    Link(ServerId),
    /// From a dataserver. Reply: `Pong`.
    Payload(Bytes),
    /// Like `Link`, but the outcome may be [`ProbeOutcome::Lossy`] or [`ProbeOutcome::Relayed`]. From revision 6 on.
    LinkInDetail(ServerId),
}

/// The result of probing a disk or a link.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum ProbeOutcome {
    /// The probe succeeded in this time. A link's time excludes what its distance and its other traffic explain.
    Took(Duration),
    /// The disk has not finished in time, and its load does not explain that.
    Stalled,
    Failed(String),
    /// The probe proves nothing, for example because the disk is full or the peer runs an older release.
    Unknown,
    /// The link works but loses packets. `took` is the whole time of one payload.
    Lossy {
        percentage: u8,
        took: Duration,
    },
    /// The link is broken, but another server relays its traffic.
    Relayed,
}

/// The result of [`Probe::Server`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServerProbe {
    pub machine: ComputerId,
    /// The dataserver's host name, unless the setting `host` overrides that.
    pub host_name: Option<String>,
    /// Why it would refuse a client's write.
    pub refusal: Option<String>,
    /// The rate of the dataserver's recent reads and writes.
    pub bytes_per_second: u64,
    pub disks: Vec<(DiskId, ProbeOutcome)>,
    /// How long it has waited for the disks.
    pub waited: Duration,
}
