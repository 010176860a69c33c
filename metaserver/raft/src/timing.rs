//! Raft's timeouts, derived from two settings: the heartbeat interval and the election timeout.
//!
//! Members may have different settings. Safety depends only on [`OPENRAFT_LEASE`], which every member honours.

use quarry_common::{Code, Error, Result};
use std::time::Duration;

/// Every member refuses votes for at least this long after contact with a leader, whatever its release and settings. A
/// new leader relies on it to know when the cache leases that its predecessor granted have expired.
pub const OPENRAFT_LEASE: Duration = Duration::from_millis(400);

/// A busy follower lags by up to this long in applying entries. If it is elected, it applies them before it serves.
const COMMIT_INTERVAL_MAX: Duration = Duration::from_millis(50);

const HEARTBEAT_INTERVAL_MS_MIN: u64 = 10;
const ELECTION_TIMEOUT_MS_MAX: u64 = 60_000;

/// The heartbeat interval and election timeout of one metaserver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    heartbeat: Duration,
    election: Duration,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            heartbeat: Duration::from_millis(Timing::HEARTBEAT_INTERVAL_MS),
            election: Duration::from_millis(Timing::ELECTION_TIMEOUT_MS),
        }
    }
}

impl Timing {
    /// The default heartbeat interval in milliseconds.
    pub const HEARTBEAT_INTERVAL_MS: u64 = 100;

    /// The default election timeout in milliseconds. It is also the minimum: a shorter one would break the lease that
    /// the other members rely on.
    pub const ELECTION_TIMEOUT_MS: u64 = 700;

    /// Validates the settings `heartbeat_interval_ms` and `election_timeout_ms`.
    ///
    /// # Errors
    /// `Configuration`, with the key and its range.
    pub fn from_millis(heartbeat_interval: u64, election_timeout: u64) -> Result<Timing> {
        let refuse = |text| Err(Error::new(Code::Configuration, text));
        let min = Timing::ELECTION_TIMEOUT_MS;
        if !(min..=ELECTION_TIMEOUT_MS_MAX).contains(&election_timeout) {
            return refuse(format!(
                "election_timeout_ms = {election_timeout} is out of range: expected {min} to {ELECTION_TIMEOUT_MS_MAX}"
            ));
        }
        let max = election_timeout / 3;
        if !(HEARTBEAT_INTERVAL_MS_MIN..=max).contains(&heartbeat_interval) {
            return refuse(format!(
                "heartbeat_interval_ms = {heartbeat_interval} is out of range: expected \
                 {HEARTBEAT_INTERVAL_MS_MIN} to {max}, a third of election_timeout_ms"
            ));
        }
        Ok(Timing {
            heartbeat: Duration::from_millis(heartbeat_interval),
            election: Duration::from_millis(election_timeout),
        })
    }

    /// A timeout that is `millis` by default, and grows with the election timeout.
    fn scaled(self, millis: u64) -> Duration {
        let election = self.election.as_millis() as u64;
        Duration::from_millis(millis * election / Timing::ELECTION_TIMEOUT_MS)
    }

    /// The interval between the leader's heartbeats.
    pub(crate) fn heartbeat(self) -> Duration {
        self.heartbeat
    }

    /// The shortest time between two announcements of the commit index to a follower. It is below the heartbeat
    /// interval, so that the next heartbeat or the one after it carries a withheld index.
    pub(crate) fn commit_interval(self) -> Duration {
        (self.heartbeat / 2).min(COMMIT_INTERVAL_MAX)
    }

    /// After this much silence the leader is replaced. It may only be slow: openraft waits while its disk syncs.
    pub(crate) fn election_timeout(self) -> Duration {
        self.election
    }

    /// How long a member has to answer a heartbeat, apart from the round trip. A late one is sent again.
    pub(crate) fn heartbeat_timeout(self) -> Duration {
        self.scaled(100)
    }

    /// How long a member has to receive and sync entries before they are sent again. A dead member is noticed much
    /// sooner, by the heartbeats.
    pub(crate) fn entries_timeout(self) -> Duration {
        self.scaled(30_000)
    }

    /// openraft's limit on one append call. It exceeds a heartbeat's timeout with the largest allowance.
    pub(crate) fn append_timeout(self) -> Duration {
        self.scaled(1_000)
    }

    /// After this much silence the leader's address is probed.
    pub(crate) fn probe_after(self) -> Duration {
        self.scaled(300)
    }

    /// How long the leader's host has to report a closed port.
    pub(crate) fn probe_timeout(self) -> Duration {
        self.scaled(500)
    }

    /// openraft refuses votes for this long after contact with a leader.
    pub(crate) fn vote_lease(self) -> Duration {
        self.scaled(OPENRAFT_LEASE.as_millis() as u64)
    }

    /// The timeout of a vote request, including the round trip. openraft requires it to be below the lease.
    pub(crate) fn vote_timeout(self) -> Duration {
        self.vote_lease() - Duration::from_millis(1)
    }

    /// Pre-votes are refused for this long after contact with the leader, unless it is known to be dead.
    pub(crate) fn pre_vote_lease(self) -> Duration {
        self.scaled(600)
    }

    /// How long the other voters have to answer a pre-vote, apart from the round trip.
    pub(crate) fn pre_vote_timeout(self) -> Duration {
        self.scaled(200)
    }

    /// The extra delay for each candidate with a lower id, about the length of an election. It avoids split votes.
    pub(crate) fn stagger(self) -> Duration {
        self.scaled(100)
    }

    /// The time allowed for one election, which syncs several busy disks, apart from the round trip.
    pub(crate) fn campaign_timeout(self) -> Duration {
        self.scaled(350)
    }

    /// A leader that has had no reply from a majority for this long redirects its clients, and a connection that has
    /// received nothing for this long is closed. Safety depends on neither: reads and mutations need a majority.
    pub(crate) fn quorum_timeout(self) -> Duration {
        self.scaled(800)
    }

    /// How long a read barrier is retried when a majority does not answer at once.
    pub(crate) fn barrier_timeout(self) -> Duration {
        self.scaled(1_000)
    }

    /// The extension of a timeout for a member at this distance. It is capped, because packet loss can raise the
    /// estimate to many seconds.
    pub(crate) fn allowance(self, round_trip: Duration) -> Duration {
        (2 * round_trip).min(self.election)
    }

    /// If votes cannot arrive in time over this round trip, returns an `election_timeout_ms` that leaves a margin.
    pub(crate) fn needed_for(self, round_trip: Duration) -> Option<u64> {
        let needed = (4 * round_trip.as_millis() as u64).next_multiple_of(500);
        (2 * round_trip > self.election).then_some(needed.min(ELECTION_TIMEOUT_MS_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_valid_setting_shortens_the_lease_that_other_members_rely_on() {
        for election in 0..=ELECTION_TIMEOUT_MS_MAX + 1 {
            let Ok(timing) = Timing::from_millis(election / 3, election) else {
                assert!(!(700..=ELECTION_TIMEOUT_MS_MAX).contains(&election));
                continue;
            };
            assert!(timing.vote_lease() >= OPENRAFT_LEASE);
            assert!(timing.heartbeat() < timing.probe_after());
            assert!(timing.vote_lease() < timing.pre_vote_lease());
            assert!(timing.pre_vote_lease() < timing.election_timeout());
        }
    }

    #[test]
    fn a_setting_out_of_range_is_named() {
        for (heartbeat, election, expected) in [
            (100, 699, "election_timeout_ms = 699"),
            (100, u64::MAX, "expected 700 to 60000"),
            (0, 700, "heartbeat_interval_ms = 0"),
            (234, 700, "expected 10 to 233"),
        ] {
            let error = Timing::from_millis(heartbeat, election).unwrap_err();
            assert!(error.text.contains(expected), "{error}");
        }
    }

    #[test]
    fn the_recommended_election_timeout_suffices() {
        let default = Timing::default();
        assert_eq!(default.needed_for(Duration::from_millis(300)), None);
        for round_trip in [351, 500, 2_000].map(Duration::from_millis) {
            let needed = default.needed_for(round_trip).unwrap();
            let raised = Timing::from_millis(100, needed).unwrap();
            assert!(raised.vote_timeout() > 2 * round_trip);
            assert_eq!(raised.needed_for(round_trip), None);
        }
    }
}
