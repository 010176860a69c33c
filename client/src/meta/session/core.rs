//! Request numbering within a session. Each mutation gets a unique number, and the metaserver's reply cache keeps the
//! replies from `answered_below` on. This module performs no IO and reads no clock.

use quarry_common::ids::{RequestNumber, SessionId};
use std::collections::BTreeSet;

/// The current session and its unanswered requests.
#[derive(Debug, Default)]
pub struct Core {
    session: Option<SessionId>,
    last: u64,
    open: BTreeSet<u64>,
    /// Whether this process must not use the session, because another process may be using it.
    pub is_frozen: bool,
}

/// Identifies one mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The session.
    pub session: SessionId,
    /// The number.
    pub number: RequestNumber,
}

impl Core {
    /// The session, if one is open.
    pub fn session(&self) -> Option<SessionId> {
        self.session
    }

    /// Begins a session that the metaserver has opened.
    pub fn handle_opened(&mut self, session: SessionId) {
        *self = Core {
            session: Some(session),
            is_frozen: self.is_frozen,
            ..Core::default()
        };
    }

    /// Continues the session of another process, frozen.
    pub fn handle_adopted(&mut self, session: SessionId, last: u64) {
        self.handle_opened(session);
        (self.last, self.is_frozen) = (last, true);
    }

    /// The last request number, unless a request is unanswered.
    pub fn last_if_all_answered(&self) -> Option<u64> {
        self.open.is_empty().then_some(self.last)
    }

    /// The session to renew or close.
    pub fn unfrozen_session(&self) -> Option<SessionId> {
        self.session.filter(|_| !self.is_frozen)
    }

    /// Records that a session ended. Returns `false` if it was not the current one.
    pub fn handle_lost(&mut self, session: SessionId) -> bool {
        let current = self.session == Some(session);
        if current {
            *self = Core {
                is_frozen: self.is_frozen,
                ..Core::default()
            };
        }
        current
    }

    /// Allocates a request number, or returns `None` without a session. Fails if the numbers from the oldest unanswered
    /// request to the new one would span more than `span_max`.
    pub fn begin(&mut self, span_max: u64) -> Option<Result<Ticket, Full>> {
        let session = self.session?;
        let oldest = self.open.first().copied().unwrap_or(self.last + 1);
        if self.is_frozen || self.last + 1 - oldest >= span_max {
            return Some(Err(Full));
        }
        self.last += 1;
        self.open.insert(self.last);
        Some(Ok(Ticket {
            session,
            number: RequestNumber(self.last),
        }))
    }

    /// Returns the number below which all requests of the ticket's session have been answered.
    pub fn answered_below(&self, ticket: &Ticket) -> RequestNumber {
        let open = (self.session == Some(ticket.session)).then(|| self.open.first());
        // Nothing is known about a lost session.
        RequestNumber(open.flatten().copied().unwrap_or(1))
    }

    /// Records that a request was answered or abandoned.
    pub fn handle_answered(&mut self, ticket: &Ticket) {
        if self.session == Some(ticket.session) {
            self.open.remove(&ticket.number.0);
        }
    }
}

/// The limit of unanswered requests has been reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Full;

#[cfg(test)]
mod tests {
    use super::*;

    fn core() -> Core {
        let mut core = Core::default();
        core.handle_opened(SessionId(9));
        core
    }

    #[test]
    fn answers_are_kept_until_the_oldest_open_request_has_its_own() {
        let mut core = core();
        let tickets: Vec<Ticket> = (0..3).map(|_| core.begin(10).unwrap().unwrap()).collect();
        core.handle_answered(&tickets[1]);
        let fourth = core.begin(10).unwrap().unwrap();
        assert_eq!(core.answered_below(&fourth), RequestNumber(1));
        core.handle_answered(&tickets[0]);
        let fifth = core.begin(10).unwrap().unwrap();
        assert_eq!(fifth.number, RequestNumber(5));
        for ticket in [tickets[2], fourth, fifth] {
            let below = core.answered_below(&ticket);
            assert_eq!(below, RequestNumber(3), "also of one that is asked again");
        }
    }

    #[test]
    fn the_span_of_open_numbers_is_bounded_even_when_most_are_answered() {
        let mut core = core();
        let first = core.begin(4).unwrap().unwrap();
        for _ in 0..3 {
            let other = core.begin(4).unwrap().unwrap();
            core.handle_answered(&other);
        }
        assert_eq!(core.begin(4), Some(Err(Full)));
        core.handle_answered(&first);
        assert!(core.begin(4).unwrap().is_ok());
    }

    #[test]
    fn a_lost_session_gives_no_numbers_and_stale_events_are_ignored() {
        let mut core = core();
        let old = core.begin(4).unwrap().unwrap();
        assert!(core.handle_lost(SessionId(9)));
        assert_eq!(core.begin(4), None);
        core.handle_opened(SessionId(10));
        for _ in 0..3 {
            let newer = core.begin(4).unwrap().unwrap();
            core.handle_answered(&newer);
        }
        core.handle_answered(&old);
        assert_eq!(core.answered_below(&old), RequestNumber(1));
        assert!(!core.handle_lost(SessionId(9)));
        assert_eq!(core.begin(4).unwrap().unwrap().session, SessionId(10));
    }
}
