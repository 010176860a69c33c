//! Times the requests that a server handles, and logs the slow ones with where their time went.
//!
//! A handler runs inside a [`scope`] and ends with [`finish`]. The code below it marks its waits with [`phase`], which
//! finds the request through a task-local value. Outside of a scope these functions do nothing.

mod describe;
mod slow;

pub use describe::{
    describe_data, describe_fragment_stream, describe_meta, describe_read_stream,
    describe_write_stream,
};
pub use slow::{SLOW_REQUEST_VARIABLE, slow_requests};
#[doc(hidden)]
pub use {describe::meta_label, slow::RateLimit};

use crate::error::Code;
use crate::ids::{ChunkId, DiskId, InodeId, RequestNumber, SessionId};
use crate::net::Connection;
use std::cell::RefCell;
use std::time::{Duration, Instant};

tokio::task_local! {
    static CURRENT: RefCell<Trace>;
}

/// Something that a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The request's turn in an admission queue or a disk's queue.
    Queue,
    /// The leader's confirmation that it still leads, before a read.
    Barrier,
    /// Write-back mounts that return their delegations.
    Recall,
    /// Dataservers that confirm chunks after their placement group has changed.
    Confirm,
    /// Raft: batching, syncing on a majority, and applying.
    Commit,
    /// Mounts that drop what they have cached.
    Invalidate,
    /// A dataserver's own disk.
    Disk,
    /// The next dataserver of a write pipeline.
    Replica,
}

impl Phase {
    /// Every phase, in the order of declaration.
    pub const ALL: [Phase; 8] = [
        Phase::Queue,
        Phase::Barrier,
        Phase::Recall,
        Phase::Confirm,
        Phase::Commit,
        Phase::Invalidate,
        Phase::Disk,
        Phase::Replica,
    ];

    /// The phase's name in logs.
    pub fn name(self) -> &'static str {
        match self {
            Phase::Queue => "queue",
            Phase::Barrier => "barrier",
            Phase::Recall => "recall",
            Phase::Confirm => "confirm",
            Phase::Commit => "commit",
            Phase::Invalidate => "invalidate",
            Phase::Disk => "disk",
            Phase::Replica => "replica",
        }
    }
}

/// A group of requests whose latencies are comparable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Class {
    /// Reads of the namespace, or of a little data.
    Read,
    /// Changes of the namespace, or writes of small chunks.
    Write,
    /// Sessions, the cluster map, heartbeats and administration.
    Control,
    /// Long polls. They are never slow.
    Wait,
    /// Work on whole chunks, whose duration depends on their size and on the peer. It is slow if a single wait is.
    Stream,
}

impl Class {
    /// The class's name in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Class::Read => "read",
            Class::Write => "write",
            Class::Control => "control",
            Class::Wait => "wait",
            Class::Stream => "stream",
        }
    }
}

/// A request that has been answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Finished {
    /// The operation, from a fixed set of names such as `create` or `write_small`.
    pub op: &'static str,
    /// The group of the operation.
    pub class: Class,
    /// The time from its arrival to its reply.
    pub elapsed: Duration,
    /// Why it failed, if it did.
    pub error: Option<Code>,
}

/// The operation and the object of a request.
#[derive(Clone, Copy, Debug)]
struct Request {
    op: &'static str,
    class: Class,
    /// The client's own id of a change.
    id: Option<(SessionId, RequestNumber)>,
    inode: Option<InodeId>,
    disk: Option<DiskId>,
    chunk: Option<ChunkId>,
}

impl Request {
    fn new(op: &'static str, class: Class) -> Request {
        Request {
            op,
            class,
            id: None,
            inode: None,
            disk: None,
            chunk: None,
        }
    }
}

/// A request in progress.
#[derive(Clone, Copy, Debug)]
struct Trace {
    request: Request,
    began: Instant,
    /// Microseconds per phase. The value is moved at every poll, so it is kept small.
    waited: [u32; Phase::ALL.len()],
    longest_wait: u32,
    error: Option<Code>,
}

impl Trace {
    fn new() -> Trace {
        Trace {
            request: Request::new("malformed", Class::Control),
            began: Instant::now(),
            waited: Default::default(),
            longest_wait: 0,
            error: None,
        }
    }

    fn add(&mut self, phase: Phase, wait: Duration) {
        let micros = u32::try_from(wait.as_micros()).unwrap_or(u32::MAX);
        let sum = &mut self.waited[phase as usize];
        *sum = sum.saturating_add(micros);
        self.longest_wait = self.longest_wait.max(micros);
    }
}

fn update(change: impl FnOnce(&mut Trace)) {
    // Background work shares code with requests, and has no trace.
    let _untraced = CURRENT.try_with(|trace| change(&mut trace.borrow_mut()));
}

/// Runs the handler of a request that has just arrived.
pub fn scope<F: Future>(handler: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(RefCell::new(Trace::new()), handler)
}

/// Counts the time until it is dropped towards a phase of the current request.
#[derive(Debug)]
#[must_use = "the phase ends when this is dropped"]
pub struct PhaseTimer {
    phase: Phase,
    began: Instant,
}

impl Drop for PhaseTimer {
    fn drop(&mut self) {
        update(|trace| trace.add(self.phase, self.began.elapsed()));
    }
}

/// Starts a wait of the current request.
pub fn phase(phase: Phase) -> PhaseTimer {
    let began = Instant::now();
    PhaseTimer { phase, began }
}

/// Notes that the current request has failed.
pub fn fail(code: Code) {
    update(|trace| trace.error = Some(code));
}

/// Ends the current request, which came over `connection`, and logs it if it was slow.
pub fn finish(connection: &Connection) -> Finished {
    let trace = CURRENT.try_with(|trace| *trace.borrow());
    let trace = trace.unwrap_or_else(|_| Trace::new());
    let elapsed = trace.began.elapsed();
    slow::log_if_slow(&trace, elapsed, connection);
    Finished {
        op: trace.request.op,
        class: trace.request.class,
        elapsed,
        error: trace.error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn current() -> Trace {
        CURRENT.with(|trace| *trace.borrow())
    }

    #[tokio::test]
    async fn a_wait_counts_for_its_own_request_even_if_it_is_cancelled() {
        let pause = Duration::from_millis(5);
        let waits = scope(async {
            tokio::select! {
                biased;
                () = async {
                    let _timer = phase(Phase::Disk);
                    std::future::pending::<()>().await;
                } => {}
                () = async { tokio::time::sleep(pause).await } => {}
            }
            current()
        });
        let fails = scope(async {
            tokio::task::yield_now().await;
            fail(Code::NotFound);
            current()
        });
        let (waits, fails) = tokio::join!(waits, fails);
        assert!(waits.waited[Phase::Disk as usize] >= 5_000, "{waits:?}");
        assert_eq!(waits.waited.iter().sum::<u32>(), waits.longest_wait);
        assert_eq!((waits.error, fails.error), (None, Some(Code::NotFound)));
        assert_eq!(fails.longest_wait, 0);
    }

    #[test]
    fn phases_are_listed_in_the_order_of_their_numbers() {
        let numbers = Phase::ALL.map(|phase| phase as usize);
        assert!(numbers.into_iter().eq(0..Phase::ALL.len()));
    }
}
