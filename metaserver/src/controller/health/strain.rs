//! Notices that the computers are short of CPU. Silence then means less, and substitutes would only add to the load.

use super::Health;
use quarry_common::ids::ServerId;
use quarry_common::limits::HEARTBEAT_EVERY;
use std::time::{Duration, Instant};

/// A heartbeat that is this late is a sign of strain, if a third of the dataservers, and at least two, have sent one.
const LATE_BY: Duration = Duration::from_millis(300);

/// How long a sign of strain counts.
const COUNTS_FOR: Duration = Duration::from_secs(20);

/// The factor by which strain prolongs the silence after which a dataserver is down.
const TIMEOUT_FACTOR: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct Strain {
    noticed_at: Option<Instant>,
    /// The dataservers with a recent late heartbeat.
    late: Vec<(ServerId, Instant)>,
}

impl Health {
    /// Records that servers which are alive respond late.
    pub(crate) fn handle_strain(&mut self, now: Instant) {
        self.strain.noticed_at = Some(now);
    }

    /// Checks the time of a heartbeat, before it is recorded.
    pub(crate) fn time_heartbeat(&mut self, server: ServerId, now: Instant) {
        if self.has_heard(server)
            && (HEARTBEAT_EVERY + LATE_BY..self.down_after(now))
                .contains(&self.silence(server, now))
        {
            let late = &mut self.strain.late;
            late.retain(|(other, at)| *other != server && now < *at + COUNTS_FOR / 4);
            late.push((server, now));
            if late.len() >= 2.max(self.heard.len() / 3) {
                self.handle_strain(now);
            }
        }
    }

    pub(crate) fn is_strained(&self, now: Instant) -> bool {
        self.strain
            .noticed_at
            .is_some_and(|at| now < at + COUNTS_FOR)
    }

    /// The silence after which a dataserver is down.
    pub(super) fn down_after(&self, now: Instant) -> Duration {
        let factor = if self.is_strained(now) { TIMEOUT_FACTOR } else { 1 };
        self.timeouts.down_after.saturating_mul(factor)
    }
}
