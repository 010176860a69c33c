//! Tickets for short-circuit reads: short-lived, single-use secrets for one chunk file each.

use quarry_common::ids::{ChunkId, DiskId, PoolId};
use quarry_common::limits::{TICKET_LIFE, TICKETS_MAX};
use quarry_common::sync::lock;
use quarry_common::wire::data::ticket::Secret;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Instant;

/// The access that a ticket grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Granted {
    /// The disk.
    pub disk: DiskId,
    /// The pool.
    pub pool: PoolId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The secret that the dataserver sends with the file descriptor, to authenticate itself to the client.
    pub proof: Secret,
}

/// Tickets that are issued and not yet redeemed, at most [`TICKETS_MAX`].
#[derive(Default)]
pub struct Tickets(Mutex<HashMap<Secret, (Granted, Instant)>>);

impl Tickets {
    /// Issues a ticket under `secret`, which must be unguessable. Returns false if too many tickets are outstanding.
    #[must_use]
    pub fn issue(&self, secret: Secret, granted: Granted, now: Instant) -> bool {
        let mut open = lock(&self.0);
        if open.len() >= TICKETS_MAX {
            open.retain(|_, (_, until)| *until > now);
        }
        let fits = open.len() < TICKETS_MAX;
        if fits {
            open.insert(secret, (granted, now + TICKET_LIFE));
        }
        fits
    }

    /// Invalidates all tickets.
    pub fn clear(&self) {
        let mut open = lock(&self.0);
        open.clear();
    }

    /// Consumes a ticket. Returns `None` if it is unknown, already redeemed or expired.
    pub fn redeem(&self, secret: &Secret, now: Instant) -> Option<Granted> {
        let mut open = lock(&self.0);
        let (granted, until) = open.remove(secret)?;
        (until > now).then_some(granted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn granted(chunk: u64) -> Granted {
        Granted {
            disk: DiskId(1),
            pool: PoolId(1),
            chunk: ChunkId(chunk),
            proof: [7; 16],
        }
    }

    fn secret(number: usize) -> Secret {
        (number as u128).to_be_bytes()
    }

    #[test]
    fn a_ticket_is_valid_once_and_only_for_its_chunk() {
        let (tickets, now) = (Tickets::default(), Instant::now());
        assert!(tickets.issue(secret(1), granted(1), now));
        assert!(tickets.issue(secret(2), granted(2), now));
        assert_eq!(tickets.redeem(&secret(3), now), None);
        assert_eq!(tickets.redeem(&secret(2), now), Some(granted(2)));
        assert_eq!(tickets.redeem(&secret(2), now), None);
        assert_eq!(tickets.redeem(&secret(1), now), Some(granted(1)));
    }

    #[test]
    fn a_cancelled_ticket_is_refused() {
        let (tickets, now) = (Tickets::default(), Instant::now());
        assert!(tickets.issue(secret(1), granted(1), now));
        tickets.clear();
        assert_eq!(tickets.redeem(&secret(1), now), None);
    }

    #[test]
    fn an_old_ticket_is_refused() {
        let (tickets, now) = (Tickets::default(), Instant::now());
        assert!(tickets.issue(secret(1), granted(1), now));
        assert!(tickets.issue(secret(2), granted(2), now));
        let just = now + TICKET_LIFE - Duration::from_millis(1);
        assert_eq!(tickets.redeem(&secret(1), just), Some(granted(1)));
        assert_eq!(tickets.redeem(&secret(2), now + TICKET_LIFE), None);
    }

    #[test]
    fn tickets_are_bounded_and_expired_ones_are_evicted() {
        let (tickets, now) = (Tickets::default(), Instant::now());
        for number in 0..TICKETS_MAX {
            assert!(tickets.issue(secret(number), granted(1), now));
        }
        assert!(!tickets.issue(secret(TICKETS_MAX), granted(1), now));
        assert_eq!(tickets.redeem(&secret(TICKETS_MAX), now), None);
        assert!(tickets.redeem(&secret(0), now).is_some());
        assert!(tickets.issue(secret(TICKETS_MAX), granted(1), now));
        let later = now + TICKET_LIFE;
        assert!(tickets.issue(secret(TICKETS_MAX + 1), granted(2), later));
        assert_eq!(tickets.0.lock().unwrap().len(), 1);
    }
}
