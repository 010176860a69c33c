//! The settings of a gateway.

use crate::auth::Network;
use crate::auth::kerberos::Principal;
use crate::sasl::Protection;
use quarry_common::computer::Computer;
use quarry_common::{Code, Error, Result};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

/// The settings of a gateway. Start from [`Config::default`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The address for both IPC and data transfer. Default: `127.0.0.1:8020`.
    pub listen: SocketAddr,
    /// The `HOST` or `HOST:PORT` at which clients reach this gateway. Default: the listen address, or for a wildcard
    /// the local address that faces the metaservers.
    pub advertise: Option<String>,
    /// Allows SIMPLE authentication. Default: only tokens are accepted.
    pub simple: Option<Simple>,
    /// Lets SIMPLE clients act as a subtree superuser. Default: they are treated like those that name an admin.
    pub simple_superusers: bool,
    /// Allows Kerberos authentication. Default: off.
    pub kerberos: Option<Kerberos>,
    /// The levels that clients may choose, for both calls and data. Default: authentication.
    pub protection: Vec<Protection>,
    /// How long a token of a Kerberos client lasts without a renewal. Default: one day.
    pub token_renew_interval: Duration,
    /// How long deleted entries stay in the trash. Default: clients decide whether to use it, and nothing empties it.
    pub trash_interval: Option<Duration>,
    /// Serves WebHDFS. Default: off.
    pub web: Option<Web>,
    /// Limits and timeouts.
    pub limits: Limits,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            listen: (Ipv4Addr::LOCALHOST, 8020).into(),
            advertise: None,
            simple: None,
            simple_superusers: false,
            kerberos: None,
            protection: vec![Protection::Authentication],
            token_renew_interval: Duration::from_secs(86_400),
            trash_interval: None,
            web: None,
            limits: Limits::default(),
        }
    }
}

impl Config {
    pub(crate) fn allows_plain(&self) -> bool {
        self.protection.contains(&Protection::Authentication)
    }

    pub(crate) fn requires_privacy(&self) -> bool {
        self.protection
            .iter()
            .all(|level| *level == Protection::Privacy)
    }

    /// Whether clients are expected to start data connections with a handshake.
    pub(crate) fn is_secured(&self) -> bool {
        self.kerberos.is_some() || self.protection != [Protection::Authentication]
    }

    pub(crate) fn check(&self) -> Result<()> {
        let is_exposed = |web: &Web| web.tls.is_none() && !web.listen.ip().is_loopback();
        let text = if self.protection.is_empty() {
            "at least one level of protection must be allowed"
        } else if self.simple.is_some() && !self.allows_plain() {
            "SIMPLE connections cannot be protected: omit --simple, or add authentication to --protection"
        } else if self.web.as_ref().is_some_and(is_exposed) && !self.allows_plain() {
            "this protection needs TLS for WebHDFS: add --tls-cert and --tls-key"
        } else if self.token_renew_interval < Duration::from_secs(1) {
            "the renew interval of tokens must be at least a second"
        } else {
            return self.limits.check();
        };
        Err(Error::new(Code::Configuration, text))
    }
}

/// The gateway's identity in Kerberos.
#[derive(Clone, Debug)]
pub struct Kerberos {
    /// A file with the keys of `principal`, and for WebHDFS those of `HTTP/HOST`.
    pub keytab: PathBuf,
    /// The principal for which IPC clients get a ticket.
    pub principal: Principal,
}

/// The listener for WebHDFS.
#[derive(Clone, Debug)]
pub struct Web {
    /// The address on which WebHDFS listens.
    pub listen: SocketAddr,
    /// PEM files with a certificate chain and its key, for HTTPS.
    pub tls: Option<(PathBuf, PathBuf)>,
}

/// SIMPLE authentication, which trusts the user name that a client sends. It never yields an admin.
#[derive(Clone, Debug)]
pub struct Simple {
    /// The networks from which it is accepted.
    pub networks: Vec<Network>,
    /// The ordinary user as whom root, admins and unknown names act. Without one they are refused.
    pub fallback_user: Option<String>,
}

/// Resource limits for one peer and for all together. Start from [`Limits::default`].
///
/// On a large computer, the defaults for all together are up to eight times those given here.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Limits {
    /// Open connections of both protocols. Default: 4,096.
    pub connections: usize,
    /// Open connections from one IP address, which all tasks of a worker share. Default: 1,024.
    pub connections_per_address: usize,
    /// Calls that execute at once. Further ones wait. Default: 512.
    pub calls: usize,
    /// Calls of one connection that execute, or whose response is unsent. Default: 32.
    pub calls_per_connection: usize,
    /// The longest request in bytes. A connection can have twice as much in flight. Default: 1 MiB.
    pub request_len: u32,
    /// Bytes of all requests above 16 KiB that are in flight. Further ones wait. Default: 32 MiB.
    pub request_memory: u32,
    /// Bytes of all unsent responses above 16 KiB. Further ones become a retriable error. Default: 128 MiB.
    pub response_memory: u32,
    /// How long a new connection may take to authenticate. Default: 10 s.
    pub handshake_timeout: Duration,
    /// How long an unused connection stays open. Default: 5 min.
    pub idle_timeout: Duration,
    /// How long a peer may take to send or receive one message. Default: 60 s.
    pub stall_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits::of(Computer::current())
    }
}

impl Limits {
    fn of(computer: Computer) -> Limits {
        let scale = computer.scale();
        Limits {
            connections: 4_096 * scale,
            connections_per_address: 1_024,
            calls: 512 * scale,
            calls_per_connection: 32,
            request_len: 1 << 20,
            request_memory: (32 << 20) * scale as u32,
            response_memory: (128 << 20) * scale as u32,
            handshake_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(300),
            stall_timeout: Duration::from_secs(60),
        }
    }

    pub(crate) fn check(&self) -> Result<()> {
        let counts = [
            ("connections", self.connections),
            ("connections_per_address", self.connections_per_address),
            ("calls", self.calls),
            ("calls_per_connection", self.calls_per_connection),
            ("request_len", self.request_len as usize),
            ("request_memory", self.request_memory as usize),
            ("response_memory", self.response_memory as usize),
        ];
        let is_invalid = |(_, value): &(&str, usize)| !(1..=1 << 30).contains(value);
        match counts.into_iter().find(is_invalid) {
            Some((name, value)) => Err(Error::new(
                Code::Configuration,
                format!("invalid limit {name} = {value}: expected a number from 1 to 2^30"),
            )),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limits_follow_the_machine() {
        let of = |computer| {
            let limits = Limits::of(computer);
            limits.check().unwrap();
            (limits.connections, limits.calls, limits.response_memory)
        };
        assert_eq!(of(Computer::SMALL), (4_096, 512, 128 << 20));
        assert_eq!(of(Computer::LARGE), (32_768, 4_096, 1 << 30));
    }
}
