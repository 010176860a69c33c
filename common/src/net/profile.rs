//! QUIC transport parameters for each kind of link. All values come from measurements: wrong ones cost up to
//! a factor of four, or stall the connection.

use super::connect::route;
use super::socket::{BATCH_LEN_MAX, TRANSMIT_SEGMENTS};
use crate::identity::Role;
use crate::limits::BULK_STREAMS_MAX;
use quinn::{IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// The largest UDP payload that fits an IPv4 packet, and that an endpoint accepts.
pub const DATAGRAM_LEN_MAX: u16 = 65_507;

/// The UDP payload of a jumbo frame of 9,000 bytes.
const JUMBO_LEN: u16 = 9_000 - HEADERS_LEN;

/// The UDP payload of an Ethernet frame. No connection starts with more: quinn panics at 16 KiB, and never moves data
/// if a datagram exceeds the initial congestion window.
const ETHERNET_LEN: u16 = 1_500 - HEADERS_LEN;

/// The UDP payload that QUIC requires of every path.
const DATAGRAM_LEN_MIN: u16 = 1_200;

/// The IPv6 and UDP headers. Those of IPv4 are shorter.
const HEADERS_LEN: u16 = 48;

const _: () = assert!(JUMBO_LEN as usize * TRANSMIT_SEGMENTS <= BATCH_LEN_MAX);

/// Socket buffers, and the windows of a short link. On such a link, data in flight beyond the receiver's socket buffer
/// is lost.
pub const BUFFER_LEN: usize = 4 << 20;

/// A connection that is silent for this long is dead. Four keep-alives fit into it.
const IDLE_TIMEOUT_MS: u32 = 10_000;
const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// A connection's window, in stream windows: fewer stalled streams than this do not stop the others.
const STALLED_STREAMS: u32 = 16;

/// A connection window that holds the windows of all streams, so that no number of stalled ones stops the others.
pub(super) const ALL_STREAMS_WINDOW: u32 =
    BUFFER_LEN as u32 * (BULK_STREAMS_MAX + REQUEST_STREAMS_MAX);

/// The initial congestion window on loopback. MTU probes count against it: with the usual 12 KB, one probe would hold
/// up everything else, even the closing of the connection.
const LOOPBACK_INITIAL_WINDOW: u64 = 1 << 20;

/// The initial congestion window with jumbo frames, in datagrams, as in Linux's TCP.
const JUMBO_INITIAL_DATAGRAMS: u64 = 10;

/// The finest step of path MTU discovery.
const DISCOVERY_STEP_MIN: u16 = 20;

/// How long a connection keeps the minimum datagram size after losing large datagrams. Congestion can look the same, and
/// a retry costs only a few probes.
const BLACK_HOLE_COOLDOWN: Duration = Duration::from_secs(10);

/// Streams beside the bulk ones: requests, Raft and push, with space for replaced ones.
const REQUEST_STREAMS_MAX: u32 = 32;

/// The round trip that a new connection assumes. A lost handshake packet is resent after three times as long. With the
/// 333 ms of RFC 9002, dialing a server that is just starting takes longer than an election timeout.
const INITIAL_RTT: Duration = Duration::from_millis(50);

/// The link between two peers. It belongs to the connection, not to the process: each end decides
/// for what it sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LinkProfile {
    /// Both ends are on this computer: datagrams of up to 65,507 bytes, no segmentation offload.
    Loopback,
    /// Ethernet frames of 1,500 bytes, with segmentation offload.
    Ethernet,
    /// Ethernet with jumbo frames of 9,000 bytes, with segmentation offload. An [`Endpoint`](super::Endpoint) uses them
    /// on an Ethernet link whose route allows it.
    Jumbo,
}

impl LinkProfile {
    /// The profile for a peer at `address`: loopback when it is this machine, else Ethernet.
    pub fn of(address: SocketAddr) -> LinkProfile {
        if route::is_local(address.ip()) {
            LinkProfile::Loopback
        } else {
            LinkProfile::Ethernet
        }
    }

    /// The profile of an incoming connection: loopback if its source and destination address are the same.
    pub fn of_incoming(remote: IpAddr, local: Option<IpAddr>) -> LinkProfile {
        let remote = remote.to_canonical();
        if remote.is_loopback() || local.map(|ip| ip.to_canonical()) == Some(remote) {
            LinkProfile::Loopback
        } else {
            LinkProfile::Ethernet
        }
    }

    /// The transport parameters of this profile, for any quinn endpoint.
    pub fn transport(self) -> Arc<TransportConfig> {
        let datagram_len = match self {
            LinkProfile::Loopback => DATAGRAM_LEN_MAX,
            LinkProfile::Ethernet => ETHERNET_LEN,
            // quinn's own socket sends ten datagrams at once, which must fit into 64 KiB.
            LinkProfile::Jumbo => 6_500,
        };
        Link::new(self, datagram_len).transport()
    }
}

/// A connection's path, as far as one end knows it before the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Link {
    profile: LinkProfile,
    /// The largest UDP payload to try. Beyond [`ETHERNET_LEN`], it is used only after a probe of that size has arrived.
    datagram_len: u16,
    /// The bytes that the peer may send on a stream before they are read.
    pub(super) stream_window: u32,
}

impl Link {
    fn new(profile: LinkProfile, datagram_len: u16) -> Link {
        Link {
            profile,
            datagram_len,
            stream_window: BUFFER_LEN as u32,
        }
    }

    /// The link to `peer`, by the kernel's route. `acceptor` is the role of the connection's accepting end.
    pub(super) fn to(peer: SocketAddr, profile: LinkProfile, acceptor: Role) -> Link {
        Link::with_mtu(route::mtu(peer), profile, acceptor)
    }

    /// The link over a route with this MTU, if it is known.
    pub(super) fn with_mtu(mtu: Option<u32>, profile: LinkProfile, acceptor: Role) -> Link {
        let is_loopback = profile == LinkProfile::Loopback;
        // Metaservers move little data. The receiver parses a probe's padding byte by byte, which takes milliseconds
        // for 64 KiB, and elections should not depend on a network's jumbo frames.
        let useful = match (is_loopback, acceptor == Role::Dataserver) {
            (true, true) => DATAGRAM_LEN_MAX,
            (true, false) | (false, true) => JUMBO_LEN,
            (false, false) => ETHERNET_LEN,
        };
        let possible = mtu.map_or(ETHERNET_LEN.into(), |mtu| {
            mtu.saturating_sub(HEADERS_LEN.into())
        });
        let datagram_len = possible.clamp(DATAGRAM_LEN_MIN.into(), useful.into()) as u16;
        let profile = match (is_loopback, datagram_len > ETHERNET_LEN) {
            (true, _) => LinkProfile::Loopback,
            (false, true) => LinkProfile::Jumbo,
            (false, false) => LinkProfile::Ethernet,
        };
        Link::new(profile, datagram_len)
    }

    /// The transport parameters.
    pub(super) fn transport(self) -> Arc<TransportConfig> {
        let initial_len = self.datagram_len.min(ETHERNET_LEN);
        let unproven = self.datagram_len - initial_len;
        let mut congestion = quinn::congestion::CubicConfig::default();
        // Discovery bisects until its next step would be smaller than this, and then probes the upper bound.
        let step = match self.profile {
            // One probe.
            LinkProfile::Loopback => {
                congestion.initial_window(LOOPBACK_INITIAL_WINDOW);
                unproven
            }
            // Three probes.
            LinkProfile::Jumbo => {
                congestion.initial_window(JUMBO_INITIAL_DATAGRAMS * u64::from(self.datagram_len));
                unproven / 4
            }
            LinkProfile::Ethernet => 0,
        };
        let mut discovery = MtuDiscoveryConfig::default();
        discovery
            .upper_bound(self.datagram_len)
            .minimum_change(step.max(DISCOVERY_STEP_MIN))
            .black_hole_cooldown(BLACK_HOLE_COOLDOWN);
        let mut config = TransportConfig::default();
        config
            .initial_mtu(initial_len)
            .mtu_discovery_config(Some(discovery))
            .enable_segmentation_offload(self.datagram_len <= JUMBO_LEN)
            .congestion_controller_factory(Arc::new(congestion))
            .stream_receive_window(VarInt::from_u32(self.stream_window))
            .receive_window(VarInt::from_u32(self.stream_window * STALLED_STREAMS))
            .send_window(BUFFER_LEN as u64)
            .max_concurrent_bidi_streams(VarInt::from_u32(BULK_STREAMS_MAX + REQUEST_STREAMS_MAX))
            // The greeting.
            .max_concurrent_uni_streams(VarInt::from_u32(1))
            .datagram_receive_buffer_size(None)
            .initial_rtt(INITIAL_RTT)
            .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(IDLE_TIMEOUT_MS))))
            .keep_alive_interval(Some(KEEP_ALIVE));
        Arc::new(config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_link_is_chosen_by_the_peers_address() {
        let profile = |address: &str| LinkProfile::of(address.parse().unwrap());
        assert_eq!(profile("127.0.0.1:1"), LinkProfile::Loopback);
        assert_eq!(profile("[::1]:1"), LinkProfile::Loopback);
        assert_eq!(profile("[::ffff:127.0.0.1]:1"), LinkProfile::Loopback);
        // Reserved for documentation (RFC 5737), so never local.
        assert_eq!(profile("192.0.2.1:1"), LinkProfile::Ethernet);

        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let of = LinkProfile::of_incoming;
        assert_eq!(of(ip("127.0.0.1"), None), LinkProfile::Loopback);
        assert_eq!(
            of(ip("192.0.2.1"), Some(ip("::ffff:192.0.2.1"))),
            LinkProfile::Loopback
        );
        assert_eq!(
            of(ip("192.0.2.1"), Some(ip("192.0.2.2"))),
            LinkProfile::Ethernet
        );
    }

    #[test]
    fn the_route_and_the_role_bound_the_datagram_size() {
        use LinkProfile::{Ethernet, Jumbo, Loopback};
        use Role::{Dataserver, Metaserver};
        for (mtu, profile, acceptor, expected) in [
            (Some(1_500), Ethernet, Dataserver, (Ethernet, 1_452)),
            (Some(1_420), Ethernet, Dataserver, (Ethernet, 1_372)),
            (Some(576), Ethernet, Dataserver, (Ethernet, 1_200)),
            (None, Ethernet, Dataserver, (Ethernet, 1_452)),
            (Some(8_896), Ethernet, Dataserver, (Jumbo, 8_848)),
            (Some(65_520), Ethernet, Dataserver, (Jumbo, 8_952)),
            (Some(9_000), Ethernet, Metaserver, (Ethernet, 1_452)),
            (Some(65_535), Loopback, Dataserver, (Loopback, 65_487)),
            (Some(65_535), Loopback, Metaserver, (Loopback, 8_952)),
        ] {
            let link = Link::with_mtu(mtu, profile, acceptor);
            assert_eq!((link.profile, link.datagram_len), expected, "{mtu:?}");
        }
    }
}
