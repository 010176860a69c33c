//! Reaches a server through another one while the direct link is broken.
//!
//! The dialer opens a stream to the *relay* and names the *target*. The relay makes a connection of its own to the
//! target, and copies between the two streams. Over that [tunnel], the dialer and the target run a QUIC connection like
//! any other. They authenticate each other, so the relay can neither read the requests nor act for the dialer.

mod server;
mod tunnel;

pub use server::Relay;
pub(super) use tunnel::Tunnel;

use super::connection::Connection;
use super::endpoint::Endpoint;
use super::{BulkReader, BulkWriter};
use crate::error::Result;
use crate::identity::{PeerName, Role};
use crate::ids::{ClusterId, ServerId};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// The streams of a tunnel. Their first bytes continue those of [`StreamType`](super::StreamType), from revision 6 on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Leg {
    /// From the dialer to the relay. It starts with a [`Target`], which gets a [`Reply`]. An empty stream is a ping.
    ToRelay = 10,
    /// From the relay to the target. It starts with the dialer's address.
    ToTarget = 11,
}

impl Leg {
    pub(super) fn from_byte(byte: u8) -> Option<Leg> {
        let all = [Leg::ToRelay, Leg::ToTarget];
        all.into_iter().find(|leg| *leg as u8 == byte)
    }
}

/// The server at the far end of a tunnel. The relay looks up its address, so a dialer can reach only the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Target {
    Metaserver(ServerId),
    Dataserver(ServerId),
}

impl Target {
    fn name(self, cluster: ClusterId) -> PeerName {
        match self {
            Target::Metaserver(id) => PeerName::metaserver(cluster, id),
            Target::Dataserver(id) => PeerName::dataserver(cluster, id),
        }
    }
}

/// A relay's reply to a [`Target`].
#[derive(Debug, Serialize, Deserialize)]
enum Reply {
    /// The tunnel is open to the target at this address.
    Open(SocketAddr),
    /// The relay does not reach the target. The dialer may try these servers, each with its `host:port`.
    Refused(Vec<(Target, String)>),
}

/// Connects to the server `name` through the peer of `relay`. If that does not reach the server either, returns other
/// relays with their addresses. Cancel-safe.
///
/// # Errors
/// As [`Endpoint::connect`], without a timeout.
pub(super) async fn connect(
    endpoint: &Endpoint,
    relay: &Connection,
    name: &PeerName,
) -> Result<Result<Connection, Vec<(PeerName, String)>>> {
    let target = match name.role {
        Role::Metaserver => Target::Metaserver(name.server_id()?),
        _ => Target::Dataserver(name.server_id()?),
    };
    let (send, recv) = relay.open_leg(Leg::ToRelay).await?;
    let mut reader = BulkReader::new(recv);
    let mut writer = BulkWriter::new(send);
    writer.write_message(&target).await?;
    match reader.read_message("a relay's reply").await? {
        Some(Reply::Open(far_end)) => {
            let tunnel = Tunnel {
                reader,
                writer,
                far_end,
            };
            endpoint.connect_in_tunnel(tunnel, name).await.map(Ok)
        }
        Some(Reply::Refused(others)) => {
            let own = endpoint.identity().name().clone();
            let named =
                (others.into_iter()).map(|(other, address)| (other.name(name.cluster), address));
            Ok(Err(named.filter(|(other, _)| *other != own).collect()))
        }
        None => Ok(Err(Vec::new())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::encode;
    use crate::net::StreamType;

    #[test]
    fn bytes_on_the_wire_never_change_their_meaning() {
        assert_eq!([Leg::ToRelay as u8, Leg::ToTarget as u8], [10, 11]);
        let is_leg = |kind: &StreamType| Leg::from_byte(*kind as u8).is_some();
        assert!(!StreamType::ALL.iter().any(is_leg));
        assert_eq!(encode(&Target::Metaserver(ServerId(7))), [0, 7]);
        assert_eq!(encode(&Target::Dataserver(ServerId(7))), [1, 7]);
        let open = Reply::Open(([10, 0, 0, 1], 9).into());
        assert_eq!(encode(&open), [0, 0, 10, 0, 0, 1, 9]);
        assert_eq!(encode(&Reply::Refused(Vec::new())), [1, 0]);
    }
}
