//! Detects dead clients that hold locks, so that waiters need not wait for the lease to expire. This is soft state of
//! the leader.
//!
//! A live client sends a QUIC keep-alive every two seconds, even when it is idle. When a silent client's host reports a
//! closed port, that counts only if the host did not also report it while the client was active. A NAT gateway reports
//! a closed port to every address that its client has not contacted.

use quarry_common::ids::SessionId;
use quarry_common::net::Connection;
use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

/// A client that has been silent this long may be dead.
const SILENT_AFTER: Duration = Duration::from_secs(3);

/// The observable activity of a client's connection.
pub trait ClientConnection {
    /// The number of datagrams received from the client.
    fn datagrams(&self) -> u64;
    /// The client's address.
    fn address(&self) -> SocketAddr;
    /// Whether the client cannot be reached at that address, so that probes of it prove nothing.
    fn is_relayed(&self) -> bool {
        false
    }
}

impl ClientConnection for Connection {
    fn datagrams(&self) -> u64 {
        self.stats().udp_rx.datagrams
    }

    fn address(&self) -> SocketAddr {
        self.remote_address()
    }

    fn is_relayed(&self) -> bool {
        Connection::is_relayed(self)
    }
}

#[derive(Debug)]
struct Client<C> {
    connection: C,
    datagrams: u64,
    heard_at: Instant,
    probe_state: ProbeState,
}

/// How a client's host responds to probes.
#[derive(Clone, Copy, Debug, PartialEq)]
enum ProbeState {
    /// The host has not been probed.
    Unknown,
    /// The host was probed, and has sent no report that is known to be false.
    Credible,
    /// The host reported a closed port. Further traffic from the client proves that report `Wrong`.
    PortClosed,
    Wrong,
}

impl<C: ClientConnection> Client<C> {
    /// Checks for new datagrams from the client.
    fn hear(&mut self, now: Instant) {
        let datagrams = self.connection.datagrams();
        if datagrams != self.datagrams {
            (self.datagrams, self.heard_at) = (datagrams, now);
            self.handle_activity();
        }
    }

    fn handle_activity(&mut self) {
        if self.probe_state == ProbeState::PortClosed {
            self.probe_state = ProbeState::Wrong;
        }
    }
}

/// The clients that hold locks, each with the connection that it used last.
#[derive(Debug)]
pub struct ClientLiveness<C>(HashMap<SessionId, Client<C>>);

impl<C> Default for ClientLiveness<C> {
    fn default() -> ClientLiveness<C> {
        ClientLiveness(HashMap::new())
    }
}

impl<C: ClientConnection> ClientLiveness<C> {
    /// Records a request from a client that holds locks or delegations.
    pub fn handle_spoke(&mut self, session: SessionId, connection: C, now: Instant) {
        let mut client = Client {
            datagrams: connection.datagrams(),
            connection,
            heard_at: now,
            probe_state: ProbeState::Unknown,
        };
        let before = self.0.get(&session);
        let before = before.filter(|old| old.connection.address() == client.connection.address());
        if let Some(before) = before {
            client.probe_state = before.probe_state;
            client.handle_activity();
        }
        self.0.insert(session, client);
    }

    /// Records that a client's host reported a closed port, although the client was recently active.
    pub fn handle_refused(&mut self, session: SessionId, address: SocketAddr, now: Instant) {
        if let Some(client) = self.0.get_mut(&session)
            && client.connection.address() == address
            && client.probe_state != ProbeState::Wrong
        {
            client.hear(now);
            client.probe_state = ProbeState::PortClosed;
        }
    }

    /// Returns the clients that have never been probed, with their addresses, and marks them as probed.
    pub fn unknown(&mut self) -> Vec<(SessionId, SocketAddr)> {
        let clients = self.0.iter_mut();
        let unknown = clients.filter(|(_, client)| {
            client.probe_state == ProbeState::Unknown && !client.connection.is_relayed()
        });
        let ask = |(session, client): (&SessionId, &mut Client<C>)| {
            client.probe_state = ProbeState::Credible;
            (*session, client.connection.address())
        };
        unknown.map(ask).collect()
    }

    /// Whether the client of a session has sent a datagram lately.
    pub(crate) fn is_heard(&mut self, session: SessionId, now: Instant) -> bool {
        self.0.get_mut(&session).is_some_and(|client| {
            client.hear(now);
            now < client.heard_at + SILENT_AFTER
        })
    }

    /// Whether a session is tracked.
    pub(crate) fn contains(&self, session: SessionId) -> bool {
        self.0.contains_key(&session)
    }

    /// Stops tracking a client whose session has ended.
    pub fn handle_left(&mut self, session: SessionId) {
        self.0.remove(&session);
    }

    /// Returns the silent clients and their addresses, except on hosts that have falsely reported a closed port. Call
    /// this every second.
    pub fn silent(&mut self, now: Instant) -> Vec<(SessionId, SocketAddr)> {
        self.0.values_mut().for_each(|client| client.hear(now));
        // A false report about one client discredits the host's reports about all its clients.
        let wrong = self
            .0
            .values()
            .filter(|client| client.probe_state == ProbeState::Wrong);
        let wrong: HashSet<IpAddr> = wrong
            .map(|client| client.connection.address().ip())
            .collect();
        let mut silent = Vec::new();
        for (session, client) in &self.0 {
            let is_silent = now.saturating_duration_since(client.heard_at) >= SILENT_AFTER;
            if is_silent
                && !client.connection.is_relayed()
                && !wrong.contains(&client.connection.address().ip())
            {
                silent.push((*session, client.connection.address()));
            }
        }
        silent
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::rc::Rc;

    /// A connection with a datagram counter and the last octet of its address.
    #[derive(Clone, Default)]
    struct Fake(Rc<Cell<u64>>, u8);

    impl ClientConnection for Fake {
        fn datagrams(&self) -> u64 {
            self.0.get()
        }

        fn address(&self) -> SocketAddr {
            ([127, 0, 0, self.1], 9).into()
        }
    }

    #[test]
    fn a_client_is_suspected_after_three_seconds_of_silence() {
        let (start, mut client_liveness) = (Instant::now(), ClientLiveness::default());
        let (idle, dead) = (Fake::default(), Fake::default());
        client_liveness.handle_spoke(SessionId(1), idle.clone(), start);
        client_liveness.handle_spoke(SessionId(2), dead.clone(), start);
        for second in 0..10 {
            if second % 2 == 0 {
                idle.0.set(second);
            }
            let silent = client_liveness.silent(start + Duration::from_secs(second));
            let expected = match second {
                0..3 => vec![],
                _ => vec![(SessionId(2), dead.address())],
            };
            assert_eq!(silent, expected, "after {second} s");
        }
        client_liveness.handle_left(SessionId(2));
        assert_eq!(client_liveness.silent(start + Duration::from_secs(10)), []);
    }

    #[test]
    fn a_host_that_reported_a_closed_port_for_a_live_client_is_distrusted() {
        let (start, mut client_liveness) = (Instant::now(), ClientLiveness::default());
        let [hidden, dead] = [1, 2].map(|machine| Fake(Rc::default(), machine));
        for (session, client) in [(1, &hidden), (2, &dead)] {
            client_liveness.handle_spoke(SessionId(session), client.clone(), start);
        }
        assert_eq!(client_liveness.unknown().len(), 2);
        assert_eq!(client_liveness.unknown(), [], "once each");
        for session in [1, 2] {
            // Datagrams that arrived before the report do not refute it.
            let client = [&hidden, &dead][session - 1];
            client.0.set(1);
            client_liveness.handle_refused(SessionId(session as u64), client.address(), start);
        }
        hidden.0.set(2);
        assert_eq!(client_liveness.silent(start + Duration::from_secs(2)), []);
        let silent = client_liveness.silent(start + Duration::from_secs(9));
        assert_eq!(silent, [(SessionId(2), dead.address())]);
        // The host stays distrusted while the client keeps its address.
        client_liveness.handle_spoke(SessionId(1), hidden.clone(), start);
        assert_eq!(client_liveness.unknown(), []);
        let silent = client_liveness.silent(start + Duration::from_secs(20));
        assert_eq!(silent, [(SessionId(2), dead.address())]);
    }
}
