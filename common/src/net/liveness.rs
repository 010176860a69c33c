//! Detects a dead peer while a request to it is outstanding.
//!
//! A disk operation may take seconds, and QUIC's idle timeout is ten. A live process answers a ping
//! immediately, whatever its disks are doing, so pings detect a dead peer within a second.
//!
//! A peer that we cannot reach may still reach us, and retransmits until its own timeout. An arbitrary
//! datagram therefore does not prove liveness. An acknowledgement does, and so does a high rate of datagrams,
//! because on a slow link the ping's reply queues behind them.
//!
//! Under heavy loss QUIC doubles its retransmission timer, so a connection between live processes may be
//! silent for seconds. The peer's address is therefore also probed frequently outside the connection. After
//! an outage the timer can keep growing: a lost acknowledgement that is repeated seconds later is measured as
//! a round trip of seconds (RFC 9002 §5.3 attributes at most 25 ms of it to the peer). If a connection stays
//! silent while probes return much faster than its RTT estimate, it is closed so that the caller reconnects.

use super::connect::peers::Peer;
use super::connect::probe::{Listener, who_listens};
use super::connection::Connection;
use crate::error::{Code, Error, Result};
use crate::net::SyncFuture;
use crate::sync::lock;
use bytes::Bytes;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Mutex as WaitingMutex;
use tokio::time::{sleep, timeout};

/// The interval between checks for traffic from the peer.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A peer that has been silent for this long is pinged.
const PING_AFTER: Duration = Duration::from_millis(150);

/// If a ping is unanswered for this long, the peer's address is also probed outside the connection.
const PROBE_AFTER: Duration = Duration::from_millis(100);

/// The interval between probes, which amounts to 15 KB/s.
const PROBE_EVERY: Duration = Duration::from_millis(80);

/// A peer counts as dead after this long without a response to pings or probes. At 33 % packet loss, all four pings go
/// unanswered about once in 50 times, and all seven probes about once in 100.
const GONE_AFTER: Duration = Duration::from_millis(800);

/// A starved peer is silent for longer. Abandoning its work would add to its load, so that timeout grows up to this
/// limit: with the round trip, and for a while after each false alarm.
const GONE_AFTER_MAX: Duration = Duration::from_secs(6);
const GONE_AFTER_ROUND_TRIPS: u32 = 6;
const FALSE_ALARM_COUNTS_FOR: Duration = Duration::from_secs(20);

/// The limit on a connection's silence while probes are still answered. The replies may come from another process, or
/// only this connection's path may be blocked.
pub(super) const SILENT_AFTER: Duration = Duration::from_secs(3);

/// This many datagrams within [`GONE_AFTER`] prove liveness. A link of 25 KB/s delivers them. A peer that receives
/// nothing from us sends fewer: it retransmits two at a time with exponential backoff (on Ethernet after 27, 81, 189
/// and 405 ms).
pub(super) const LIVENESS_DATAGRAMS: u64 = 12;

/// The interval between checks of the connection's round-trip estimate.
const ROUND_TRIP_EVERY: Duration = Duration::from_millis(500);

/// A round-trip estimate of at least this much is verified with a probe.
pub(super) const ROUND_TRIP_LONG: Duration = Duration::from_millis(200);

/// This many acknowledgements within [`ROUND_TRIP_EVERY`] confirm the estimate: the peer is busy, and closing the
/// connection would only make it repeat its work.
const CONFIRMATION_ACKS: u64 = 6;

/// How long a confirmed estimate is trusted.
const CONFIRMED_FOR: Duration = Duration::from_secs(5);

/// Counters of the traffic received from a peer.
#[derive(Clone, Copy)]
struct Heard {
    acknowledgements: u64,
    datagrams: u64,
}

impl Heard {
    fn of(connection: &Connection) -> Heard {
        let stats = connection.stats();
        Heard {
            acknowledgements: stats.frame_rx.acks,
            datagrams: stats.udp_rx.datagrams,
        }
    }

    fn is_alive_since(self, before: Heard) -> bool {
        self.acknowledgements != before.acknowledgements
            || self.datagrams >= before.datagrams + LIVENESS_DATAGRAMS
    }
}

/// State shared by all callers that wait for one peer, so that only one of them pings and probes it.
#[derive(Debug, Default)]
pub(super) struct Asking {
    /// Held by the caller that is checking liveness.
    liveness_check: WaitingMutex<()>,
    /// Held by the caller that is verifying the round-trip estimate.
    round_trip_check: WaitingMutex<()>,
    /// When a process last answered at the peer's address.
    answered_at: Mutex<Option<Instant>>,
    /// When traffic last confirmed a long round-trip estimate.
    confirmed_at: Mutex<Option<Instant>>,
    /// The last time that the peer was taken for dead.
    alarm: Mutex<Option<Alarm>>,
}

#[derive(Clone, Copy, Debug)]
struct Alarm {
    at: Instant,
    after: Duration,
    /// The acknowledgements until then. A further one proves the alarm false.
    acknowledgements: u64,
}

impl Asking {
    /// Whether a long round-trip estimate is confirmed, given the acknowledgements of the last interval.
    fn is_confirmed(&self, acknowledgements: u64) -> bool {
        let mut confirmed_at = self.confirmed_at.lock().expect("the lock is not poisoned");
        if acknowledgements >= CONFIRMATION_ACKS {
            *confirmed_at = Some(Instant::now());
        }
        confirmed_at.is_some_and(|at| at.elapsed() < CONFIRMED_FOR)
    }

    fn answered_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.answered_at.lock().expect("the lock is not poisoned")
    }
}

impl Peer {
    /// Awaits `work` for as long as the peer is alive. `ping` must be a request that the peer answers
    /// immediately.
    ///
    /// # Errors
    /// The errors of `work`. `Disconnected` if the peer has not responded at all for 800 ms (more under load), its
    /// connection has been silent for 3 s, or the round-trip estimate is inflated. `Unreachable` if nothing listens at
    /// its address. The request that `work` sent **may have taken effect**.
    pub async fn while_alive<T>(
        &self,
        ping: Bytes,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            biased;
            done = work => done,
            gone = self.silence(&ping) => Err(gone),
            out = self.inflated_round_trip(&ping) => Err(out),
        }
    }

    /// The silence after which the peer counts as dead, given the traffic so far.
    fn gone_after(&self, heard: Heard) -> Duration {
        let is_false = |alarm: &Alarm| {
            alarm.acknowledgements < heard.acknowledgements
                && alarm.at.elapsed() < FALSE_ALARM_COUNTS_FOR
        };
        let learned = lock(&self.asking.alarm)
            .filter(is_false)
            .map_or(GONE_AFTER, |alarm| 3 * alarm.after);
        learned
            .max(GONE_AFTER_ROUND_TRIPS * self.round_trip())
            .min(GONE_AFTER_MAX)
    }

    /// Completes when the peer counts as dead.
    async fn silence(&self, ping: &Bytes) -> Error {
        let mut heard_at = Instant::now();
        loop {
            let before = Heard::of(&self.connection);
            let since = Instant::now();
            let is_heard = || Heard::of(&self.connection).is_alive_since(before);
            let lives = || is_heard() || *self.asking.answered_at() > Some(since);
            sleep(PING_AFTER).await;
            if is_heard() {
                heard_at = Instant::now();
                continue;
            }
            let gone_after = self.gone_after(before);
            if heard_at.elapsed() >= SILENT_AFTER.max(gone_after) {
                return self.gave_no_sign(SILENT_AFTER.max(gone_after));
            }
            let came = async {
                while !lives() {
                    if since.elapsed() >= gone_after {
                        return Some(self.gave_no_sign(gone_after));
                    }
                    sleep(CHECK_INTERVAL).await;
                }
                None
            };
            let asked = async {
                let _for_all = self.asking.liveness_check.lock().await;
                if lives() { None } else { self.ask(ping, gone_after).await }
            };
            let gone = tokio::select! {
                gone = came => gone,
                gone = asked => gone,
            };
            if let Some(gone) = gone {
                return gone;
            }
            if is_heard() {
                heard_at = Instant::now();
            }
        }
    }

    /// Pings and probes the peer. Returns an error if its port is closed, and `None` once the ping completes or a QUIC
    /// server answers a probe.
    #[inline(never)]
    fn ask<'a>(&'a self, ping: &'a Bytes, wait: Duration) -> SyncFuture<'a, Option<Error>> {
        Box::pin(async move {
            let probed = async {
                sleep(PROBE_AFTER).await;
                self.connection.suspect();
                let Some(address) = self.connection.direct_address() else {
                    return std::future::pending().await;
                };
                match who_listens(address, PROBE_EVERY).await {
                    Listener::Quic => {
                        *self.asking.answered_at() = Some(Instant::now());
                        None
                    }
                    Listener::Closed(error) => Some(error.context(self.connection.peer())),
                    // Such a reply is not authenticated, so it does not prove that the peer is dead.
                    Listener::Other => std::future::pending().await,
                }
            };
            tokio::select! {
                // The result is irrelevant: any reply is traffic, and the stream's user notices a closed stream itself.
                _ = self.requests.call(ping.clone(), wait) => None,
                gone = probed => gone,
            }
        })
    }

    fn gave_no_sign(&self, after: Duration) -> Error {
        *lock(&self.asking.alarm) = Some(Alarm {
            at: Instant::now(),
            after,
            acknowledgements: Heard::of(&self.connection).acknowledgements,
        });
        let text = format!(
            "{} at {} has not responded for {} ms",
            self.connection.peer(),
            self.connection.remote_address(),
            after.as_millis()
        );
        Error::new(Code::Disconnected, text)
    }

    /// Completes when the connection's round-trip estimate proves to be inflated, and closes the connection.
    async fn inflated_round_trip(&self, ping: &Bytes) -> Error {
        loop {
            let before = Heard::of(&self.connection).acknowledgements;
            sleep(ROUND_TRIP_EVERY).await;
            let acknowledgements = Heard::of(&self.connection).acknowledgements - before;
            let estimate = self.connection.round_trip();
            if estimate < ROUND_TRIP_LONG || self.asking.is_confirmed(acknowledgements) {
                continue;
            }
            let Ok(_for_all) = self.asking.round_trip_check.try_lock() else {
                continue;
            };
            if !self.answers_sooner(estimate, ping).await {
                continue;
            }
            let text = format!(
                "{} at {} responds to probes, but packet loss raised the connection's round-trip \
                 estimate to {} ms",
                self.connection.peer(),
                self.connection.remote_address(),
                estimate.as_millis()
            );
            self.connection.close("the round-trip estimate is too high");
            return Error::new(Code::Disconnected, text);
        }
    }

    /// Whether a probe is answered within a quarter of the estimated round trip, while a subsequent ping gets neither a
    /// reply nor an acknowledgement within half of it. If the estimate only reflects a queue that has since drained,
    /// the ping is as fast as the probe.
    #[inline(never)]
    fn answers_sooner<'a>(&'a self, estimate: Duration, ping: &'a Bytes) -> SyncFuture<'a, bool> {
        Box::pin(async move {
            let Some(address) = self.connection.direct_address() else {
                return false;
            };
            let answer = timeout(estimate / 4, who_listens(address, estimate / 8)).await;
            if !matches!(answer, Ok(Listener::Quic)) {
                return false;
            }
            let acknowledged = || self.connection.stats().frame_rx.acks;
            let before = acknowledged();
            let pinged = timeout(estimate / 2, self.requests.call(ping.clone(), estimate)).await;
            pinged.is_err() && acknowledged() == before
        })
    }
}
