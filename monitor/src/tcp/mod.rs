//! Accepts TCP connections, within limits on their number.

mod slots;
#[doc(hidden)]
pub mod socket;
#[doc(hidden)]
pub mod stall;

pub use slots::Slot;

use quarry_common::{Code, Error, Result};
use rustix::io::Errno;
use rustix::net::sockopt;
use slots::Slots;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// The tasks of a job connect at the same moment.
const BACKLOG: i32 = 4_096;

/// The pause after a failed `accept`, which usually means that no file descriptor is left.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// A flood must not fill the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Opens a non-blocking listener. The IPv6 wildcard accepts IPv4 too, and only IPv4 on a host without IPv6.
pub(crate) fn listen(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let is_wildcard = address.ip() == Ipv6Addr::UNSPECIFIED;
    let open = || -> io::Result<std::net::TcpListener> {
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        if is_wildcard {
            sockopt::set_ipv6_v6only(&socket, false)?;
        }
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        // `TcpSocket::listen` would need a runtime.
        rustix::net::listen(&socket, BACKLOG)?;
        Ok(socket.as_fd().try_clone_to_owned()?.into())
    };
    open().or_else(|error| match Errno::from_io_error(&error) {
        Some(Errno::AFNOSUPPORT | Errno::PROTONOSUPPORT | Errno::ADDRNOTAVAIL) if is_wildcard => {
            listen((Ipv4Addr::UNSPECIFIED, address.port()).into())
        }
        _ => Err(error),
    })
}

/// Binds `address`. Returns the listener and its address, with the port that the kernel chose for port 0.
///
/// # Errors
/// `Configuration`, with the remedy.
pub fn bind(address: SocketAddr) -> Result<(TcpListener, SocketAddr)> {
    let bind = || -> io::Result<_> {
        let listener = TcpListener::from_std(listen(address)?)?;
        let bound = listener.local_addr()?;
        Ok((listener, bound))
    };
    bind().map_err(|error| {
        let text = format!("cannot listen on {address}: {error}; choose another address or port");
        Error::new(Code::Configuration, text)
    })
}

/// A listener that closes the connections for which it has no [`Slot`].
#[derive(Debug)]
pub struct Acceptor {
    listener: TcpListener,
    slots: Arc<Slots>,
    warned_at: Option<Instant>,
}

impl Acceptor {
    /// Admits `total_max` connections, and `per_address_max` from one IP address.
    pub fn new(listener: TcpListener, total_max: usize, per_address_max: usize) -> Acceptor {
        Acceptor {
            listener,
            slots: Slots::new(total_max, per_address_max),
            warned_at: None,
        }
    }

    /// Waits for the next connection that is within the limits. Cancel-safe.
    pub async fn accept(&mut self) -> (TcpStream, SocketAddr, Slot) {
        loop {
            let problem = match self.listener.accept().await {
                Ok((stream, peer)) => {
                    let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
                    if let Some(slot) = self.slots.take(peer.ip()) {
                        return (stream, peer, slot);
                    }
                    format!(
                        "{peer} exceeds the limit of {} connections, or {} for each address",
                        self.slots.total_max, self.slots.per_address_max
                    )
                }
                Err(error) => {
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                    error.to_string()
                }
            };
            if self
                .warned_at
                .is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
            {
                let port = self
                    .listener
                    .local_addr()
                    .map_or(0, |address| address.port());
                tracing::warn!(port, "refusing connections: {problem}");
                self.warned_at = Some(Instant::now());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ipv6_wildcard_accepts_ipv4() {
        let listener = listen((Ipv6Addr::UNSPECIFIED, 0).into()).unwrap();
        let port = listener.local_addr().unwrap().port();
        std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
    }
}
