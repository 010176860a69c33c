//! The settings and limits of a gateway.

use crate::tls::TlsFiles;
use quarry_common::{Code, Error, Result};
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

/// The TCP port that NBD clients use if an address has none.
pub const PORT: u16 = 10_809;

/// The default of [`Config::attach_timeout`]. It outlasts the lock of a gateway that was killed.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

/// The limit on connections, each of which serves one volume.
pub(crate) const CONNECTIONS_MAX: usize = 1_024;

/// The limit on TCP connections from one address, if the gateway admits other machines.
pub(crate) const CONNECTIONS_PER_ADDRESS_MAX: usize = 256;

/// The memory for the data of all requests in flight. Further requests wait.
pub(crate) const MEMORY_MAX: u32 = 512 << 20;

/// The part of that memory that one connection can use: two of the longest requests.
pub(crate) const CONNECTION_MEMORY_MAX: u32 = 64 << 20;

/// The limit on one connection's requests in flight. The Linux client sends up to 128.
pub(crate) const CONNECTION_REQUESTS_MAX: u32 = 256;

/// How long a new connection may take for the greeting and its TLS handshake.
pub(crate) const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a peer may be silent during the handshake or within a message. An attached client may be idle for ever.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Where a gateway listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Listen {
    /// A TCP address. Without TLS it must be a loopback address.
    Tcp(SocketAddr),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

impl fmt::Display for Listen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Listen::Tcp(address) => write!(f, "{address}"),
            Listen::Unix(path) => write!(f, "{}", path.display()),
        }
    }
}

/// The settings of a gateway. Start from [`Config::default`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// Where to listen. Default: `127.0.0.1:10809`.
    pub listen: Listen,
    /// Requires TLS and a client certificate on every connection. Default: no TLS.
    pub tls: Option<TlsFiles>,
    /// Exports every volume read-only, which takes no lock. Default: off.
    pub read_only: bool,
    /// Makes every change durable before it is acknowledged. Default: off.
    pub write_through: bool,
    /// How long a client waits for a volume that has another writer. Default: 10 s.
    pub attach_timeout: Duration,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            listen: Listen::Tcp((Ipv4Addr::LOCALHOST, PORT).into()),
            tls: None,
            read_only: false,
            write_through: false,
            attach_timeout: ATTACH_TIMEOUT,
        }
    }
}

impl Config {
    /// Checks the settings and the TLS files, without contacting the cluster.
    ///
    /// # Errors
    /// `Configuration` for unusable TLS files, or for an address that other machines could reach without TLS.
    pub fn check(&self) -> Result<()> {
        match (&self.tls, &self.listen) {
            (Some(files), _) => files.server_config().map(drop),
            (None, Listen::Tcp(address)) if !address.ip().to_canonical().is_loopback() => {
                let text = format!(
                    "cannot listen on {address} without TLS, because anyone who reaches it could read and \
                     change volumes: use a Unix socket or a loopback address, or pass --tls-cert, --tls-key \
                     and --tls-client-ca"
                );
                Err(Error::new(Code::Configuration, text))
            }
            (None, _) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_addresses_are_served_without_tls() {
        let check = |address: &str| {
            let config = Config {
                listen: Listen::Tcp(address.parse().unwrap()),
                ..Config::default()
            };
            config.check().map_err(|error| error.code)
        };
        for address in ["127.0.0.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
            assert_eq!(check(address), Ok(()), "{address}");
        }
        for address in ["0.0.0.0:1", "[::]:1", "192.0.2.1:1"] {
            assert_eq!(check(address), Err(Code::Configuration), "{address}");
        }
    }
}
