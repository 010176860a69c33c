//! The calls that wait for a decision of the coherence core, and the deadlines of one step.

use std::ops::Range;
use std::time::Instant;

/// Identifies a request of the kernel, or another task that waits for the core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CallId(pub u64);

/// The core's decision on a waiting call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The call continues.
    Proceed,
    /// The write-back of pages stores only these ranges. Newer data is in the others.
    ProceedWith(Vec<Range<u64>>),
    /// The `setattr`, or the lookup of a probe, replies with this size.
    ReplyWithSize(u64),
    /// The read starts again.
    Retry,
    /// The request fails with `EINTR`.
    Refuse,
    /// The kernel still has a stale dentry, but the acknowledgement can wait no longer.
    Late,
}

/// The time of a step, and the earliest deadline that the step has found to be in the future.
#[derive(Debug)]
pub struct Clock {
    pub now: Instant,
    next: Option<Instant>,
}

impl Clock {
    /// Starts a step at `now`.
    pub fn at(now: Instant) -> Clock {
        Clock { now, next: None }
    }

    /// Whether a deadline has passed. If not, the core asks for another step at that time.
    pub fn is_due(&mut self, deadline: Instant) -> bool {
        if self.now < deadline {
            self.next = Some(self.next.map_or(deadline, |next| next.min(deadline)));
        }
        self.now >= deadline
    }

    /// Returns the time of a timer to start, unless the `running` one is early enough.
    pub fn new_timer(&self, running: &mut Option<Instant>) -> Option<Instant> {
        running.take_if(|at| *at <= self.now);
        let next = self
            .next
            .filter(|next| running.is_none_or(|at| *next < at))?;
        Some(*running.insert(next))
    }
}
