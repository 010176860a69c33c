//! Holds back a leader's messages to other shards while a checkpoint begins, or the archive takes a cut.
//!
//! Each leader starts its hold and then opens a view of its state, and the holds end when all views are open. No view can
//! therefore show the effect of a message that was sent after its sender's view. The views are a consistent cut: a state
//! in which all shards could have crashed together, and from which the commit protocols recover.

use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// A hold ends by itself after this long, in case the leader of shard 0 has failed.
const HOLD_MAX: Duration = Duration::from_secs(2);

/// The hold of one leader.
#[derive(Default)]
pub(super) struct Hold(watch::Sender<Option<Active>>);

#[derive(Clone, Copy)]
struct Active {
    export: u64,
    term: u64,
    until: Instant,
}

impl Hold {
    /// Begins the hold for the checkpoint `export`, under the leadership of `term`. It replaces any other.
    pub(in crate::serve) fn begin(&self, export: u64, term: u64) {
        self.0.send_replace(Some(Active {
            export,
            term,
            until: Instant::now() + HOLD_MAX,
        }));
    }

    /// Ends the hold for `export`. Returns whether it has lasted until now, under one leadership.
    pub(in crate::serve) fn end(&self, export: u64, term: Option<u64>) -> bool {
        let mut has_lasted = false;
        self.0.send_if_modified(|hold| {
            let ended = hold.take_if(|active| active.export == export);
            has_lasted =
                ended.is_some_and(|ended| Some(ended.term) == term && Instant::now() < ended.until);
            ended.is_some()
        });
        has_lasted
    }

    /// Returns when a message may be sent.
    pub(in crate::serve) async fn pass(&self) {
        let mut changes = self.0.subscribe();
        loop {
            let hold = *changes.borrow_and_update();
            let Some(Active { until, .. }) = hold.filter(|hold| Instant::now() < hold.until) else {
                return;
            };
            // The next round finds out whether the hold has ended, expired or been replaced.
            tokio::time::timeout_at(until, changes.changed()).await.ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_common::task::poll_once;
    use std::pin::pin;

    #[tokio::test]
    async fn a_message_waits_until_the_newest_hold_ends() {
        let hold = Hold::default();
        assert!(poll_once(pin!(hold.pass())).is_ready());
        hold.begin(1, 7);
        let mut message = pin!(hold.pass());
        assert!(poll_once(message.as_mut()).is_pending());
        hold.begin(2, 7);
        assert!(!hold.end(1, Some(7)));
        assert!(poll_once(message.as_mut()).is_pending());
        assert!(hold.end(2, Some(7)));
        assert!(poll_once(message.as_mut()).is_ready());
    }

    #[tokio::test]
    async fn a_hold_does_not_count_after_a_change_of_leader_or_its_expiry() {
        let hold = Hold::default();
        for term in [None, Some(8)] {
            hold.begin(1, 7);
            assert!(!hold.end(1, term));
        }
        hold.0.send_replace(Some(Active {
            export: 1,
            term: 7,
            until: Instant::now(),
        }));
        hold.pass().await;
        assert!(!hold.end(1, Some(7)));
    }
}
