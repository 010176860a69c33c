//! Shares the reply to the latest poll among a dataserver's workers, which send a request only if it calls for one.

use quarry_common::version::FeatureLevel;
use quarry_common::wire::meta::notices::Notices;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// An unchanged report is repeated this often, in case the leader has dropped it.
const REPEAT_EVERY: Duration = Duration::from_secs(60);

/// Follows the notices. There are none below feature level 4, and after a poll has failed.
pub type NoticeReceiver = watch::Receiver<Option<Notices>>;

/// The leader's latest notices.
#[derive(Default)]
pub struct NoticeBoard {
    is_enabled: AtomicBool,
    latest: watch::Sender<Option<Notices>>,
}

impl NoticeBoard {
    /// Records the cluster's feature level, which a leader of the first release does not report.
    pub fn set_level(&self, level: Option<FeatureLevel>) {
        self.is_enabled
            .store(level >= Some(FeatureLevel::V4), Ordering::Release);
    }

    /// Whether the cluster is at feature level 4, where every leader sends notices and confirms replicas.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Acquire)
    }

    /// Publishes the outcome of a poll.
    pub fn publish(&self, notices: Option<Notices>) {
        self.latest.send_replace(notices);
    }

    /// Returns a receiver that wakes after each poll.
    pub fn subscribe(&self) -> NoticeReceiver {
        self.latest.subscribe()
    }

    /// Returns a filter for a report that rarely changes.
    pub fn repeater<T>(&self) -> Repeater<T> {
        Repeater {
            notices: self.subscribe(),
            sent: None,
        }
    }
}

/// Suppresses a periodic report while the current leader has it.
pub struct Repeater<T> {
    notices: NoticeReceiver,
    /// The last report, with the leader's term and the time.
    sent: Option<(T, u64, Instant)>,
}

impl<T: PartialEq> Repeater<T> {
    /// Whether `report` must be sent. It then counts as delivered, unless [`Repeater::handle_failed`] follows.
    pub fn is_due(&mut self, report: T, now: Instant) -> bool {
        let term = self.notices.borrow().as_ref().map(|notices| notices.term);
        let is_known = self.sent.as_ref().is_some_and(|(sent, to, at)| {
            *sent == report && Some(*to) == term && now < *at + REPEAT_EVERY
        });
        if !is_known {
            self.sent = term.map(|term| (report, term, now));
        }
        !is_known
    }

    /// Records that the last report may not have arrived.
    pub fn handle_failed(&mut self) {
        self.sent = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_repeated_only_if_the_leader_may_lack_it() {
        let (board, now) = (NoticeBoard::default(), Instant::now());
        let mut repeater = board.repeater();
        assert!(repeater.is_due('a', now) && repeater.is_due('a', now));
        for (term, report) in [(1, 'a'), (1, 'b'), (2, 'b')] {
            board.publish(Some(Notices {
                term,
                account_changes: 0,
                level: FeatureLevel::V4,
                scrub: None,
                due: Vec::new(),
                urgent: Vec::new(),
            }));
            assert!(repeater.is_due(report, now));
            assert!(!repeater.is_due(report, now));
        }
        repeater.handle_failed();
        assert!(repeater.is_due('b', now));
        assert!(repeater.is_due('b', now + REPEAT_EVERY));
    }
}
