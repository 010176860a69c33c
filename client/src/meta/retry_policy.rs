//! Decides whether, where and when a failed metaserver request is retried. It does no IO.
//!
//! Retrying a mutation is safe, because the leader's reply cache deduplicates it by session and request
//! number. Giving up needs care: once any attempt may have been executed, the request is *in doubt*, and
//! only a reply from the leader settles it. A mutation that ends in doubt fails with `UnknownOutcome`.

use crate::transport::Peer;
use quarry_common::error::{Code, Error};
use quarry_common::ids::ServerId;
use quarry_common::retry::redirect_target;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The timeout of one attempt, after which a partitioned leader is abandoned.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout doubles up to this with each attempt that uses it up, because a commit on slow disks can take longer.
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(20);

/// An attempt gets at least this long, even just before the deadline.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_millis(100);

/// How long to retry if no metaserver has ever replied and all of them refuse connections. A restarting
/// server is back by then, and a user with a stopped cluster or an outdated client file need not wait for
/// the deadline. Timeouts do not count as refusals, because packets may be lost.
const REFUSED_TIMEOUT: Duration = Duration::from_secs(15);

/// An `Unreachable` error within this time counts as a refused connection. So does an attempt that joins a handshake
/// just before its timeout, but slow attempts precede that one.
const REFUSED_WITHIN: Duration = Duration::from_secs(1);

/// The limit on [`load_pause`].
const LOAD_PAUSE_MAX: Duration = Duration::from_secs(5);

/// The least pause before a client that has `waited` for a leader asks again, when the last reply took `reply_time`.
///
/// Thousands of clients that poll at a fixed rate would overload the metaservers, and prolong the wait. Slow replies are
/// the sign of that. A refused handshake counts as `Duration::MAX`.
pub fn load_pause(reply_time: Duration, waited: Duration) -> Duration {
    reply_time
        .saturating_mul(8)
        .min(waited / 2)
        .min(LOAD_PAUSE_MAX)
}

/// Whether repeating the request, here or at another metaserver, may succeed. Any other error in a reply
/// is the request's result, and the reply cache would return it again.
pub fn is_retryable(code: Code) -> bool {
    matches!(
        code,
        Code::Disconnected
            | Code::NotLeader
            | Code::Overloaded
            | Code::Stopping
            | Code::Unreachable
            | Code::OtherServer
            | Code::DamagedOnTheWay
    )
}

/// One failed attempt.
pub struct Attempt<'a> {
    pub server: ServerId,
    pub error: &'a Error,
    /// Whether the error came in a reply, rather than from the transport.
    pub replied: bool,
    pub sent_at: Instant,
    pub duration: Duration,
    pub is_mutation: bool,
}

/// The result of [`RetryPolicy::handle_failure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The error is permanent.
    Fail(Failure),
    /// The error is transient. [`RetryPolicy::next_step`] says whether there is time for another attempt.
    Retry {
        /// Whether to move on to the redirect's target or to the next server.
        switch_server: bool,
    },
}

/// The result of [`RetryPolicy::next_step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    RetryNow,
    BackOff,
    GiveUp(Failure),
}

/// How a request fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The code that the caller gets.
    pub code: Code,
    pub reason: Reason,
}

/// Why a request fails, which determines the error message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The last error is permanent.
    Permanent,
    /// The last error is a permanent transport error, but an earlier attempt may have applied the mutation.
    InDoubt,
    /// No metaserver passed the handshake, and a different server responded at the last address.
    WrongServer,
    /// Time ran out, and no attempt was executed.
    Refused,
    /// Time ran out while metaservers replied, but none as the leader.
    NoLeader,
    /// Time ran out otherwise.
    NoReply,
}

/// The retry state of one request.
pub struct RetryPolicy {
    started_at: Instant,
    deadline: Instant,
    attempts: usize,
    attempt_timeout: Duration,
    /// The code of the last transient error.
    last_code: Code,
    is_mutation: bool,
    /// Whether any attempt may have been executed.
    in_doubt: bool,
    /// Consecutive attempts whose connection was refused or whose handshake failed.
    refusals: usize,
    /// When those refusals began.
    refused_since: Instant,
    /// Whether [`REFUSED_TIMEOUT`] applies.
    all_refuse: bool,
    /// Servers with which the handshake failed, on either side, and the reason.
    rejected: BTreeMap<ServerId, String>,
    /// Servers that replied to their latest attempt, though not with a result.
    responsive: BTreeSet<ServerId>,
    /// The leader that the latest reply named.
    named_leader: Option<Peer>,
    /// The time of the fastest reply since the last pause, for [`load_pause`].
    reply_time: Option<Duration>,
}

impl RetryPolicy {
    pub fn new(now: Instant, deadline: Instant) -> RetryPolicy {
        RetryPolicy {
            started_at: now,
            deadline,
            attempts: 0,
            attempt_timeout: ATTEMPT_TIMEOUT,
            last_code: Code::Unreachable,
            is_mutation: false,
            in_doubt: false,
            refusals: 0,
            refused_since: now,
            all_refuse: false,
            rejected: BTreeMap::new(),
            responsive: BTreeSet::new(),
            reply_time: None,
            named_leader: None,
        }
    }

    /// The timeout for an attempt that starts at `now`.
    pub fn attempt_timeout(&self, now: Instant) -> Duration {
        let left = self.deadline.saturating_duration_since(now);
        left.clamp(ATTEMPT_TIMEOUT_MIN, self.attempt_timeout)
    }

    /// Records a failed attempt. `servers` are the known metaservers, and `ever_reached` says whether any of
    /// them has replied to any request of this client.
    pub fn handle_failure(
        &mut self,
        attempt: &Attempt<'_>,
        servers: &[Peer],
        ever_reached: bool,
    ) -> Decision {
        let code = attempt.error.code;
        // If the cluster was reached before, the address may have been reassigned, and the map will say so.
        let wrong_server = code == Code::OtherServer && !ever_reached;
        let rejected = !attempt.replied && (code == Code::Configuration || wrong_server);
        let is_permanent = if rejected {
            self.rejected
                .insert(attempt.server, attempt.error.text.clone());
            servers
                .iter()
                .all(|peer| self.rejected.contains_key(&peer.server))
        } else {
            !is_retryable(code)
        };
        if is_permanent {
            let (code, reason) = if !attempt.replied && self.in_doubt && attempt.is_mutation {
                (Code::UnknownOutcome, Reason::InDoubt)
            } else if wrong_server {
                (code, Reason::WrongServer)
            } else {
                (code, Reason::Permanent)
            };
            return Decision::Fail(Failure { code, reason });
        }

        self.attempts += 1;
        if attempt.duration >= self.attempt_timeout {
            self.attempt_timeout = ATTEMPT_TIMEOUT_MAX.min(2 * self.attempt_timeout);
        }
        self.last_code = code;
        if attempt.replied {
            self.named_leader = redirect_target(attempt.error);
        }
        self.is_mutation = attempt.is_mutation;
        if attempt.replied {
            self.responsive.insert(attempt.server)
        } else {
            self.responsive.remove(&attempt.server)
        };
        let reply_time = match (attempt.replied, code) {
            (true, Code::NotLeader) => Some(attempt.duration),
            (false, Code::Overloaded) => Some(Duration::MAX),
            _ => None,
        };
        self.reply_time = self.reply_time.into_iter().chain(reply_time).min();
        // Only a failed handshake and `Overloaded` prove that nothing was executed. In particular, a leader
        // that loses its term replies `NotLeader` to a proposal that may still commit.
        self.in_doubt |= !rejected && code != Code::Overloaded;
        let refused = rejected || (code == Code::Unreachable && attempt.duration < REFUSED_WITHIN);
        if refused {
            self.refusals += 1
        } else {
            (self.refusals, self.refused_since) = (0, attempt.sent_at + attempt.duration)
        }
        self.all_refuse = !ever_reached && self.refusals >= servers.len();
        Decision::Retry {
            switch_server: code != Code::Overloaded,
        }
    }

    /// The step after [`Decision::Retry`]. `server_count` includes a server that the redirect added.
    pub fn next_step(&self, now: Instant, server_count: usize) -> Step {
        if now >= self.give_up_at() {
            return Step::GiveUp(self.timed_out());
        }
        // Try every server once without a pause, then give an election time to finish.
        if self.attempts.is_multiple_of(server_count) || self.last_code == Code::Overloaded {
            Step::BackOff
        } else {
            Step::RetryNow
        }
    }

    /// The [`load_pause`] for a [`Step::BackOff`].
    pub fn take_load_pause(&mut self, now: Instant) -> Duration {
        let reply_time = self.reply_time.take().unwrap_or_default();
        let left = self.give_up_at().saturating_duration_since(now);
        load_pause(reply_time, now - self.started_at).min(left / 2)
    }

    fn timed_out(&self) -> Failure {
        let code = match (self.in_doubt, self.is_mutation) {
            (false, _) => self.last_code,
            (true, true) => Code::UnknownOutcome,
            (true, false) => Code::Unreachable,
        };
        let reason = match (self.in_doubt, self.is_leaderless()) {
            (false, _) => Reason::Refused,
            (true, true) => Reason::NoLeader,
            (true, false) => Reason::NoReply,
        };
        Failure { code, reason }
    }

    pub fn started_at(&self) -> Instant {
        self.started_at
    }

    /// When retries end, given the failures so far.
    pub fn give_up_at(&self) -> Instant {
        if self.all_refuse {
            self.deadline.min(self.refused_since + REFUSED_TIMEOUT)
        } else {
            self.deadline
        }
    }

    /// Whether some metaservers respond, but none as the leader.
    pub fn is_leaderless(&self) -> bool {
        self.last_code != Code::Overloaded && !self.responsive.is_empty()
    }

    /// The leader, if only its followers respond.
    pub fn unreachable_leader(&self) -> Option<&Peer> {
        self.named_leader
            .as_ref()
            .filter(|leader| self.is_leaderless() && !self.responsive.contains(&leader.server))
    }

    /// The number of attempts that failed with a transient error.
    pub fn attempts(&self) -> usize {
        self.attempts
    }

    /// The servers with which the handshake failed, and the reasons.
    pub fn rejected(&self) -> &BTreeMap<ServerId, String> {
        &self.rejected
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Code::*;
    use Event::*;

    const DEADLINE: Duration = Duration::from_secs(60);

    /// How an attempt fails.
    #[derive(Clone, Copy, Debug)]
    enum Event {
        /// A reply with this error.
        Reply(Code),
        /// A transport error, immediately.
        Fast(Code),
        /// A transport error, after a timeout.
        Slow(Code),
    }

    /// A request to three metaservers, which are tried in turn.
    struct Request {
        policy: RetryPolicy,
        /// The decision after each event.
        decisions: Vec<Decision>,
    }

    impl Request {
        fn after(events: &[Event], is_mutation: bool, ever_reached: bool) -> Request {
            let servers = [1, 2, 3].map(|id| Peer::from((ServerId(id), "m:7410")));
            let start = Instant::now();
            let mut policy = RetryPolicy::new(start, start + DEADLINE);
            let mut decisions = Vec::new();
            for (event, peer) in events.iter().zip(servers.iter().cycle()) {
                let (code, replied, duration) = match *event {
                    Reply(code) => (code, true, Duration::ZERO),
                    Fast(code) => (code, false, Duration::ZERO),
                    Slow(code) => (code, false, REFUSED_WITHIN),
                };
                let attempt = Attempt {
                    server: peer.server,
                    error: &Error::new(code, "failed"),
                    replied,
                    sent_at: start,
                    duration,
                    is_mutation,
                };
                decisions.push(policy.handle_failure(&attempt, &servers, ever_reached));
            }
            Request { policy, decisions }
        }

        fn step_at(&self, elapsed: Duration) -> Step {
            self.policy.next_step(self.policy.started_at + elapsed, 3)
        }
    }

    #[test]
    fn permanent_errors_end_the_request() {
        use Reason::*;
        type Outcome = (Code, Reason);
        let same = |code| (code, Permanent);
        let unknown = (UnknownOutcome, InDoubt);
        let (config, other) = (Fast(Configuration), Fast(OtherServer));
        // Events, then the outcome of a read and of a mutation.
        #[rustfmt::skip]
        let cases: [(&[Event], Outcome, Outcome); 11] = [
            (&[Reply(NotFound)], same(NotFound), same(NotFound)),
            (&[Reply(Configuration)], same(Configuration), same(Configuration)),
            (&[Fast(WrongRole)], same(WrongRole), same(WrongRole)),
            // A reply settles the doubt, and a transport error does not.
            (&[Slow(Disconnected), Reply(Exists)], same(Exists), same(Exists)),
            (&[Slow(Disconnected), Fast(WrongRole)], same(WrongRole), unknown),
            (&[Reply(NotLeader), Fast(Malformed)], same(Malformed), unknown),
            (&[Reply(Overloaded), Fast(WrongRole)], same(WrongRole), same(WrongRole)),
            // A failed handshake is permanent only once it has failed with every server.
            (&[other, config, config], same(Configuration), same(Configuration)),
            (&[config, config, other], (OtherServer, WrongServer), (OtherServer, WrongServer)),
            (&[Slow(Disconnected), config, config, config], same(Configuration), unknown),
            (&[Slow(Disconnected), other, other, other], (OtherServer, WrongServer), unknown),
        ];
        for (events, read, mutation) in cases {
            for (is_mutation, (code, reason)) in [(false, read), (true, mutation)] {
                let decisions = Request::after(events, is_mutation, false).decisions;
                let (last, earlier) = decisions.split_last().unwrap();
                let is_retry = |decision: &Decision| matches!(decision, Decision::Retry { .. });
                assert!(earlier.iter().all(is_retry), "{events:?}");
                assert_eq!(
                    *last,
                    Decision::Fail(Failure { code, reason }),
                    "{events:?}"
                );
            }
        }
    }

    #[test]
    fn at_the_deadline_a_mutation_in_doubt_has_an_unknown_outcome() {
        use Reason::*;
        let lost = Slow(Disconnected);
        // Events, the reason, then the code of a read and of a mutation.
        #[rustfmt::skip]
        let cases: [(&[Event], Reason, Code, Code); 11] = [
            (&[Reply(Overloaded), Fast(Overloaded)], Refused, Overloaded, Overloaded),
            (&[Reply(Overloaded), Fast(Configuration)], Refused, Configuration, Configuration),
            (&[lost], NoReply, Unreachable, UnknownOutcome),
            (&[Fast(Unreachable)], NoReply, Unreachable, UnknownOutcome),
            (&[Fast(DamagedOnTheWay)], NoReply, Unreachable, UnknownOutcome),
            (&[Fast(OtherServer); 3], NoReply, Unreachable, UnknownOutcome),
            (&[lost, Reply(Overloaded)], NoReply, Unreachable, UnknownOutcome),
            (&[Reply(NotLeader)], NoLeader, Unreachable, UnknownOutcome),
            (&[Reply(Stopping)], NoLeader, Unreachable, UnknownOutcome),
            (&[Reply(NotLeader), lost, lost], NoLeader, Unreachable, UnknownOutcome),
            (&[Reply(NotLeader), lost, lost, lost], NoReply, Unreachable, UnknownOutcome),
        ];
        for (events, reason, read, mutation) in cases {
            for (is_mutation, code) in [(false, read), (true, mutation)] {
                let step = Request::after(events, is_mutation, true).step_at(DEADLINE);
                assert_eq!(step, Step::GiveUp(Failure { code, reason }), "{events:?}");
            }
        }
    }

    #[test]
    fn every_server_is_tried_before_a_backoff() {
        let cases: [(&[Event], bool, Step); 6] = [
            (&[Reply(NotLeader)], true, Step::RetryNow),
            (&[Reply(NotLeader); 2], true, Step::RetryNow),
            (&[Reply(NotLeader); 3], true, Step::BackOff),
            (&[Fast(Unreachable); 4], true, Step::RetryNow),
            (&[Fast(Configuration)], true, Step::RetryNow),
            (&[Reply(Overloaded)], false, Step::BackOff),
        ];
        for (events, switch_server, step) in cases {
            let request = Request::after(events, false, true);
            let decision = Decision::Retry { switch_server };
            assert_eq!(request.decisions.last(), Some(&decision), "{events:?}");
            assert_eq!(request.step_at(Duration::ZERO), step, "{events:?}");
        }
    }

    #[test]
    fn a_cluster_that_was_never_reached_and_refuses_is_given_up_early() {
        let (refused, silent) = (Fast(Unreachable), Slow(Unreachable));
        let cases: [(&[Event], bool, bool); 7] = [
            (&[refused; 3], false, true),
            (&[refused, Fast(Configuration), refused], false, true),
            (&[refused; 3], true, false),
            (&[refused; 2], false, false),
            (&[silent, refused, refused, refused], false, false),
            (&[refused, silent, refused, refused], false, false),
            (&[refused, refused, refused, silent], false, false),
        ];
        for (events, ever_reached, gives_up) in cases {
            let request = Request::after(events, false, ever_reached);
            let ends_at = |elapsed| matches!(request.step_at(elapsed), Step::GiveUp(_));
            assert!(!ends_at(REFUSED_TIMEOUT / 2), "{events:?}");
            assert_eq!(ends_at(REFUSED_TIMEOUT), gives_up, "{events:?}");
        }
    }

    #[test]
    fn only_signs_of_load_lengthen_the_pauses() {
        let cases: [(&[Event], u64, u64); 5] = [
            (&[Slow(Unreachable), Reply(NotLeader)], 30, 0),
            (&[Slow(Disconnected); 3], 30, 0),
            (&[Fast(Overloaded)], 4, 2),
            (&[Fast(Overloaded)], 30, 5),
            (&[Fast(Overloaded)], 58, 1),
        ];
        for (events, waited, seconds) in cases {
            let mut policy = Request::after(events, false, true).policy;
            let now = policy.started_at + Duration::from_secs(waited);
            assert_eq!(policy.take_load_pause(now), Duration::from_secs(seconds));
        }
        let slow = Duration::from_millis(250);
        assert_eq!(load_pause(slow, DEADLINE), Duration::from_secs(2));
    }

    #[test]
    fn an_attempt_gets_the_remaining_time_within_bounds() {
        let start = Instant::now();
        let policy = RetryPolicy::new(start, start + DEADLINE);
        for (elapsed, timeout) in [(0, 5_000), (58_000, 2_000), (59_990, 100), (70_000, 100)] {
            let now = start + Duration::from_millis(elapsed);
            assert_eq!(policy.attempt_timeout(now), Duration::from_millis(timeout));
        }
    }
}
