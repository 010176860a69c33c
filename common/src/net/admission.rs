//! Decides which authenticated peers an endpoint talks to, and disconnects those that lose that right.

use super::connection::{Connection, WeakConnection};
use crate::error::{Code, Result};
use crate::identity::{PeerName, Revocations, Role};
use crate::sync::lock;
use crate::version::FeatureLevel;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long a server that was refused for its version is reported, unless it is admitted earlier.
const REPORTED_FOR: Duration = Duration::from_secs(600);

/// The rules that apply to peers with a valid certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Admission {
    /// Revoked certificates are refused.
    pub revocations: Revocations,
    /// Servers that do not support this level are refused. Clients of every release are accepted.
    pub level: Option<FeatureLevel>,
}

impl Admission {
    fn check(&self, connection: &Connection) -> Result<()> {
        self.revocations.check(connection.peer_credential())?;
        self.check_level(connection)
    }

    fn check_level(&self, connection: &Connection) -> Result<()> {
        let peer = connection.peer();
        match (self.level, peer.role) {
            (Some(level), Role::Metaserver | Role::Dataserver) => {
                let server = format_args!("{} {}", peer.role, peer.id());
                connection.peer_build().check_level(server, level)
            }
            _ => Ok(()),
        }
    }
}

/// An endpoint's rules and open connections. One lock covers both, so that no connection slips past a change.
#[derive(Default)]
pub(super) struct Gate(Mutex<State>);

#[derive(Default)]
struct State {
    rules: Admission,
    open: Vec<WeakConnection>,
    /// When and why each server was last refused for its version.
    incompatible: BTreeMap<PeerName, (Instant, String)>,
}

impl Gate {
    /// Checks a new connection. A refused one is closed with the reason.
    pub(super) fn admit(&self, connection: &Connection) -> Result<()> {
        let mut state = lock(&self.0);
        let peer = connection.peer();
        match state.rules.check_level(connection) {
            Ok(()) => state.incompatible.remove(peer),
            Err(error) => state
                .incompatible
                .insert(peer.clone(), (Instant::now(), error.text)),
        };
        if let Err(mut error) = state.rules.check(connection) {
            connection.refuse(&error.text);
            // To a dialler, `WrongRole` would mean that its own certificate is revoked.
            if error.code == Code::WrongRole {
                error.code = Code::Unreachable;
            }
            return Err(error);
        }
        // Pruning only before the list would grow keeps the cost per connection constant.
        if state.open.len() == state.open.capacity() {
            state.open.retain(|known| known.upgrade().is_some());
            let live = state.open.len();
            state.open.reserve(live);
        }
        state.open.push(connection.downgrade());
        Ok(())
    }

    /// Why servers were recently refused for their version.
    pub(super) fn incompatible_servers(&self) -> Vec<String> {
        let mut state = lock(&self.0);
        let refused = &mut state.incompatible;
        refused.retain(|_, (at, _)| at.elapsed() < REPORTED_FOR);
        refused.values().map(|(_, why)| why.clone()).collect()
    }

    /// Whether any open connection passes `test`.
    pub(super) fn any_open(&self, test: impl Fn(&Connection) -> bool) -> bool {
        let state = lock(&self.0);
        let mut open = state.open.iter().filter_map(WeakConnection::upgrade);
        open.any(|connection| !connection.is_closed() && test(&connection))
    }

    /// Closes all open connections. The peers may connect again.
    pub(super) fn close_all(&self, reason: &str) {
        let state = lock(&self.0);
        for connection in state.open.iter().filter_map(WeakConnection::upgrade) {
            connection.close(reason);
        }
    }

    /// Replaces the rules, and closes the connections that the new ones refuse.
    pub(super) fn set(&self, rules: Admission) {
        let mut state = lock(&self.0);
        if state.rules == rules {
            return;
        }
        for connection in state.open.iter().filter_map(WeakConnection::upgrade) {
            if let Err(error) = rules.check(&connection)
                && !connection.is_closed()
            {
                tracing::info!(remote = %connection.remote_address(), "closing a connection: {error}");
                connection.refuse(&error.text);
            }
        }
        state.rules = rules;
    }
}
