//! Group commit: batches the waiting commands into one log entry.
//!
//! Raft waits for every entry to be synced, so throughput is the sync rate times the commands per entry. Up to two
//! entries are in flight, so that one is applied while the next is synced.
//!
//! An entry also costs the group as much CPU time as a dozen commands do. So while commands arrive faster than entries
//! commit, a small entry waits briefly for more, as in Nagle's algorithm. A command on an idle shard never
//! waits, and a lone mutation beside a flood gets an entry of its own: see [`backlog`].

mod backlog;
mod traffic;

pub use traffic::Origin;

use crate::types::Pending;
use backlog::{Backlog, Caller, Waiting};
use bytes::Bytes;
use quarry_common::sync::lock;
use quarry_common::task::{self, poll_once};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_store::entry::{COMMAND_LEN_MAX, Entry, decode_answers};
use std::collections::VecDeque;
use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// The limit on entries that are proposed but not yet applied, apart from one with urgent commands.
const IN_FLIGHT_MAX: usize = 2;

/// The longest that a small entry waits for the one in flight. Where a commit takes longer, entries are too rare for
/// their CPU time to matter, and overlapping them matters more.
const HOLD_MAX: Duration = Duration::from_millis(50);

/// How often a small entry lets other tasks run, as long as they add commands.
const YIELDS_MAX: usize = 4;

/// The time of the next entry in microseconds since 1970. It may go back: the state machine keeps versions in order.
pub type Clock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// The destination of batched entries.
pub(crate) trait Propose: Send + Sync + 'static {
    /// Appends an entry after all earlier ones. The inner future yields its reply.
    fn propose(&self, entry: Bytes) -> Pending<'_, Pending<'static, Bytes>>;

    /// The time that disks and network need to commit an entry.
    fn commit_time(&self) -> Duration;
}

/// Accepts commands for group commit. When the last handle is dropped, the queued commands are proposed and the task
/// ends.
pub(crate) struct Batcher {
    /// The task owns the backlog, so that its end fails the waiting commands.
    backlog: Weak<Mutex<Backlog>>,
    wake: mpsc::Sender<()>,
}

impl Batcher {
    /// Starts the batching task.
    pub(crate) fn start(log: Arc<dyn Propose>, clock: Clock) -> Batcher {
        Batcher::holding_for(HOLD_MAX, log, clock)
    }

    fn holding_for(hold: Duration, log: Arc<dyn Propose>, clock: Clock) -> Batcher {
        let (wake, woken) = mpsc::channel(1);
        let owned = Arc::default();
        let backlog = Arc::downgrade(&owned);
        task::spawn(run_batches(owned, woken, hold, log, clock));
        Batcher { backlog, wake }
    }

    /// Proposes a command and returns its reply. Commands that one caller proposes without waiting are applied in that
    /// order. Dropping the future after its first poll does not cancel the command, which may still be applied.
    pub(crate) async fn propose(&self, origin: Option<Origin>, command: Bytes) -> Result<Bytes> {
        if command.len() > COMMAND_LEN_MAX {
            return Err(Error::new(
                Code::TooBig,
                format!(
                    "a command of {} bytes exceeds the limit of {COMMAND_LEN_MAX} bytes",
                    command.len()
                ),
            ));
        }
        let (answer, answered) = oneshot::channel();
        let wakes = {
            let backlog = self.backlog.upgrade().ok_or_else(stopping)?;
            let mut backlog = lock(&backlog);
            backlog.push(Waiting {
                command,
                origin,
                answer,
            })?;
            backlog.count() == 1 || backlog.is_urgent()
        };
        if wakes {
            // A full channel wakes the task too, and a closed one has dropped `answer`.
            self.wake.try_send(()).ok();
        }
        answered.await.map_err(|_| stopping())?
    }
}

fn stopping() -> Error {
    Error::new(
        Code::Stopping,
        "this metaserver is stopping: the command may or may not have been applied",
    )
}

/// An entry that is proposed but not yet answered.
struct Proposed {
    answer: Pending<'static, Bytes>,
    callers: Vec<Caller>,
    is_urgent: bool,
}

/// The proposed entries, oldest first. Raft answers them in that order.
#[derive(Default)]
struct InFlight(VecDeque<Proposed>);

impl InFlight {
    /// Waits for the oldest entry and answers its callers. Returns `None` at once if there is none. Cancel-safe.
    async fn finish_oldest(&mut self) -> Option<()> {
        let answer = self.0.front_mut()?.answer.as_mut().await;
        deliver(answer, self.0.pop_front()?.callers);
        Some(())
    }

    /// Whether an entry in flight has several commands.
    fn has_shared_entry(&self) -> bool {
        self.0.iter().any(|entry| entry.callers.len() > 1)
    }

    /// Decides whether another entry may start.
    fn next(&self, backlog: &Backlog) -> Next {
        let urgent = self.0.iter().filter(|entry| entry.is_urgent).count();
        // The next lone mutation will wait for every entry in flight.
        let most = if backlog.is_contended() { 1 } else { IN_FLIGHT_MAX };
        if backlog.is_urgent() && urgent == 0 {
            Next::Urgent
        } else if backlog.count() > 0 && self.0.len() - urgent < most {
            Next::Ordinary
        } else {
            Next::Wait
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Next {
    Urgent,
    Ordinary,
    Wait,
}

async fn run_batches(
    backlog: Arc<Mutex<Backlog>>,
    mut woken: mpsc::Receiver<()>,
    hold: Duration,
    log: Arc<dyn Propose>,
    clock: Clock,
) {
    let mut in_flight = InFlight::default();
    // Whether the last entry or one ahead of it had several commands.
    let mut is_busy = false;
    loop {
        while poll_once(pin!(in_flight.finish_oldest())) == Poll::Ready(Some(())) {}
        let next = in_flight.next(&lock(&backlog));
        let taken = match next {
            Next::Urgent => lock(&backlog).take_urgent(),
            Next::Ordinary => {
                if is_busy {
                    linger(&backlog, &mut in_flight, hold).await;
                }
                lock(&backlog).take(log.commit_time())
            }
            Next::Wait => tokio::select! {
                biased;
                Some(()) = in_flight.finish_oldest() => continue,
                Some(()) = woken.recv() => continue,
                else => return,
            },
        };
        let (commands, callers) = taken
            .into_iter()
            .map(|one| (one.command, one.answer))
            .unzip();
        let time_us = clock();
        let entry = Entry { time_us, commands }.encode();
        match log.propose(entry).await {
            Ok(answer) => in_flight.0.push_back(Proposed {
                answer,
                callers,
                is_urgent: next == Next::Urgent,
            }),
            Err(error) => deliver(Err(error), callers),
        }
        debug_assert!(
            in_flight.0.len() <= IN_FLIGHT_MAX + 1,
            "only one urgent entry exceeds the limit on entries in flight"
        );
        is_busy = in_flight.has_shared_entry();
    }
}

/// Lets commands queue up: until the entry in flight is answered, and then while more keep arriving.
async fn linger(backlog: &Mutex<Backlog>, in_flight: &mut InFlight, hold: Duration) {
    if lock(backlog).wants_more() {
        let _either_way = tokio::time::timeout(hold, in_flight.finish_oldest()).await;
    }
    for _ in 0..YIELDS_MAX {
        let before = lock(backlog).count();
        if !lock(backlog).wants_more() {
            return;
        }
        // The runtime polls its sockets before it resumes this task.
        tokio::task::yield_now().await;
        if lock(backlog).count() == before {
            return;
        }
    }
}

fn deliver(answer: Result<Bytes>, callers: Vec<Caller>) {
    let answers = answer.and_then(|answer| {
        let answers = decode_answers(&answer)?;
        if answers.len() != callers.len() {
            return Err(Error::bug(format!(
                "{} commands of an entry produced {} replies",
                callers.len(),
                answers.len()
            )));
        }
        Ok(answers)
    });
    // A caller may have stopped waiting.
    match answers {
        Ok(answers) => {
            for (caller, answer) in callers.into_iter().zip(answers) {
                caller.send(Ok(answer)).ok();
            }
        }
        Err(error) => {
            for caller in callers {
                caller.send(Err(error.clone())).ok();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::backlog::{BATCH_LEN_MAX, ENOUGH_LEN, SHORT_CHANGES, WAITING_LEN_MAX};
    use super::*;
    use quarry_metaserver_store::entry::encode_answers;
    use std::sync::atomic::{AtomicU64, Ordering};
    use tokio::sync::Semaphore;

    /// Records entries, and echoes each command as its reply when the test allows it.
    struct Recorder {
        entries: Mutex<Vec<Entry>>,
        let_through: Arc<Semaphore>,
    }

    impl Propose for Recorder {
        fn commit_time(&self) -> Duration {
            Duration::ZERO
        }

        fn propose(&self, entry: Bytes) -> Pending<'_, Pending<'static, Bytes>> {
            Box::pin(async move {
                let entry = Entry::decode(&entry)?;
                let answer = encode_answers(&entry.commands);
                self.entries.lock().unwrap().push(entry);
                let gate = Arc::clone(&self.let_through);
                let answer: Pending<'static, Bytes> = Box::pin(async move {
                    gate.acquire().await.unwrap().forget();
                    Ok(answer)
                });
                Ok(answer)
            })
        }
    }

    fn recorder() -> (Arc<Recorder>, Batcher) {
        recorder_holding_for(HOLD_MAX)
    }

    fn recorder_holding_for(hold: Duration) -> (Arc<Recorder>, Batcher) {
        let let_through = Arc::new(Semaphore::new(0));
        let log = Arc::new(Recorder {
            entries: Mutex::default(),
            let_through,
        });
        let ticks = AtomicU64::new(100);
        // A clock that goes backwards.
        let clock: Clock = Arc::new(move || ticks.fetch_sub(1, Ordering::Relaxed));
        let batcher = Batcher::holding_for(hold, Arc::clone(&log) as Arc<dyn Propose>, clock);
        (log, batcher)
    }

    fn number(i: u32) -> Bytes {
        Bytes::copy_from_slice(&i.to_be_bytes())
    }

    #[tokio::test]
    async fn commands_that_wait_share_entries_in_their_order_with_two_in_flight() {
        let (log, batcher) = recorder();
        let batcher = Arc::new(batcher);
        let mut callers = Vec::new();
        for i in 0..1_300u32 {
            let batcher = Arc::clone(&batcher);
            callers.push(tokio::spawn(async move {
                batcher.propose(None, number(i)).await
            }));
            if i < 2 {
                // The first two commands get an entry each, which reaches the in-flight limit.
                while log.entries.lock().unwrap().len() as u32 <= i {
                    tokio::task::yield_now().await;
                }
            }
        }
        for _ in 0..1_000 {
            tokio::task::yield_now().await;
        }
        assert_eq!(
            log.entries.lock().unwrap().len(),
            2,
            "a third entry does not start"
        );
        log.let_through.add_permits(1_000);
        for (i, caller) in callers.into_iter().enumerate() {
            assert_eq!(caller.await.unwrap().unwrap(), number(i as u32));
        }
        let entries = log.entries.lock().unwrap();
        let sizes: Vec<_> = entries.iter().map(|entry| entry.commands.len()).collect();
        assert_eq!(sizes, [1, 1, 512, 512, 274]);
        let all: Vec<_> = entries
            .iter()
            .flat_map(|entry| entry.commands.clone())
            .collect();
        assert_eq!(all, (0..1_300).map(number).collect::<Vec<_>>());
        let times: Vec<_> = entries.iter().map(|entry| entry.time_us).collect();
        assert_eq!(
            times,
            [100, 99, 98, 97, 96],
            "a corrected clock is followed"
        );
    }

    /// Proposes `count` commands at once, lets the batcher run, and returns the sizes of all entries so far.
    async fn sizes_after(log: &Recorder, batcher: &Arc<Batcher>, count: u32) -> Vec<usize> {
        let batcher = Arc::clone(batcher);
        tokio::spawn(async move {
            let proposals = (0..count).map(|i| batcher.propose(None, number(i)));
            tokio::task::unconstrained(futures_in_order(proposals)).await
        });
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        let entries = log.entries.lock().unwrap();
        entries.iter().map(|entry| entry.commands.len()).collect()
    }

    #[tokio::test]
    async fn a_small_entry_waits_for_a_shared_one_in_flight_and_a_large_one_does_not() {
        let (log, batcher) = recorder_holding_for(Duration::from_secs(3_600));
        let batcher = Arc::new(batcher);
        assert_eq!(sizes_after(&log, &batcher, 3).await, [3]);
        assert_eq!(sizes_after(&log, &batcher, 1).await, [3]);
        assert_eq!(sizes_after(&log, &batcher, 4).await, [3]);
        log.let_through.add_permits(1);
        assert_eq!(sizes_after(&log, &batcher, 0).await, [3, 5]);
        assert_eq!(sizes_after(&log, &batcher, 200).await, [3, 5, 200]);
    }

    #[tokio::test]
    async fn a_slow_commit_holds_the_next_entry_only_briefly() {
        let (log, batcher) = recorder();
        let batcher = Arc::new(batcher);
        assert_eq!(sizes_after(&log, &batcher, 3).await, [3]);
        sizes_after(&log, &batcher, 1).await;
        tokio::time::sleep(2 * HOLD_MAX).await;
        assert_eq!(sizes_after(&log, &batcher, 0).await, [3, 1]);
    }

    #[tokio::test]
    async fn one_small_entry_behind_a_shared_one_does_not_end_the_waiting() {
        let (log, batcher) = recorder_holding_for(Duration::from_secs(3_600));
        let batcher = Arc::new(batcher);
        assert_eq!(sizes_after(&log, &batcher, 3).await, [3]);
        // A long command is not held, so it gets its own entry.
        let long = Arc::clone(&batcher);
        tokio::spawn(async move { long.propose(None, vec![0; ENOUGH_LEN].into()).await });
        assert_eq!(sizes_after(&log, &batcher, 0).await, [3, 1]);
        log.let_through.add_permits(1);
        assert_eq!(sizes_after(&log, &batcher, 1).await, [3, 1]);
        assert_eq!(sizes_after(&log, &batcher, 2).await, [3, 1]);
        log.let_through.add_permits(1);
        assert_eq!(sizes_after(&log, &batcher, 0).await, [3, 1, 3]);
    }

    #[tokio::test]
    async fn a_lone_mutation_does_not_wait_for_a_place_among_the_entries_of_a_flood() {
        let (log, batcher) = recorder();
        let batcher = Arc::new(batcher);
        let queue = |session| {
            let origin = Some(traffic::tests::unlink(0, session));
            assert!(poll_once(pin!(batcher.propose(origin, number(0)))).is_pending());
        };
        for _ in 0..2_000 {
            queue(1);
        }
        assert_eq!(sizes_after(&log, &batcher, 0).await, [512, 512]);
        queue(2);
        assert_eq!(sizes_after(&log, &batcher, 0).await, [512, 512, 1]);
        log.let_through.add_permits(3);
        assert_eq!(sizes_after(&log, &batcher, 0).await[3], SHORT_CHANGES);
    }

    #[tokio::test]
    async fn an_entry_is_never_longer_than_its_limit() {
        let (log, batcher) = recorder();
        log.let_through.add_permits(1_000);
        let large = Bytes::from(vec![7; COMMAND_LEN_MAX / 3]);
        let proposals = (0..8).map(|_| batcher.propose(None, large.clone()));
        for answer in futures_in_order(proposals).await {
            assert_eq!(answer.unwrap().len(), large.len());
        }
        for entry in log.entries.lock().unwrap().iter() {
            assert!(entry.encode().len() <= quarry_common::limits::RAFT_ENTRY_LEN_MAX);
        }
        log.entries.lock().unwrap().clear();
        let middling = Bytes::from(vec![7; BATCH_LEN_MAX / 3]);
        let proposals = (0..8).map(|_| batcher.propose(None, middling.clone()));
        for answer in futures_in_order(proposals).await {
            answer.unwrap();
        }
        for entry in log.entries.lock().unwrap().iter() {
            assert!(entry.encode().len() <= BATCH_LEN_MAX + 1_024);
        }
        let error = batcher
            .propose(None, Bytes::from(vec![0; COMMAND_LEN_MAX + 1]))
            .await
            .unwrap_err();
        assert_eq!(error.code, Code::TooBig);
    }

    #[tokio::test]
    async fn queued_command_bytes_are_bounded() {
        let (log, batcher) = recorder();
        let large = Bytes::from(vec![7; COMMAND_LEN_MAX]);
        let count = 2 * WAITING_LEN_MAX / COMMAND_LEN_MAX;
        let batcher = Arc::new(batcher);
        let proposals = (0..count).map(|_| {
            let (batcher, large) = (Arc::clone(&batcher), large.clone());
            tokio::spawn(async move { batcher.propose(None, large).await })
        });
        let proposals: Vec<_> = proposals.collect();
        tokio::task::yield_now().await;
        log.let_through.add_permits(1_000);
        let mut refused = 0;
        for proposal in proposals {
            match proposal.await.unwrap() {
                Ok(_) => {}
                Err(error) => {
                    assert_eq!(error.code, Code::Overloaded);
                    refused += 1;
                }
            }
        }
        assert!((1..count).contains(&refused), "{refused} of {count}");
    }

    async fn futures_in_order<F: Future>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
        let mut pinned: Vec<_> = futures.map(Box::pin).collect();
        let mut outputs: Vec<_> = pinned.iter().map(|_| None).collect();
        std::future::poll_fn(|cx| {
            for (future, output) in pinned.iter_mut().zip(&mut outputs) {
                if output.is_none()
                    && let std::task::Poll::Ready(value) = future.as_mut().poll(cx)
                {
                    *output = Some(value);
                }
            }
            if outputs.iter().all(Option::is_some) {
                std::task::Poll::Ready(())
            } else {
                std::task::Poll::Pending
            }
        })
        .await;
        outputs.into_iter().flatten().collect()
    }
}
