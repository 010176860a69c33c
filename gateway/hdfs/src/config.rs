//! The settings of a gateway.

use crate::auth::Network;
use quarry_common::{Code, Error, Result};
use std::net::{Ipv4Addr, SocketAddr};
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
    /// Limits and timeouts.
    pub limits: Limits,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            listen: (Ipv4Addr::LOCALHOST, 8020).into(),
            advertise: None,
            simple: None,
            limits: Limits::default(),
        }
    }
}

/// SIMPLE authentication, which trusts the user name that a client sends. It never yields a superuser.
#[derive(Clone, Debug)]
pub struct Simple {
    /// The networks from which it is accepted.
    pub networks: Vec<Network>,
    /// The ordinary user as whom root, admins and unknown names act. Without one they are refused.
    pub fallback_user: Option<String>,
}

/// Resource limits for one peer and for all together. Start from [`Limits::default`].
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
        Limits {
            connections: 4_096,
            connections_per_address: 1_024,
            calls: 512,
            calls_per_connection: 32,
            request_len: 1 << 20,
            request_memory: 32 << 20,
            response_memory: 128 << 20,
            handshake_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(300),
            stall_timeout: Duration::from_secs(60),
        }
    }
}

impl Limits {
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
