//! Writes one range of a file to the dataservers. This is the IO shell around [`core`].
//!
//! Each range has its own task, so the next range's stream opens while the previous seal awaits its acknowledgement.
//! Failures are retried here: after a failed member, an outdated map or a full disk, the write continues in a new chunk
//! on other disks.

pub mod core;
mod small;

use self::core::{Core, Durable, HELD_MAX, Part, Plan};
use crate::data::health::IoKind;
use crate::data::refusals::Refusals;
use crate::data::{DataLink, Target, space_wait};
use crate::meta::session::ranges::OpenChunk;
use crate::transport::stall_timeout::with_stall_timeout;
use crate::transport::{Peer, WriteStream};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::error::{Code, Error, Kind, Result};
use quarry_common::ids::{DiskId, ShardId};
use quarry_common::limits::{FRAME_LEN_MAX, STREAM_SILENCE_MAX};
use quarry_common::retry::Backoff;
use quarry_common::task;
use quarry_common::token::{Receipt, receipt};
use quarry_common::wire::data::{WriteChunk, WriteReply};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

/// Stall timeout of a stream that neither accepts nor acknowledges data; longer on slow links (see
/// [`with_stall_timeout`]). It exceeds the time a dataserver needs to flush everything in flight to a slow disk.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How often an idle stream checks whether an acknowledgement has become due.
const IDLE_POLL: Duration = Duration::from_secs(1);

/// How long to wait for the reason after a server stops reading. The reason may need a retransmission and arrive after
/// the stop. The server closes both directions, so this rarely runs out.
const REFUSAL_WAIT: Duration = Duration::from_secs(3);

/// Protocol errors are not transient: this many in a row fail the transfer.
const PROTOCOL_ERRORS_MAX: u32 = 8;

/// The cluster counts as full after this many consecutive chunks hit a full disk.
const FULL_MAX: u32 = 24;

/// The longest wait for space without any progress, also for clients that have no deadline.
const SPACE_WAIT_MAX: Duration = Duration::from_secs(300);

/// A part of a range stored in one chunk, with the receipt that proves it durable.
#[derive(Debug)]
pub struct WrittenPart {
    /// Where it starts in the range.
    pub offset: u64,
    /// The members' acknowledgement.
    pub receipt: Receipt,
    /// The chunk, which stays open with the metaserver until this is dropped.
    chunk: OpenChunk,
}

impl WrittenPart {
    /// Returns whether the chunk's session was lost, so that it cannot be committed.
    pub fn is_lost(&self) -> bool {
        self.chunk.is_lost()
    }
}

/// A range of a file that is being written. Dropping it cancels the transfer.
pub struct RangeWriter {
    shared: Arc<Shared>,
    task: JoinHandle<Result<Vec<WrittenPart>>>,
}

struct Shared {
    core: Mutex<Core>,
    /// Notified when data arrives or the range ends.
    fed: Notify,
    /// Notified when data is acknowledged.
    has_space: Notify,
}

impl Shared {
    fn core(&self) -> MutexGuard<'_, Core> {
        self.core.lock().expect("no holder of this lock panics")
    }
}

impl Drop for RangeWriter {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl RangeWriter {
    /// Starts a range of a file in `shard`.
    pub fn start(link: Arc<DataLink>, shard: ShardId) -> RangeWriter {
        let shared = Arc::new(Shared {
            core: Mutex::default(),
            fed: Notify::new(),
            has_space: Notify::new(),
        });
        let runner = Runner {
            link,
            shard,
            shared: shared.clone(),
            parts: Vec::new(),
        };
        RangeWriter {
            task: task::spawn(runner.run()),
            shared,
        }
    }

    /// Appends data once there is buffer space. Cancel-safe: the data is taken completely or not at all. A failed range
    /// takes nothing, and [`RangeWriter::finish`] returns the cause.
    pub async fn push(&self, bytes: &Bytes) {
        loop {
            let has_space = self.shared.has_space.notified();
            tokio::pin!(has_space);
            has_space.as_mut().enable();
            if self.task.is_finished() {
                return;
            }
            {
                let mut core = self.shared.core();
                if core.held_len() < HELD_MAX {
                    core.handle_bytes(bytes.clone());
                    drop(core);
                    self.shared.fed.notify_one();
                    return;
                }
            }
            // The task does not signal its end, so poll for it.
            let _elapsed = tokio::time::timeout(Duration::from_millis(100), has_space).await;
        }
    }

    /// Ends the range, and seals it in the background.
    pub fn end(&self) {
        self.shared.core().handle_end();
        self.shared.fed.notify_one();
    }

    /// Waits until the whole range is durable.
    ///
    /// # Errors
    /// The failure that ended the retries.
    pub async fn finish(mut self) -> Result<Vec<WrittenPart>> {
        self.end();
        match (&mut self.task).await {
            Ok(done) => done,
            Err(error) => Err(Error::bug("a chunk writer task failed").with_source(error)),
        }
    }
}

struct Runner {
    link: Arc<DataLink>,
    shard: ShardId,
    shared: Arc<Shared>,
    parts: Vec<WrittenPart>,
}

/// Why a chunk was abandoned, and which disk caused it, if known.
struct Failure {
    disk: Option<DiskId>,
    /// The member that reported the failure. It may itself be the one that is disconnected.
    reporter: Option<DiskId>,
    error: Error,
    /// How long the pipeline had been idle and healthy before the failure.
    idle: Duration,
}

impl Failure {
    /// Creates a failure attributed to `disk`.
    fn of(disk: Option<DiskId>, error: Error) -> Failure {
        Failure {
            disk,
            reporter: None,
            error,
            idle: Duration::ZERO,
        }
    }

    /// Identifies the reporter: in a pipeline, each member's failure is reported by its predecessor.
    fn among(mut self, members: &[DiskId]) -> Failure {
        let at = members.iter().position(|member| Some(*member) == self.disk);
        let before = at.and_then(|at| at.checked_sub(1));
        self.reporter = before.and_then(|at| members.get(at).copied());
        self
    }

    /// Returns whether a member closed the stream because this client was idle for too long.
    fn is_our_silence(&self) -> bool {
        let told = self.disk.is_some() && self.error.code == Code::Disconnected;
        told && self.idle >= STREAM_SILENCE_MAX - 2 * STALL_TIMEOUT
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::of(None, error)
    }
}

impl Runner {
    async fn run(mut self) -> Result<Vec<WrittenPart>> {
        let mut retry = RetryPolicy::new(self.link.clone(), self.shard);
        loop {
            let plan = self.shared.core().plan();
            let before = self.shared.core().acknowledged();
            let done = match plan {
                Plan::Done => return Ok(self.parts),
                Plan::Wait => {
                    // Data that arrived after the plan was made has already stored a permit.
                    self.shared.fed.notified().await;
                    continue;
                }
                Plan::Small(bytes) => self.small(bytes, retry.deadline()).await,
                Plan::Stream { capacity } => self.stream(capacity, retry.deadline()).await,
            };
            let worked = done.as_ref().is_err_and(|failure| !failure.idle.is_zero());
            if worked || self.shared.core().acknowledged() > before {
                retry = RetryPolicy::new(self.link.clone(), self.shard);
            }
            if let Err(failure) = done {
                retry.handle(failure).await?;
            }
            self.shared.has_space.notify_one();
        }
    }

    async fn small(&mut self, data: Bytes, deadline: Instant) -> Result<(), Failure> {
        let (len, crc) = (data.len() as u32, Crc::of(&data));
        let (target, macs) = small::write(&self.link, self.shard, data, crc, deadline).await?;
        self.link.handle_written(&target);
        let part = self.shared.core().handle_small_written(len, crc, macs);
        self.keep(part, target);
        Ok(())
    }

    fn keep(&mut self, part: Part, target: Target) {
        let durable = receipt::Durable {
            pool: target.chunk.pool,
            chunk: target.chunk.chunk,
            epoch: target.pg_epoch,
            len: part.durable.len,
            crc: part.durable.crc,
        };
        self.parts.push(WrittenPart {
            offset: part.offset,
            receipt: durable.receipt(part.durable.macs),
            chunk: target.chunk,
        });
    }

    async fn stream(&mut self, capacity: u32, deadline: Instant) -> Result<(), Failure> {
        let target = self.link.target(self.shard, false, deadline).await?;
        let header = WriteChunk {
            target: target.wire(),
            capacity,
        };
        let opening = self.link.transport.write(&target.head, header);
        let opened = tokio::time::timeout(STALL_TIMEOUT, opening).await;
        let stream = opened.unwrap_or_else(|_| Err(stalled("could not be opened")));
        let stream = stream.map_err(|error| Failure::of(Some(target.disk), error))?;
        self.shared.core().handle_opened();
        let sent = self.transfer(stream, &target.head, capacity).await;
        match sent {
            Ok(part) => {
                self.link.handle_written(&target);
                self.keep(part, target);
                Ok(())
            }
            Err(mut failure) => {
                failure.disk = match failure.is_our_silence() {
                    true => None,
                    false => failure.disk.or(Some(target.disk)),
                };
                let broke = matches!(failure.error.code, Code::Disconnected | Code::Unreachable);
                let prefix = self.shared.core().give_up(broke);
                let failure = failure.among(&target.members);
                if let Some(part) = prefix {
                    self.keep(part, target);
                }
                Err(failure)
            }
        }
    }

    /// Sends frames and handles acknowledgements until the seal is acknowledged.
    async fn transfer(
        &self,
        stream: WriteStream,
        head: &Peer,
        capacity: u32,
    ) -> Result<Part, Failure> {
        let WriteStream {
            mut sink,
            mut replies,
        } = stream;
        let moved = || self.link.transport.moved(head);
        let sending = async {
            let mut turn = self.link.send_turns.of(head.server, capacity);
            loop {
                turn.take().await;
                let frame = self.shared.core().next_frame();
                match frame {
                    Some(frame) => {
                        let send = turn.sending(sink.send(frame));
                        let sent = with_stall_timeout(STALL_TIMEOUT, moved, send).await;
                        sent.unwrap_or_else(|| Err(stalled("stopped accepting data")))?;
                    }
                    None => {
                        turn.release();
                        self.shared.fed.notified().await;
                    }
                }
            }
        };
        let receiving = async {
            // When the pipeline was first seen idle, and how many bytes it had received.
            let mut idle: Option<(u64, tokio::time::Instant)> = None;
            let failed = |disk, error, idle: Option<(u64, tokio::time::Instant)>| {
                let still = idle.filter(|(sent, _)| self.shared.core().idle_after() == Some(*sent));
                Failure {
                    disk,
                    reporter: None,
                    error,
                    idle: still.map_or(Duration::ZERO, |(_, since)| since.elapsed()),
                }
            };
            loop {
                let awaited = self.shared.core().awaits_reply();
                let next = replies.next();
                let reply = match awaited {
                    true => with_stall_timeout(STALL_TIMEOUT, moved, next).await,
                    false => tokio::time::timeout(IDLE_POLL, next).await.ok(),
                };
                let reply = match reply {
                    Some(Ok(reply)) => reply,
                    Some(Err(error)) => return Err(failed(None, error, idle)),
                    // No reply is due, so silence is fine: the caller may be slow.
                    None if !awaited => {
                        let sent = self.shared.core().idle_after();
                        if idle.map(|(sent, _)| sent) != sent {
                            idle = sent.map(|sent| (sent, tokio::time::Instant::now()));
                        }
                        continue;
                    }
                    None => return Err(stalled("stopped acknowledging data").into()),
                };
                match reply {
                    WriteReply::Ack {
                        len,
                        crc,
                        sealed,
                        macs,
                    } => {
                        let durable = Durable { len, crc, macs };
                        let part = self.shared.core().handle_ack(durable, sealed)?;
                        self.shared.has_space.notify_one();
                        if let Some(part) = part {
                            return Ok(part);
                        }
                    }
                    WriteReply::Failed { disk, error } => {
                        return Err(failed(disk, error, idle));
                    }
                }
            }
        };
        tokio::pin!(receiving);
        let broken: Result<(), Failure> = tokio::select! {
            biased;
            done = &mut receiving => return done,
            broken = sending => broken,
        };
        // Prefer the server's own error.
        let why = tokio::time::timeout(REFUSAL_WAIT, receiving).await;
        match (why, broken) {
            (Ok(outcome), _) => outcome,
            (Err(_), Err(failure)) => Err(failure),
            (Err(_), Ok(())) => Err(Error::bug("the sending task ended unexpectedly").into()),
        }
    }
}

fn stalled(what: &str) -> Error {
    let text = format!(
        "the write pipeline {what} ({} s without progress)",
        STALL_TIMEOUT.as_secs()
    );
    Error::new(Code::Disconnected, text)
}

/// Decides after each failure whether and when to retry.
struct RetryPolicy {
    link: Arc<DataLink>,
    shard: ShardId,
    /// The start and deadline of the current run of failures. It starts at the first failure, since a healthy range may
    /// take any time.
    since_and_deadline: Option<(Instant, Instant)>,
    backoff: Backoff,
    refusals: Refusals,
    protocol_errors: u32,
    full_count: u32,
    full_since: Option<Instant>,
    count: u32,
}

impl RetryPolicy {
    fn new(link: Arc<DataLink>, shard: ShardId) -> RetryPolicy {
        RetryPolicy {
            since_and_deadline: None,
            backoff: Backoff::new(Duration::from_millis(30), Duration::from_secs(2)),
            refusals: Refusals::new(),
            protocol_errors: 0,
            full_count: 0,
            full_since: None,
            count: 0,
            link,
            shard,
        }
    }

    /// Returns the deadline for obtaining the next chunk.
    fn deadline(&self) -> Instant {
        let fresh = || Instant::now() + self.link.deadline;
        self.since_and_deadline
            .map_or_else(fresh, |(_, deadline)| deadline)
    }

    /// Pauses if the cluster is reclaiming space, and otherwise fails with `ClusterFull`.
    async fn wait_for_space(&mut self, error: Error, deadline: Instant) -> Result<()> {
        let (link, now) = (&self.link, Instant::now());
        let deadline = deadline.min(*self.full_since.get_or_insert(now) + SPACE_WAIT_MAX);
        link.same_host.close_files();
        if now < deadline && link.space_wait.is_worthwhile(&link.meta).await {
            tokio::time::sleep(space_wait::RETRY_EVERY).await;
            return Ok(());
        }
        let text = format!(
            "every placement group that was tried has a full disk ({}): add disks, or remove files that are \
             not in any snapshot ({error})",
            link.full_disks(),
        );
        Err(Error::new(Code::ClusterFull, text))
    }

    /// Handles a failure, and returns when the next chunk may be tried.
    async fn handle(&mut self, failure: Failure) -> Result<()> {
        let Failure {
            disk,
            reporter,
            error,
            ..
        } = failure;
        self.count += 1;
        tracing::debug!(?disk, %error, code = ?error.code, "abandoned a chunk");
        let now = Instant::now();
        let (since, mut deadline) = *self
            .since_and_deadline
            .get_or_insert((now, now + self.link.deadline));
        self.link.stall_warning.warn(since, deadline, || {
            format!("cannot write to the dataservers yet ({error})")
        });
        match error.kind() {
            Kind::NoSpace => {
                if let Some(disk) = disk {
                    self.link.health.handle_full(disk, now);
                }
                self.full_count += 1;
                let pool = self.link.written_pool(&self.link.map.get());
                if pool.is_some_and(|pool| self.link.all_full(pool)) || self.full_count >= FULL_MAX
                {
                    return Box::pin(self.wait_for_space(error, deadline)).await;
                }
            }
            Kind::Fenced if error.code == Code::ChunkUsed => {}
            Kind::Fenced if error.code == Code::BadCapability => {
                // The remaining IDs share the refused capability.
                let map = self.link.map.get();
                let pools = map.topology.pools.keys();
                let sessions = &self.link.shards.get(self.shard).sessions;
                pools.for_each(|pool| sessions.discard_ranges(*pool));
                match self.refusals.handle(now) {
                    None => deadline = now,
                    Some(Duration::ZERO) => {}
                    // A new capability was refused too, so prefer other dataservers: this one's clock may be wrong.
                    Some(_) => {
                        disk.inspect(|disk| {
                            self.link.health.handle_failure(*disk, IoKind::Write, now);
                        });
                    }
                }
            }
            // A rejected certificate affects one server. Others may work.
            Kind::Posix(_) if error.code == Code::Configuration && disk.is_some() => {
                disk.inspect(|disk| self.link.handle_failure(*disk, IoKind::Write, &error));
                self.protocol_errors += 1;
            }
            Kind::Malformed | Kind::Bug => {
                disk.inspect(|disk| self.link.handle_failure(*disk, IoKind::Write, &error));
                self.protocol_errors += 1;
            }
            Kind::Posix(_) => return Err(error),
            Kind::Retry | Kind::Refresh | Kind::Fenced | Kind::Corrupt | Kind::Unavailable => {
                if error.code != Code::OldMap {
                    disk.inspect(|disk| self.link.handle_failure(*disk, IoKind::Write, &error));
                    reporter.inspect(|disk| {
                        self.link.health.handle_failure(*disk, IoKind::Write, now);
                    });
                }
                if let Some(refusal) = self.link.refresh().await {
                    return Err(refusal);
                }
            }
        }
        if self.protocol_errors > PROTOCOL_ERRORS_MAX || Instant::now() >= deadline {
            let text = format!("failed after {} attempts; last error: {error}", self.count);
            return Err(Error::new(error.code, text));
        }
        // Retry the first failure without delay: usually a single member has failed.
        if self.count > 1 {
            self.backoff.wait(deadline).await;
        }
        Ok(())
    }
}

const _: () = assert!(HELD_MAX > FRAME_LEN_MAX as u64);
const _: () = assert!(STREAM_SILENCE_MAX.as_secs() > 4 * STALL_TIMEOUT.as_secs());

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_tells_of_another_member_is_the_one_before_it() {
        let members = [DiskId(5), DiskId(7), DiskId(9)];
        let told = |disk| {
            let error = Error::new(Code::Disconnected, "gone");
            Failure::of(disk, error).among(&members).reporter
        };
        assert_eq!(told(Some(DiskId(9))), Some(DiskId(7)));
        assert_eq!(told(Some(DiskId(7))), Some(DiskId(5)));
        assert_eq!(told(Some(DiskId(5))), None, "that is what the client saw");
        assert_eq!((told(Some(DiskId(1))), told(None)), (None, None));
    }
}
