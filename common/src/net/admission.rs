//! Decides which authenticated peers an endpoint talks to, and disconnects those that lose that right.

use super::connection::{Connection, WeakConnection};
use crate::error::Result;
use crate::identity::{Revocations, Role};
use crate::version::FeatureLevel;
use std::sync::{Mutex, PoisonError};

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
}

impl Gate {
    /// Checks a new connection. A refused one is closed with the reason.
    pub(super) fn admit(&self, connection: &Connection) -> Result<()> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Err(error) = state.rules.check(connection) {
            connection.refuse(&error.text);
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

    /// Replaces the rules, and closes the connections that the new ones refuse.
    pub(super) fn set(&self, rules: Admission) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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
