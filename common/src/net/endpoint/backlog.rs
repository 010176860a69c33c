//! Bounds the handshakes in progress, so that a burst of clients neither stalls a server nor aborts its own handshakes.
//!
//! Servers go first, because elections and heartbeats wait for them. A dialer's role is unknown before the handshake, so a
//! server states it in its first connection id. The claim is not authenticated, and grants nothing else.

use crate::computer::Computer;
use quinn::ConnectionId;
use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::{Duration, Instant};
use tokio::task::AbortHandle;

/// A handshake that takes this long has probably been abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(2);

/// The start of the first connection id of a server.
const OF_SERVER: [u8; 4] = *b"srv1";

/// The limit on handshakes that run or wait for their turn.
pub(super) fn handshakes_max(computer: Computer) -> usize {
    1_024 * computer.scale()
}

/// A first destination connection id that marks the dialer as a server.
pub(super) fn id_of_server() -> ConnectionId {
    ConnectionId::new(&[&OF_SERVER[..], &rand::random::<[u8; 16]>()].concat())
}

pub(super) fn is_of_server(first_id: &[u8]) -> bool {
    first_id.starts_with(&OF_SERVER)
}

struct Handshake {
    task: AbortHandle,
    from: IpAddr,
    begun: Instant,
}

/// The latest handshakes, oldest first.
pub(super) struct Backlog {
    handshakes: VecDeque<Handshake>,
    limit: usize,
}

impl Backlog {
    pub(super) fn new(limit: usize) -> Backlog {
        Backlog {
            handshakes: VecDeque::new(),
            limit,
        }
    }

    /// Returns whether another handshake may begin. That may abort the oldest.
    pub(super) fn admit(&mut self, from: IpAddr, is_server: bool, now: Instant) -> bool {
        if self.handshakes.len() >= self.limit {
            self.handshakes.retain(|other| !other.task.is_finished());
        }
        if self.handshakes.len() < self.limit {
            return true;
        }
        let oldest = &self.handshakes[0];
        let count = |host| {
            self.handshakes
                .iter()
                .filter(|other| other.from == host)
                .count()
        };
        let yields = is_server
            || now.saturating_duration_since(oldest.begun) >= ABANDONED_AFTER
            // A few hosts must not keep all others out.
            || count(oldest.from) > count(from) + self.limit / 64;
        if yields {
            oldest.task.abort();
            self.handshakes.pop_front();
        }
        yields
    }

    /// Adds a handshake that was admitted.
    pub(super) fn push(&mut self, task: AbortHandle, from: IpAddr, begun: Instant) {
        self.handshakes.push_back(Handshake { task, from, begun });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    fn host(number: u32) -> IpAddr {
        Ipv4Addr::from_bits(number).into()
    }

    /// Begins a handshake that never ends, if it is admitted.
    fn begin(backlog: &mut Backlog, from: u32, is_server: bool, now: Instant) -> bool {
        let is_admitted = backlog.admit(host(from), is_server, now);
        if is_admitted {
            let task = tokio::spawn(std::future::pending::<()>());
            backlog.push(task.abort_handle(), host(from), now);
        }
        is_admitted
    }

    #[tokio::test]
    async fn a_burst_of_clients_aborts_no_handshake_and_keeps_no_server_out() {
        for (computer, expected) in [(Computer::SMALL, 1_024), (Computer::LARGE, 5_000)] {
            let (mut backlog, now) = (Backlog::new(handshakes_max(computer)), Instant::now());
            let admitted = (0..5_000).filter(|from| begin(&mut backlog, *from, false, now));
            assert_eq!(admitted.count(), expected);
            assert!(begin(
                &mut backlog,
                5_000,
                is_of_server(&id_of_server()),
                now
            ));
            assert!(begin(&mut backlog, 5_001, false, now + ABANDONED_AFTER));
            assert!(backlog.handshakes.len() <= backlog.limit);
        }
    }

    #[tokio::test]
    async fn one_host_cannot_keep_another_out() {
        let (mut backlog, now) = (Backlog::new(64), Instant::now());
        while begin(&mut backlog, 1, false, now) {}
        assert!(begin(&mut backlog, 2, false, now));
    }

    #[tokio::test]
    async fn finished_handshakes_do_not_displace_a_slow_one() {
        let (mut backlog, now) = (Backlog::new(2), Instant::now());
        assert!(begin(&mut backlog, 0, false, now));
        for from in 1..10 {
            assert!(backlog.admit(host(from), false, now));
            let task = tokio::spawn(async {});
            backlog.push(task.abort_handle(), host(from), now);
            task.await.unwrap();
        }
        assert_eq!(backlog.handshakes[0].from, host(0));
    }
}
