//! The UDP sockets under quinn, and the quinn endpoints on them.
//!
//! A quinn endpoint receives in one task. A server therefore has one socket and endpoint per runtime thread, all on the
//! same port, and the kernel [steers](steering) each peer to one of them.

mod batch;
mod bind;
mod driver;
mod steering;
mod udp;

pub(super) use batch::{BATCH_LEN_MAX, TRANSMIT_SEGMENTS};
pub(super) use bind::smallest_buffer_len;

use self::driver::Drivers;
use self::udp::Udp;
use super::profile::DATAGRAM_LEN_MAX;
use super::reset_key::{ResetKey, SocketIds};
use crate::error::{Code, Error, Result};
use quinn::{EndpointConfig, ServerConfig};
use std::net::SocketAddr;
use std::sync::Arc;

/// The number of a server's sockets. Each has its own kernel buffers. Decryption runs in the tasks of the connections,
/// so a few sockets keep many cores busy.
fn socket_count(threads: usize) -> usize {
    threads.min((threads / 4).clamp(8, 16))
}

/// The quinn endpoints that share a server's port. Cheap to clone.
#[derive(Clone)]
pub(super) struct Sockets {
    address: SocketAddr,
    /// Never empty.
    quics: Arc<[quinn::Endpoint]>,
}

impl Sockets {
    /// Listens on `address`. Stateless resets are derived from `secret`. Needs a tokio runtime.
    ///
    /// # Errors
    /// `Configuration`: the address is in use, or is not this machine's.
    pub(super) fn listen(
        address: SocketAddr,
        secret: &[u8],
        server: &ServerConfig,
    ) -> Result<Sockets> {
        let threads = tokio::runtime::Handle::current().metrics().num_workers();
        let group = bind::bind_group(address, socket_count(threads))?;
        let address = group[0].local_addr().map_err(socket_failed)?;
        let seed = rand::random();
        let count = group.len();
        let open = |(index, socket)| {
            let ids = SocketIds { seed, index, count };
            let mut config = EndpointConfig::new(Arc::new(ResetKey::derive(secret, ids)));
            config.cid_generator(move || Box::new(ids));
            // After a restart, all former peers need a reset at once. Each is shorter than the packet that it answers.
            config.min_reset_interval(std::time::Duration::ZERO);
            endpoint(config, Some(server.clone()), socket)
        };
        let group = Udp::wrap(group).map_err(socket_failed)?.into_iter();
        let quics = group.enumerate().map(open).collect::<Result<_>>()?;
        Ok(Sockets { address, quics })
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(super) fn all(&self) -> &[quinn::Endpoint] {
        &self.quics
    }

    /// The endpoint that receives the datagrams of `peer`, and so the only one that can dial it.
    pub(super) fn receiver_of(&self, peer: SocketAddr) -> &quinn::Endpoint {
        &self.quics[steering::socket_of(peer, self.quics.len())]
    }

    pub(super) fn open_connections(&self) -> usize {
        let quics = self.quics.iter();
        quics.map(quinn::Endpoint::open_connections).sum()
    }
}

/// A quinn endpoint at `address` that only dials. Needs a tokio runtime.
///
/// # Errors
/// `Configuration`: no socket can be opened there.
pub(super) fn dial_from(address: SocketAddr) -> Result<quinn::Endpoint> {
    let mut group = Udp::wrap(vec![bind::bind(address)?]).map_err(socket_failed)?;
    endpoint(EndpointConfig::default(), None, group.remove(0))
}

fn endpoint(
    mut config: EndpointConfig,
    server: Option<ServerConfig>,
    socket: Arc<Udp>,
) -> Result<quinn::Endpoint> {
    config
        .max_udp_payload_size(DATAGRAM_LEN_MAX)
        .map_err(|error| Error::bug("invalid maximum datagram size").with_source(error))?;
    let runtime = Arc::new(Drivers(Arc::clone(&socket)));
    quinn::Endpoint::new_with_abstract_socket(config, server, socket, runtime)
        .map_err(socket_failed)
}

fn socket_failed(error: std::io::Error) -> Error {
    let text = format!("cannot use the UDP socket ({error})");
    Error::new(Code::Configuration, text).with_source(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_computer_has_more_sockets() {
        assert_eq!([2, 16, 64, 256].map(socket_count), [2, 8, 16, 16]);
    }
}
