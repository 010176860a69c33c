//! The commands that wait for a log entry, and the choice of those that enter the next one.
//!
//! Commands keep their order, except that a [lone](super::traffic) mutation overtakes a flood. It cannot overtake the
//! entries in flight, so entries stay short for as long as lone mutations keep arriving.

use super::traffic::{Origin, Traffic};
use bytes::Bytes;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::entry::ENTRY_COMMANDS_MAX;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::oneshot;

/// The limits on queued commands and their bytes. More are refused with `Overloaded`.
const WAITING_MAX: usize = 16_384;
pub(super) const WAITING_LEN_MAX: usize = 64 << 20;

/// Commands are batched into entries of up to this length, and a longer command gets its own entry. Followers must
/// accept an entry within the timeout of an append.
pub(super) const BATCH_LEN_MAX: usize = 1 << 20;

/// An entry does not wait for more commands if it has this many, or begins with one of this length.
const ENOUGH_COMMANDS: usize = 128;
pub(super) const ENOUGH_LEN: usize = 16 << 10;

/// The limits on the commands that overtake others into one entry, and on the length of each. Together they fit.
const AHEAD_MAX: usize = 16;
const LONE_LEN_MAX: usize = 32 << 10;

/// A flood has more changes than this in the queue and the last two entries.
const FLOOD_CHANGES: usize = 32;

/// A short entry has this many changes, or one for each [`TIME_PER_CHANGE`] of a commit if that is more. Most of its
/// time then goes into the commit, so a shorter one would cost much throughput and save little time.
pub(super) const SHORT_CHANGES: usize = 8;
const TIME_PER_CHANGE: Duration = Duration::from_micros(200);

/// Entries are not shortened where a commit takes about as long as applying a long one.
const SLOW_COMMIT: Duration = Duration::from_millis(5);

/// The number of further changes for which an entry with lone mutations keeps entries short, up to a limit. A stray one,
/// such as the first of a session that joins the flood, thus costs little.
const SHORT_FOR: usize = 192;
const SHORT_FOR_MAX: usize = 512;

pub(super) type Caller = oneshot::Sender<Result<Bytes>>;

pub(super) struct Waiting {
    pub(super) command: Bytes,
    /// `None` for the metaserver's own commands.
    pub(super) origin: Option<Origin>,
    pub(super) answer: Caller,
}

impl Waiting {
    fn changes(&self) -> usize {
        self.origin.map_or(1, |origin| origin.changes)
    }
}

#[derive(Default)]
pub(super) struct Backlog {
    waiting: VecDeque<Waiting>,
    /// The bytes and the changes of the waiting commands.
    len: usize,
    changes: usize,
    /// The number of commands at the front that cannot be overtaken.
    ahead: usize,
    /// The changes in the last two entries.
    recent: [usize; 2],
    /// The changes that remain until entries may be long again.
    short_for: usize,
    traffic: Traffic,
}

impl Backlog {
    pub(super) fn count(&self) -> usize {
        self.waiting.len()
    }

    /// Whether lone mutations have recently met a flood.
    pub(super) fn is_contended(&self) -> bool {
        self.short_for > 0
    }

    /// Whether commands at the front should not wait for the entries of a flood.
    pub(super) fn is_urgent(&self) -> bool {
        self.ahead > 0 && self.is_contended()
    }

    /// Whether the next entry is so small that it should wait for more commands.
    pub(super) fn wants_more(&self) -> bool {
        let is_small = |first: &Waiting| first.command.len() < ENOUGH_LEN;
        self.ahead == 0
            && !self.is_contended()
            && self.count() < ENOUGH_COMMANDS
            && self.waiting.front().is_some_and(is_small)
    }

    /// Queues a command.
    ///
    /// # Errors
    /// `Overloaded` if the queue is full.
    pub(super) fn push(&mut self, next: Waiting) -> Result<()> {
        if self.count() >= WAITING_MAX || self.len + next.command.len() > WAITING_LEN_MAX {
            let text = "too many commands are queued: try again later";
            return Err(Error::new(Code::Overloaded, text));
        }
        let lone = next.origin.filter(|origin| self.traffic.add(*origin));
        let overtakes = next.command.len() <= LONE_LEN_MAX
            && lone.is_some_and(|origin| self.may_overtake(origin));
        self.len += next.command.len();
        self.changes += next.changes();
        if overtakes {
            self.waiting.insert(self.ahead, next);
            if self.ahead == 0 {
                self.short_for = SHORT_FOR_MAX.min(self.short_for + SHORT_FOR);
            }
            self.ahead += 1;
        } else {
            self.waiting.push_back(next);
        }
        Ok(())
    }

    /// No mutation overtakes one of its own session, or a command of the metaserver.
    fn may_overtake(&self, lone: Origin) -> bool {
        let is_unrelated = |other: &Waiting| {
            other
                .origin
                .is_some_and(|other| other.session != lone.session)
        };
        self.changes + self.recent.iter().sum::<usize>() > FLOOD_CHANGES
            && lone.changes <= SHORT_CHANGES
            && self.ahead < AHEAD_MAX
            && self.waiting.range(self.ahead..).all(is_unrelated)
    }

    /// Takes the commands of the next entry. Disks and network need `commit_time` for it.
    pub(super) fn take(&mut self, commit_time: Duration) -> Vec<Waiting> {
        if commit_time >= SLOW_COMMIT {
            self.short_for = 0;
        }
        let limit = if self.is_contended() {
            SHORT_CHANGES.max((commit_time.as_micros() / TIME_PER_CHANGE.as_micros()) as usize)
        } else {
            usize::MAX
        };
        let taken = self.take_ahead_and(limit);
        self.recent = [taken.iter().map(Waiting::changes).sum(), self.recent[0]];
        self.short_for = self.short_for.saturating_sub(self.recent[0]);
        if self.changes + self.recent.iter().sum::<usize>() <= 2 {
            // The flood has ended.
            self.short_for = 0;
        }
        taken
    }

    /// Takes only the urgent commands.
    pub(super) fn take_urgent(&mut self) -> Vec<Waiting> {
        self.take_ahead_and(0)
    }

    /// Takes the commands that are ahead, and then others until they make `changes` changes, as far as they fit.
    fn take_ahead_and(&mut self, mut changes: usize) -> Vec<Waiting> {
        let mut count = 0;
        let mut len = 0;
        for next in self.waiting.iter().take(ENTRY_COMMANDS_MAX) {
            if count >= self.ahead {
                if changes == 0 {
                    break;
                }
                changes = changes.saturating_sub(next.changes());
            }
            if count > 0 && len + next.command.len() > BATCH_LEN_MAX {
                // It begins the next entry. Otherwise lone mutations could displace a long command forever.
                self.ahead = self.ahead.max(count + 1);
                break;
            }
            count += 1;
            len += next.command.len();
            self.changes -= next.changes();
        }
        self.len -= len;
        self.ahead = self.ahead.saturating_sub(count);
        debug_assert!(
            count + self.ahead <= self.count(),
            "only waiting commands are ahead"
        );
        debug_assert!(
            count < self.count() || (self.len, self.changes) == (0, 0),
            "an empty backlog counts nothing against its limits"
        );
        self.waiting.drain(..count).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::traffic::tests::unlink;
    use super::*;

    /// Queues a command that is known by its length.
    fn push(backlog: &mut Backlog, session: Option<u64>, len: usize) {
        let next = Waiting {
            command: vec![0; len].into(),
            origin: session.map(|session| unlink(0, session)),
            answer: oneshot::channel().0,
        };
        backlog.push(next).unwrap();
    }

    fn flood(backlog: &mut Backlog, count: usize) {
        for _ in 0..count {
            push(backlog, Some(1), 0);
        }
    }

    fn take(backlog: &mut Backlog, commit_millis: u64) -> Vec<usize> {
        let taken = backlog.take(Duration::from_millis(commit_millis));
        taken.iter().map(|next| next.command.len()).collect()
    }

    #[test]
    fn lone_mutations_go_first_and_entries_are_short_only_for_a_while() {
        let backlog = &mut Backlog::default();
        flood(backlog, 4_000);
        assert_eq!(take(backlog, 0).len(), ENTRY_COMMANDS_MAX);
        push(backlog, Some(2), 1);
        push(backlog, Some(2), 2);
        assert_eq!(
            take(backlog, 0),
            [&[1, 2][..], &[0; SHORT_CHANGES]].concat()
        );
        assert_eq!(
            take(backlog, 4).len(),
            20,
            "slow commits need longer entries"
        );
        while backlog.is_contended() {
            assert_eq!(take(backlog, 0).len(), SHORT_CHANGES);
        }
        assert_eq!(take(backlog, 0).len(), ENTRY_COMMANDS_MAX);
        push(backlog, Some(2), 1);
        assert_eq!(take(backlog, 10).len(), ENTRY_COMMANDS_MAX);
    }

    #[test]
    fn a_mutation_overtakes_neither_its_session_nor_the_metaserver() {
        for earlier in [Some(2), None] {
            let backlog = &mut Backlog::default();
            flood(backlog, 100);
            push(backlog, earlier, LONE_LEN_MAX + 1);
            push(backlog, Some(2), 1);
            assert_eq!(take(backlog, 0)[100..], [LONE_LEN_MAX + 1, 1]);
        }
    }

    #[test]
    fn a_long_command_is_displaced_only_once() {
        let backlog = &mut Backlog::default();
        push(backlog, Some(1), BATCH_LEN_MAX);
        flood(backlog, 100);
        for expected in [1, BATCH_LEN_MAX] {
            push(backlog, Some(2), 1);
            assert_eq!(take(backlog, 0), [expected]);
        }
    }
}
