//! Connects the leader's log to its replication streams, which openraft drives one after the other.
//!
//! openraft replicates an entry only after the leader has synced it. The log therefore gives each new entry a *head
//! start*: it sends the entry to the idle followers before its own sync (Ongaro's thesis, 10.2.1). openraft sees their
//! replies only when it asks for them, so it still counts nothing but synced copies.

use crate::types::{LogEntry, LogId};
use quarry_common::sync::lock;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// A replication stream that can send an entry before openraft asks for it.
pub(crate) trait HeadStart: Send + Sync {
    /// Sends `entry` if the stream is idle and the follower's log ends at `before`. Does not block.
    fn offer(&self, before: LogId, entry: &LogEntry);

    /// Whether the entry after `before` would be sent.
    #[cfg(test)]
    fn is_ready(&self, before: LogId) -> bool;
}

/// The replication streams of one log, and the duration of its commits.
#[derive(Default)]
pub(crate) struct Pipeline {
    streams: Mutex<Vec<Weak<dyn HeadStart>>>,
    commits: Mutex<Commits>,
}

#[derive(Default)]
struct Commits {
    /// The entry whose commit is being timed, and when it was appended.
    timed: Option<(LogId, Instant)>,
    shortest: Option<Duration>,
}

impl Pipeline {
    /// Adds a stream until it is dropped.
    pub(crate) fn register(&self, stream: &Arc<impl HeadStart + 'static>) {
        let stream = Arc::clone(stream) as Arc<dyn HeadStart>;
        let mut streams = lock(&self.streams);
        streams.retain(|stream| stream.strong_count() > 0);
        streams.push(Arc::downgrade(&stream));
    }

    /// Offers all streams the entry that follows `before`.
    pub(crate) fn offer(&self, before: LogId, entry: &LogEntry) {
        for stream in lock(&self.streams).iter().filter_map(Weak::upgrade) {
            stream.offer(before, entry);
        }
    }

    /// The number of streams that would send the entry after `before`.
    #[cfg(test)]
    pub(crate) fn ready(&self, before: LogId) -> usize {
        let streams = lock(&self.streams);
        let streams = streams.iter().filter_map(Weak::upgrade);
        streams.filter(|stream| stream.is_ready(before)).count()
    }

    pub(crate) fn handle_appending(&self, last: LogId, now: Instant) {
        lock(&self.commits).timed.get_or_insert((last, now));
    }

    pub(crate) fn handle_committed(&self, last: Option<LogId>, now: Instant) {
        let mut commits = lock(&self.commits);
        if let Some((_, since)) = commits.timed.take_if(|(entry, _)| Some(*entry) <= last) {
            let took = now - since;
            // The estimate falls at once and rises slowly, so that it leaves out the waits for a busy CPU.
            let raised = |old: Duration| old + old / 16 + Duration::from_micros(1);
            commits.shortest = Some(commits.shortest.map_or(took, raised).min(took));
        }
    }

    /// The time that disks and network have recently needed to commit an entry, without applying it.
    pub(crate) fn commit_time(&self) -> Duration {
        lock(&self.commits).shortest.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::CommittedLeaderId;

    #[test]
    fn the_commit_time_ignores_a_spike_and_follows_a_lasting_change() {
        let (pipeline, now, mut index) = (Pipeline::default(), Instant::now(), 0);
        let mut after = |millis| {
            index += 1;
            let entry = LogId::new(CommittedLeaderId::new(1, 1), index);
            pipeline.handle_appending(entry, now);
            pipeline.handle_committed(Some(entry), now + Duration::from_millis(millis));
            pipeline.commit_time().as_millis()
        };
        assert_eq!([50, 1, 900].map(&mut after), [50, 1, 1]);
        assert_eq!([20; 60].map(&mut after)[59], 20);
    }
}
