//! The bounded queue between the state machine and the writer. It also finds the gaps in what it is given.

use super::AuditStats;
use super::notice::{Gap, Notice, Reason};
use quarry_common::ids::Version;
use quarry_common::sync::lock;
use quarry_common::time::Nanos;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::audit::{Position, Records, Sink};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Records are dropped while this many bytes wait for the writer: about 150,000 records.
pub(super) const QUEUE_LEN_MAX: usize = 32 << 20;

/// A writer that has not finished a round for this long counts as failing.
const STALLED_AFTER: Duration = Duration::from_secs(30);

/// Lines for the writer.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub lines: Vec<u8>,
    /// The number of lines that are records.
    pub records: u64,
    /// With these lines, the log has a record or a notice for every change up to here.
    pub through: Option<Position>,
    /// The gaps among the lines, which the writer also reports in the server's log.
    pub gaps: Vec<Gap>,
}

impl Batch {
    pub(super) fn note(&mut self, notice: Notice) {
        notice.append(&mut self.lines, Nanos::now());
        if let Notice::Gap(gap) = notice {
            self.gaps.push(gap);
        }
    }
}

/// The records that wait for the writer, and what the writer reports back.
#[derive(Debug)]
pub(crate) struct Queue {
    state: Mutex<State>,
    closing: Condvar,
}

#[derive(Debug)]
struct State {
    next: Batch,
    /// The last record that was found in the file at startup.
    in_file: Option<(Position, u32)>,
    /// The records that were dropped since the queue filled up.
    overflow: Option<Gap>,
    stats: AuditStats,
    failure: Option<Error>,
    reported_at: Instant,
    is_closing: bool,
    is_closed: bool,
}

impl Queue {
    /// A queue for a log that is complete through `saved`, and has further records up to `in_file`.
    pub(super) fn new(saved: Option<Position>, in_file: Option<(Position, u32)>) -> Queue {
        // The last command in the file may have more steps.
        let before_last = in_file.map(|(last, _)| Position {
            version: Version(last.version.0.saturating_sub(1)),
            ..last
        });
        let state = State {
            next: Batch {
                through: saved.max(before_last),
                ..Batch::default()
            },
            in_file,
            overflow: None,
            stats: AuditStats::default(),
            failure: None,
            reported_at: Instant::now(),
            is_closing: false,
            is_closed: false,
        };
        Queue {
            state: Mutex::new(state),
            closing: Condvar::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Moves everything that is queued into `empty`, and reuses its buffer.
    pub(super) fn take(&self, empty: &mut Batch) {
        let mut state = self.state();
        if let Some(gap) = state.overflow.take() {
            state.next.note(Notice::Gap(gap));
        }
        empty.through = state.next.through;
        std::mem::swap(&mut state.next, empty);
    }

    /// Takes the result of one of the writer's rounds, after which it still holds `unwritten` bytes.
    pub(super) fn report(&self, written: u64, unwritten: usize, failure: Option<Error>) {
        let mut state = self.state();
        state.stats.written += written;
        state.stats.queued_bytes = unwritten as u64;
        (state.failure, state.reported_at) = (failure, Instant::now());
    }

    /// Counts a gap that the writer has found itself.
    pub(super) fn count_gap(&self) {
        self.state().stats.gaps += 1;
    }

    /// Pauses the writer. Returns early, and `true`, if the log is being closed.
    pub(super) fn pause(&self, duration: Duration) -> bool {
        let is_open = |state: &mut State| !state.is_closing;
        let waited = self
            .closing
            .wait_timeout_while(self.state(), duration, is_open);
        waited.unwrap_or_else(PoisonError::into_inner).0.is_closing
    }

    /// Asks the writer to finish, and returns whether it did in time.
    pub(super) fn close(&self, timeout: Duration) -> bool {
        let mut state = self.state();
        state.is_closing = true;
        self.closing.notify_all();
        let is_running = |state: &mut State| !state.is_closed;
        let waited = self.closing.wait_timeout_while(state, timeout, is_running);
        waited.unwrap_or_else(PoisonError::into_inner).0.is_closed
    }

    /// Notes that the writer has finished.
    pub(super) fn set_closed(&self) {
        self.state().is_closed = true;
        self.closing.notify_all();
    }

    /// Checks that the log is being written.
    ///
    /// # Errors
    /// The writer's present failure, with its remedy.
    pub(crate) fn check(&self) -> Result<()> {
        let state = self.state();
        if state.reported_at.elapsed() >= STALLED_AFTER {
            let text = "the audit log's disk is not responding: check the kernel's log";
            return Err(Error::new(Code::Io, text));
        }
        state.failure.clone().map_or(Ok(()), Err)
    }

    /// The counters.
    pub(crate) fn stats(&self) -> AuditStats {
        let is_failing = self.check().is_err();
        let state = self.state();
        AuditStats {
            queued_bytes: state.stats.queued_bytes + state.next.lines.len() as u64,
            is_failing,
            ..state.stats
        }
    }
}

impl State {
    fn note_gap(&mut self, gap: Gap) {
        self.stats.gaps += 1;
        self.next.note(Notice::Gap(gap));
    }

    /// Adds a notice unless an entry continues where the log ends.
    fn check_continuity(&mut self, records: &Records<'_>) {
        let start = records.after.version;
        match self.next.through {
            None => self.next.note(Notice::Start(start)),
            Some(end) if end.incarnation != records.through.incarnation => {
                self.next.note(Notice::Restore(start));
            }
            Some(end) if end < records.after => self.note_gap(Gap {
                after: end.version,
                through: start,
                lost: None,
                reason: Reason::NotRecorded,
            }),
            Some(_) => {}
        }
    }
}

impl Sink for Queue {
    fn resume_after(&self) -> Option<(Position, u32)> {
        let state = self.state();
        let whole = state.next.through.map(|through| (through, u32::MAX));
        whole.max(state.in_file)
    }

    fn push(&self, records: Records<'_>) {
        let state = &mut *self.state();
        // After a restart the state machine replays entries that the log has.
        if Some(records.through) <= state.next.through {
            return;
        }
        state.check_continuity(&records);
        state.next.through = Some(records.through);
        let gap = |lost| Gap {
            after: records.after.version,
            through: records.through.version,
            lost: Some(lost),
            reason: Reason::Overflow,
        };
        if state.next.lines.len() < QUEUE_LEN_MAX {
            state.next.lines.extend_from_slice(records.lines);
            state.next.records += records.count;
            if records.dropped > 0 {
                state.stats.lost += records.dropped;
                state.note_gap(gap(records.dropped));
            }
        } else if records.count > 0 {
            let lost = records.count + records.dropped;
            state.stats.lost += lost;
            state.stats.gaps += u64::from(state.overflow.is_none());
            let overflow = state.overflow.get_or_insert(gap(0));
            overflow.through = records.through.version;
            overflow.lost = overflow.lost.map(|before| before + lost);
        }
    }
}
