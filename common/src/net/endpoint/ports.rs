//! Chooses the port from which to dial.
//!
//! A NAT router or a firewall can keep dropping one flow for as long as packets refresh its entry, so the attempt after
//! a timeout uses a spare port. There are few of those, because each takes an entry too. They stay open: the leader takes
//! a closed port for the death of a client.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The spare ports take turns, so each rests for longer than the 30 s that Linux remembers a flow without replies.
const SPARE_PORTS: u64 = 3;
const TURN: Duration = Duration::from_secs(20);

/// The index of the listening port, or of a client's first one.
pub(super) const USUAL: u64 = 0;

/// The peers that are dialled from a spare port.
#[derive(Default)]
pub(super) struct Ports {
    diverted: HashSet<SocketAddr>,
    since: Option<Instant>,
}

impl Ports {
    /// The index of the port for the next attempt.
    pub(super) fn choose(&mut self, peer: SocketAddr, now: Instant) -> u64 {
        if !self.diverted.contains(&peer) {
            return USUAL;
        }
        let turns = (now - *self.since.get_or_insert(now)).as_secs() / TURN.as_secs();
        1 + turns % SPARE_PORTS
    }

    /// Alternates between the usual port and a spare one, because a firewall may admit only the former.
    pub(super) fn handle_timeout(&mut self, peer: SocketAddr, port: u64) {
        match port {
            USUAL => self.diverted.insert(peer),
            _ => self.diverted.remove(&peer),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_of_timeouts_uses_four_ports_and_affects_no_other_peer() {
        let (mut ports, start, mut used) = (Ports::default(), Instant::now(), Vec::new());
        let [dead, other] = ["10.0.0.1:1", "10.0.0.2:1"].map(|text| text.parse().unwrap());
        for attempt in 0..720 {
            let now = start + Duration::from_secs(5 * attempt);
            let port = ports.choose(dead, now);
            ports.handle_timeout(dead, port);
            assert_ne!(used.last(), Some(&port));
            assert_eq!(ports.choose(other, now), USUAL);
            used.push(port);
        }
        assert_eq!(HashSet::from_iter(used), HashSet::from([0, 1, 2, 3]));
    }
}
