//! Decides which steps of the wall clock the cluster's time follows. This module reads no clock.
//!
//! A clock is represented by its *origin*: its reading minus the monotonic time since this process started, in
//! nanoseconds. The origin of a correct clock is constant, and a step changes it.

use super::nanos;
use quarry_common::time::Nanos;
use std::collections::VecDeque;
use std::time::Duration;

/// Clocks that differ by at most this much agree. It exceeds the error of a measurement.
const TOLERANCE: Duration = Duration::from_secs(2);

/// A step is followed after the servers have agreed on it for this long. Agreement alone is not enough, because
/// servers can share a clock or a time source.
const CONFIRMED_FOR: Duration = Duration::from_secs(5);

/// The wait before a clock step is followed if the servers that respond do not report their time, as in the first release.
const UNCONFIRMED_FOR: Duration = Duration::from_secs(10 * 60);

/// At startup, a wall clock that is further than this from the newest version is in doubt.
const PLAUSIBLE_GAP: Duration = Duration::from_secs(10 * 60);

/// How long [`Guard::steady`] ignores a forward step. Clients renew their open-file tokens twice in this time.
const STEP_IGNORED_FOR: Duration = Duration::from_secs(2 * 3600);

/// The intervals between polls while the clocks agree, and while they do not.
const POLL_EVERY: Duration = Duration::from_secs(60);
const POLL_UNSETTLED_EVERY: Duration = Duration::from_secs(1);

/// This computer's two clocks at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    /// The monotonic time since the process started.
    pub elapsed: Duration,
    /// The wall clock.
    pub wall: Nanos,
}

impl Reading {
    /// The origin of the wall clock.
    pub fn origin(self) -> i64 {
        self.wall.0.saturating_sub(nanos(self.elapsed))
    }

    fn time_of(self, origin: i64) -> Nanos {
        Nanos(origin.saturating_add(nanos(self.elapsed)))
    }
}

/// The clocks of other servers.
#[derive(Clone, Debug, Default)]
pub struct Poll {
    /// How many servers were asked.
    pub asked: usize,
    /// How many of them completed a handshake.
    pub reached: usize,
    /// The origins of the metaservers that reported their time.
    pub metaservers: Vec<i64>,
    /// The origins of the dataservers that did.
    pub dataservers: Vec<i64>,
}

impl Poll {
    /// How long a step must persist with this evidence. `None` if no server responded: a clock that is far off makes
    /// every certificate look invalid, so silence never confirms a step.
    fn wait(&self) -> Option<Duration> {
        let has_times = !self.metaservers.is_empty() || !self.dataservers.is_empty();
        if has_times || self.asked == 0 {
            Some(CONFIRMED_FOR)
        } else {
            (self.reached > 0).then_some(UNCONFIRMED_FOR)
        }
    }

    /// The majority's origin. Each metaserver has one vote, and the dataservers have one together.
    fn vote(&self, own: i64, tie_breaker: i64) -> i64 {
        let mut votes = self.metaservers.clone();
        votes.push(own);
        if !self.dataservers.is_empty() {
            votes.push(median(self.dataservers.clone(), own));
        }
        median(votes, tie_breaker)
    }
}

/// The median of one or more values. An even number is completed by `tie_breaker`.
fn median(mut values: Vec<i64>, tie_breaker: i64) -> i64 {
    if values.len().is_multiple_of(2) {
        values.push(tie_breaker);
    }
    values.sort_unstable();
    values[values.len() / 2]
}

fn differ(a: i64, b: i64, by: Duration) -> bool {
    a.abs_diff(b) > nanos(by).unsigned_abs()
}

/// A clock that runs with the monotonic clock, and steps only where the servers have agreed for a while.
#[derive(Debug)]
pub struct Guard {
    origin: i64,
    /// The time of the newest version at startup. It breaks ties until other servers have confirmed the time.
    anchor: Option<i64>,
    /// The latest results of polls, while they differ from `origin`.
    votes: VecDeque<(Duration, i64)>,
    /// The recent forward steps: when each happened, and the origin before it. Both ascend.
    steps: VecDeque<(Duration, i64)>,
    polled_at: Option<Duration>,
    has_voted: bool,
}

impl Guard {
    /// Starts at `wall`. `last` is the time of the newest version.
    pub fn new(wall: Nanos, last: Nanos) -> Guard {
        Guard {
            origin: wall.0,
            anchor: Some(last.0),
            votes: VecDeque::new(),
            steps: VecDeque::new(),
            polled_at: None,
            has_voted: false,
        }
    }

    /// The cluster's time.
    pub fn now(&self, reading: Reading) -> Nanos {
        if self.agrees_with(reading.origin()) {
            reading.wall
        } else {
            reading.time_of(self.origin)
        }
    }

    /// The cluster's time without its recent forward steps.
    pub fn steady(&self, reading: Reading) -> Nanos {
        let now = self.now(reading);
        let before = self.steps.front();
        before.map_or(now, |(_, origin)| now.min(reading.time_of(*origin)))
    }

    /// Whether the time is unconfirmed and far from the newest version, or is about to step back.
    pub fn is_in_doubt(&self) -> bool {
        let is_far = |anchor| differ(anchor, self.origin, PLAUSIBLE_GAP);
        let is_earlier = |(_, vote): &(Duration, i64)| *vote < self.origin;
        self.anchor.is_some_and(is_far) || self.votes.back().is_some_and(is_earlier)
    }

    /// Whether the time is in doubt and no poll has had a result yet.
    pub fn is_unchecked(&self) -> bool {
        !self.has_voted && self.is_in_doubt()
    }

    /// Follows small corrections of the wall clock. Returns whether a poll is due.
    pub fn tick(&mut self, reading: Reading) -> bool {
        let agrees = self.agrees_with(reading.origin());
        if agrees {
            self.origin = reading.origin();
        }
        let is_old = |(at, _): &(Duration, i64)| *at + STEP_IGNORED_FOR <= reading.elapsed;
        while self.steps.front().is_some_and(is_old) {
            self.steps.pop_front();
        }
        let every = if agrees && self.votes.is_empty() && !self.is_in_doubt() {
            POLL_EVERY
        } else {
            POLL_UNSETTLED_EVERY
        };
        self.polled_at
            .is_none_or(|at| at + every <= reading.elapsed)
    }

    /// Counts the votes of a poll. Returns by how many nanoseconds the cluster's time stepped.
    pub fn handle_poll(&mut self, reading: Reading, poll: &Poll) -> i64 {
        let now = reading.elapsed;
        let own = reading.origin();
        let before = self.origin;
        self.polled_at = Some(now);
        let Some(wait) = poll.wait() else {
            if self.agrees_with(own) {
                self.votes.clear();
            }
            return 0;
        };
        self.has_voted = true;
        let vote = poll.vote(own, self.anchor.unwrap_or(self.origin));
        if let Some(anchor) = self.anchor {
            // The majority and the state agree that the clock was wrong at startup, so there is no reason to wait.
            self.step_to(now, median(vec![self.origin, vote], anchor));
            if now >= wait || poll.asked == 0 {
                self.anchor = None;
            }
        }
        self.handle_vote(now, vote, wait);
        self.origin.saturating_sub(before)
    }

    /// Steps as far as all votes of the last `wait` allow. A clock that keeps stepping is followed with that delay.
    fn handle_vote(&mut self, now: Duration, vote: i64, wait: Duration) {
        if self.agrees_with(vote) {
            self.votes.clear();
            return;
        }
        self.votes.push_back((now, vote));
        let is_old = |(at, _): &(Duration, i64)| *at + wait <= now;
        while self.votes.get(1).is_some_and(is_old) {
            self.votes.pop_front();
        }
        if self.votes.front().is_some_and(is_old) {
            let votes = self.votes.iter().map(|(_, vote)| *vote);
            let (low, high) = votes.fold((vote, vote), |(low, high), vote| {
                (low.min(vote), high.max(vote))
            });
            self.step_to(now, self.origin.clamp(low, high));
            if self.agrees_with(vote) {
                self.votes.clear();
            }
        }
    }

    fn step_to(&mut self, now: Duration, origin: i64) {
        if self.agrees_with(origin) {
            return;
        }
        self.steps.push_back((now, self.origin));
        self.steps.retain(|(_, before)| *before < origin);
        self.origin = origin;
    }

    fn agrees_with(&self, origin: i64) -> bool {
        !differ(origin, self.origin, TOLERANCE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;
    const HOUR: i64 = 3_600 * SECOND;
    const DAY: i64 = 24 * HOUR;

    /// The true time at which the process starts.
    const START: i64 = 20_000 * DAY;

    /// A metaserver whose clocks are driven by a test. All times are errors, relative to the true time.
    struct Server {
        guard: Guard,
        reading: Reading,
        polls: usize,
    }

    impl Server {
        /// Starts with a clock that is off by `error`, a minute after the last change.
        fn start(error: i64) -> Server {
            let wall = Nanos(START + error);
            Server {
                guard: Guard::new(wall, Nanos(START - 60 * SECOND)),
                reading: Reading {
                    elapsed: Duration::ZERO,
                    wall,
                },
                polls: 0,
            }
        }

        fn settled(others: &Poll) -> Server {
            let mut server = Server::start(0);
            server.run(100, 0, others);
            server
        }

        /// Runs for some seconds with a clock that is off by `error`. Returns the greatest error of the cluster's time.
        fn run(&mut self, seconds: u64, error: i64, others: &Poll) -> i64 {
            let mut worst = 0;
            for _ in 0..2 * seconds {
                self.reading.elapsed += Duration::from_millis(500);
                self.reading.wall = self.reading.time_of(START + error);
                if self.guard.tick(self.reading) {
                    self.guard.handle_poll(self.reading, others);
                    self.polls += 1;
                }
                worst = worst.max(self.error().abs());
            }
            worst
        }

        fn error(&self) -> i64 {
            self.guard.now(self.reading).0 - self.reading.time_of(START).0
        }

        fn steady_error(&self) -> i64 {
            self.guard.steady(self.reading).0 - self.reading.time_of(START).0
        }
    }

    fn others(metaservers: &[i64], dataservers: &[i64]) -> Poll {
        let origins = |errors: &[i64]| errors.iter().map(|error| START + error).collect();
        let asked = metaservers.len() + dataservers.len();
        Poll {
            asked,
            reached: asked,
            metaservers: origins(metaservers),
            dataservers: origins(dataservers),
        }
    }

    fn without_clocks(reached: usize) -> Poll {
        Poll {
            asked: 3,
            reached,
            ..Poll::default()
        }
    }

    #[test]
    fn a_wrong_clock_is_ignored_for_as_long_as_the_others_disagree() {
        for right in [others(&[], &[0]), others(&[0, 0], &[0; 3])] {
            for error in [30 * DAY, -5 * HOUR] {
                let mut server = Server::settled(&right);
                assert_eq!(server.run(7_200, error, &right), 0);
                assert!(!server.guard.is_in_doubt());
            }
        }
    }

    #[test]
    fn wrong_clocks_on_other_servers_are_ignored() {
        for wrong in [others(&[], &[DAY; 3]), others(&[DAY, 0], &[DAY; 3])] {
            assert_eq!(Server::start(0).run(600, 0, &wrong), 0);
        }
    }

    #[test]
    fn a_brief_step_of_all_clocks_is_ignored() {
        let right = others(&[], &[0; 3]);
        for mut server in [Server::start(0), Server::settled(&right)] {
            for _ in 0..3 {
                assert_eq!(server.run(4, 30 * DAY, &others(&[], &[30 * DAY; 3])), 0);
                assert_eq!(server.run(2, 0, &right), 0);
            }
        }
    }

    #[test]
    fn a_lasting_step_of_all_clocks_is_followed_in_both_directions() {
        let mut server = Server::settled(&others(&[], &[0]));
        server.run(7, 30 * DAY, &others(&[], &[30 * DAY]));
        assert_eq!((server.error(), server.steady_error()), (30 * DAY, 0));
        server.run(2, 0, &others(&[], &[0]));
        assert!(server.guard.is_in_doubt());
        server.run(5, 0, &others(&[], &[0]));
        assert_eq!((server.error(), server.steady_error()), (0, 0));
        assert!(!server.guard.is_in_doubt());
    }

    #[test]
    fn clocks_that_keep_stepping_are_followed_within_seconds() {
        let mut server = Server::settled(&others(&[0, 0], &[0]));
        for day in 1..=400 {
            let error = day * DAY;
            server.run(1, error, &others(&[error; 2], &[error]));
            assert!((error - 7 * DAY..=error).contains(&server.error()), "{day}");
            assert!(!server.guard.is_in_doubt());
        }
        assert_eq!(server.steady_error(), 0);
        server.run(7_210, 400 * DAY, &others(&[400 * DAY; 2], &[400 * DAY]));
        assert_eq!(server.steady_error(), 400 * DAY);
    }

    #[test]
    fn a_server_that_starts_with_a_wrong_clock_is_corrected_by_its_first_poll() {
        for right in [others(&[], &[0; 3]), others(&[0, 0], &[])] {
            let mut server = Server::start(30 * DAY);
            assert!(server.guard.is_unchecked());
            assert_eq!(server.run(600, 30 * DAY, &right), 0);
            assert!(!server.guard.is_in_doubt());
        }
        let (mut behind, right) = (Server::start(-5 * HOUR), others(&[0, 0], &[]));
        assert!(behind.run(7, -5 * HOUR, &right) <= 60 * SECOND);
        assert_eq!(behind.error(), 0);
    }

    #[test]
    fn a_cluster_that_was_off_for_a_year_has_the_time_at_once_but_deletes_only_when_confirmed() {
        let year = 365 * DAY;
        let mut server = Server::start(year);
        server.run(600, year, &without_clocks(0));
        assert_eq!((server.error(), server.guard.is_in_doubt()), (year, true));
        server.run(1, year, &others(&[], &[year]));
        assert_eq!((server.error(), server.guard.is_in_doubt()), (year, false));
    }

    #[test]
    fn silence_never_confirms_a_step() {
        let mut server = Server::settled(&others(&[0, 0], &[0]));
        assert_eq!(server.run(7_200, 365 * DAY, &without_clocks(0)), 0);
    }

    #[test]
    fn among_servers_of_the_first_release_a_step_must_last_ten_minutes() {
        let mut server = Server::settled(&without_clocks(3));
        assert_eq!(server.run(590, DAY, &without_clocks(3)), 0);
        server.run(20, DAY, &without_clocks(3));
        assert_eq!(server.error(), DAY);
    }

    #[test]
    fn small_corrections_are_followed_at_once_and_cause_no_polls() {
        let right = others(&[0, 0], &[0]);
        let mut server = Server::start(0);
        server.run(600, SECOND, &right);
        assert_eq!((server.error(), server.polls), (SECOND, 10));
    }
}
