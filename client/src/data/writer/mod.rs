//! Writes one range of a file to the dataservers. This is the IO shell around [`core`].
//!
//! Each range has its own task, so the next range's stream opens while the previous seal awaits its acknowledgement.
//! Failures are retried here: after a failed member, an outdated map or a full disk, the write continues in a new chunk
//! on other disks.

pub mod core;
mod retry;
mod small;

use self::core::{Core, Durable, HELD_MAX, Part, Plan};
use self::retry::RetryPolicy;
use crate::data::spreading::SpreadChunk;
use crate::data::unacknowledged::Share;
use crate::data::{DataLink, Target};
use crate::meta::session::ranges::OpenChunk;
use crate::transport::WriteStream;
use crate::transport::stall_timeout::{with_stall_timeout, with_stall_timeout_up_to};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::{DiskId, ShardId};
use quarry_common::limits::{FRAME_LEN_MAX, STREAM_SILENCE_MAX};
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::token::{Receipt, receipt};
use quarry_common::wire::data::{WriteChunk, WriteReply};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;

/// Stall timeout of a stream that neither accepts nor acknowledges data; longer on slow links (see
/// [`with_stall_timeout`]). It exceeds the time a dataserver needs to flush everything in flight to a slow disk.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Stall timeout of the acknowledgement of a spread chunk. The buffers of a pipeline can hold all of it, so its progress
/// is invisible.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(30);

/// The longest wait for that acknowledgement while the link makes progress. The spread chunks in flight take this long at
/// 2 Mbit/s.
const SPREAD_WAIT_MAX: Duration = Duration::from_secs(600);

/// How often an idle stream checks whether an acknowledgement has become due. A chunk whose data is all
/// acknowledged is sealed at that time.
const IDLE_POLL: Duration = Duration::from_secs(1);

/// How long to wait for the reason after a server stops reading. The reason may need a retransmission and arrive after
/// the stop. The server closes both directions, so this rarely runs out.
const REFUSAL_WAIT: Duration = Duration::from_secs(3);

/// A part of a range stored in one chunk, with the receipt that proves it durable.
#[derive(Debug)]
pub struct WrittenPart {
    /// Where it starts in the range.
    pub offset: u64,
    /// The members' acknowledgement.
    pub receipt: Receipt,
    /// The chunk, which stays open with the metaserver until this is dropped.
    chunk: Arc<OpenChunk>,
}

impl WrittenPart {
    fn new(part: Part, target: &Target) -> Arc<WrittenPart> {
        let durable = receipt::Durable {
            pool: target.chunk.pool,
            chunk: target.chunk.chunk,
            epoch: target.pg_epoch,
            len: part.durable.len,
            crc: part.durable.crc,
        };
        Arc::new(WrittenPart {
            offset: part.offset,
            receipt: durable.receipt(part.durable.macs),
            chunk: target.chunk.clone(),
        })
    }

    /// Returns where it ends in the range.
    pub fn end(&self) -> u64 {
        self.offset + u64::from(self.receipt.len)
    }

    /// Returns whether the chunk's session was lost, so that it cannot be committed.
    pub fn is_lost(&self) -> bool {
        self.chunk.is_lost()
    }
}

/// A range of a file that is being written. Dropping it and all its [`Flush`]es cancels the transfer.
pub struct RangeWriter(Arc<Transfer>);

/// A wait for the data up to some point of a range.
pub struct Flush {
    parts: oneshot::Receiver<Result<Parts>>,
    _transfer: Arc<Transfer>,
}

type Parts = Vec<Arc<WrittenPart>>;

struct Transfer {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

/// Matches durable parts with the flushes that wait for them.
#[derive(Default)]
struct Results {
    /// The parts with bytes beyond `delivered`. Others are dropped, so that an idle writer keeps no chunk open.
    parts: Parts,
    delivered: u64,
    waiting: VecDeque<(u64, oneshot::Sender<Result<Parts>>)>,
    failure: Option<Error>,
    /// Held until the range is durable or has failed.
    spread_chunk: Option<SpreadChunk>,
}

impl Results {
    /// Adds a part, or a longer prefix of the last one.
    fn add(&mut self, part: Arc<WrittenPart>) {
        self.parts.pop_if(|last| last.offset == part.offset);
        if part.end() > self.delivered {
            self.parts.push(part);
        }
        self.deliver();
    }

    fn deliver(&mut self) {
        let durable = self.parts.last().map_or(self.delivered, |last| last.end());
        let ready = self.waiting.partition_point(|(end, _)| *end <= durable);
        for (end, sender) in self.waiting.drain(..ready) {
            sender.send(Ok(self.parts.clone())).ok();
            self.parts.retain(|part| part.end() > end);
            self.delivered = end;
        }
        if let Some(error) = &self.failure {
            for (_, sender) in self.waiting.drain(..) {
                sender.send(Err(error.clone())).ok();
            }
        }
    }
}

struct Shared {
    core: Mutex<Core>,
    /// The data that the core holds.
    held: Share,
    results: Mutex<Results>,
    /// Notified when data arrives or the range ends.
    fed: Notify,
    /// Notified when data is acknowledged.
    has_space: Notify,
}

impl Shared {
    fn core(&self) -> MutexGuard<'_, Core> {
        self.core.lock().expect("no holder of this lock panics")
    }

    fn handle_acknowledged(&self) {
        let core = self.core();
        self.held.set(core.held_len());
        self.has_space.notify_one();
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let mut core = self.shared.core();
        if core.held_len() > 0 {
            self.task.abort();
        } else {
            // The task seals the open chunk, if there is one.
            core.handle_end();
            self.shared.fed.notify_one();
        }
    }
}

impl Flush {
    /// Whether [`Flush::wait`] would return at once.
    pub fn is_ready(&self) -> bool {
        !self.parts.is_empty()
    }

    /// Returns parts that cover at least the data between the previous flush and this one.
    ///
    /// # Errors
    /// The failure that ended the retries.
    pub async fn wait(self) -> Result<Parts> {
        let failed = |_| Error::bug("a chunk writer task failed");
        self.parts.await.map_err(failed)?
    }
}

impl RangeWriter {
    /// Starts a range of a file in `shard`.
    pub fn start(link: Arc<DataLink>, shard: ShardId) -> RangeWriter {
        let shared = Arc::new(Shared {
            core: Mutex::default(),
            held: link.unacknowledged.share(),
            results: Mutex::default(),
            fed: Notify::new(),
            has_space: Notify::new(),
        });
        let runner = Runner {
            link,
            shard,
            shared: shared.clone(),
        };
        let task = task::spawn(async move {
            if let Err(error) = runner.run().await {
                lock(&runner.shared.results).failure = Some(error);
            }
        });
        RangeWriter(Arc::new(Transfer { shared, task }))
    }

    /// Writes and seals a whole range in the background. Its length is known at once, so the disks reserve no more.
    pub fn write_all(
        link: Arc<DataLink>,
        shard: ShardId,
        pieces: impl Iterator<Item = Bytes>,
    ) -> Flush {
        let writer = RangeWriter::start(link, shard);
        {
            let mut core = writer.0.shared.core();
            pieces.for_each(|bytes| core.handle_bytes(bytes));
            core.handle_end();
            writer.0.shared.held.set(core.held_len());
        }
        writer.end()
    }

    /// Appends data once there is buffer space. Cancel-safe: the data is taken completely or not at all. A failed range
    /// takes nothing, and [`Flush::wait`] returns the cause.
    pub async fn push(&self, bytes: &Bytes) {
        let Transfer { shared, task } = &*self.0;
        loop {
            let has_space = shared.has_space.notified();
            tokio::pin!(has_space);
            has_space.as_mut().enable();
            if task.is_finished() {
                return;
            }
            {
                let mut core = shared.core();
                if !shared.held.may_grow() {
                    core.free_memory();
                    shared.fed.notify_one();
                } else if core.held_len() < HELD_MAX {
                    core.handle_bytes(bytes.clone());
                    shared.held.set(core.held_len());
                    drop(core);
                    shared.fed.notify_one();
                    return;
                }
            }
            // The task does not signal its end, so poll for it.
            let _elapsed = tokio::time::timeout(Duration::from_millis(100), has_space).await;
        }
    }

    /// Makes the data so far durable in the background. More can follow.
    pub fn flush(&self) -> Flush {
        self.request(Core::handle_flush)
    }

    /// The bytes that are not acknowledged, and those of them that are not sent.
    pub fn backlog(&self) -> (u64, u64) {
        let core = self.0.shared.core();
        (core.held_len(), core.unsent_len())
    }

    pub(super) fn is_spread(&self) -> bool {
        lock(&self.0.shared.results).spread_chunk.is_some()
    }

    /// Makes the range a spread chunk. It must end next.
    pub(super) fn set_spread_chunk(&self, spread_chunk: SpreadChunk) {
        let mut results = lock(&self.0.shared.results);
        results.spread_chunk = results.failure.is_none().then_some(spread_chunk);
    }

    /// Ends the range, and seals it in the background.
    pub fn end(self) -> Flush {
        self.request(Core::handle_end)
    }

    fn request(&self, event: fn(&mut Core)) -> Flush {
        let shared = &self.0.shared;
        let end = {
            let mut core = shared.core();
            event(&mut core);
            core.received()
        };
        shared.fed.notify_one();
        let (sender, parts) = oneshot::channel();
        let mut results = lock(&shared.results);
        results.waiting.push_back((end, sender));
        results.deliver();
        Flush {
            parts,
            _transfer: self.0.clone(),
        }
    }
}

struct Runner {
    link: Arc<DataLink>,
    shard: ShardId,
    shared: Arc<Shared>,
}

impl Drop for Runner {
    /// Fails the remaining flushes, also after a panic.
    fn drop(&mut self) {
        let mut results = lock(&self.shared.results);
        results
            .failure
            .get_or_insert_with(|| Error::new(Code::Stopping, "the chunk writer has stopped"));
        results.spread_chunk = None;
        results.deliver();
    }
}

/// Why a chunk was abandoned, and which disk caused it, if known.
struct Failure {
    disk: Option<DiskId>,
    /// The member that reported the failure. It may itself be the one that is disconnected.
    reporter: Option<DiskId>,
    error: Error,
    /// How long the pipeline had been idle and healthy before the failure.
    idle: Duration,
    /// Whether the pipeline did not start at the first member in the map.
    is_rotated: bool,
}

impl Failure {
    /// Creates a failure attributed to `disk`.
    fn of(disk: Option<DiskId>, error: Error) -> Failure {
        Failure {
            disk,
            reporter: None,
            error,
            idle: Duration::ZERO,
            is_rotated: false,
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
    async fn run(&self) -> Result<()> {
        let mut retry = RetryPolicy::new(self.link.clone(), self.shard);
        // A spread chunk leaves a slow pipeline only once, because all may be slow.
        let mut may_move = true;
        loop {
            let plan = self.shared.core().plan();
            let began = Instant::now();
            let before = self.shared.core().acknowledged();
            let done = match plan {
                Plan::Done => return Ok(()),
                Plan::Wait => {
                    // Data that arrived after the plan was made has already stored a permit.
                    self.shared.fed.notified().await;
                    retry = RetryPolicy::new(self.link.clone(), self.shard);
                    continue;
                }
                Plan::Small(bytes) => self.small(bytes, retry.deadline()).await,
                Plan::Stream { capacity } if retry.is_congested => {
                    Box::pin(self.stream_again(capacity, retry.deadline())).await
                }
                Plan::Stream { capacity } => {
                    self.stream(capacity, &mut may_move, retry.deadline()).await
                }
            };
            let worked = done.as_ref().is_err_and(|failure| !failure.idle.is_zero());
            if worked || self.shared.core().acknowledged() > before {
                retry = RetryPolicy::new(self.link.clone(), self.shard);
            }
            // A chunk that fails after all data was acknowledged leaves nothing to retry.
            if let Err(failure) = done
                && self.shared.core().held_len() > 0
            {
                // On a link that has narrowed, spread chunks that all start again would all time out again.
                if self.is_spread() && began.elapsed() >= STALL_TIMEOUT {
                    retry.handle_congestion();
                }
                retry.handle(failure).await?;
            }
            self.shared.handle_acknowledged();
        }
    }

    async fn small(&self, data: Bytes, deadline: Instant) -> Result<(), Failure> {
        let len = data.len() as u32;
        let crc = Crc::of(&data);
        let (target, macs) = small::write(&self.link, self.shard, data, crc, deadline).await?;
        self.link.handle_written(&target);
        let part = self.shared.core().handle_small_written(len, crc, macs);
        self.keep(part, &target);
        Ok(())
    }

    fn is_spread(&self) -> bool {
        lock(&self.shared.results).spread_chunk.is_some()
    }

    fn keep(&self, part: Part, target: &Target) {
        lock(&self.shared.results).add(WrittenPart::new(part, target));
    }

    /// Abandons a chunk that has not failed.
    fn leave(&self, target: &Target) {
        let prefix = self.shared.core().give_up(false);
        prefix.into_iter().for_each(|part| self.keep(part, target));
    }

    async fn stream(
        &self,
        capacity: u32,
        may_move: &mut bool,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let target = self
            .link
            .target(self.shard, Some(capacity), deadline)
            .await?;
        let pipeline = self.link.write_queue.begin(&target.members);
        let header = WriteChunk {
            target: target.wire(),
            capacity,
        };
        let opening = self.link.transport.write(&target.head, header);
        let moved = || self.link.transport.moved(&target.head);
        let opened = with_stall_timeout(STALL_TIMEOUT, moved, opening).await;
        let stream = opened.unwrap_or_else(|| Err(stalled("could not be opened")));
        let stream = stream.map_err(|error| Failure::of(Some(target.disk), error))?;
        self.shared.core().handle_opened();
        let stays_open = self.link.open_chunks.try_acquire();
        if stays_open.is_err() {
            self.shared.core().stop_growing();
        }
        let progress = || {
            let core = self.shared.core();
            core.idle_after().is_none().then(|| core.acknowledged())
        };

        let overtaken =
            pipeline.overtaken(|| self.is_spread().then(|| self.shared.core().received()));
        // Spread chunks share their links by design, and are compared with each other instead.
        let pending = || {
            let is_waiting = !self.is_spread() && progress().is_some();
            if is_waiting { self.shared.core().held_len() } else { 0 }
        };
        let sent = tokio::select! {
            biased;
            sent = self.transfer(stream, &target, capacity) => sent,
            error = self.link.superseded(&target, progress) => Err(error.into()),
            () = overtaken, if *may_move => {
                *may_move = false;
                tracing::debug!(members = ?target.members, "moving a spread chunk away from a slow pipeline");
                self.leave(&target);
                return Ok(());
            }
            () = self.link.slow_path(&target, pending) => {
                tracing::debug!(head = %target.head.server, "moving a chunk away from a slow path");
                self.leave(&target);
                return Ok(());
            }
        };
        match sent {
            Ok(part) => {
                self.link.handle_written(&target);
                if self.is_spread() {
                    pipeline.finish_spread_chunk(part.durable.len.into());
                }
                self.keep(part, &target);
                Ok(())
            }
            Err(mut failure) => {
                failure.is_rotated = target.is_rotated;
                failure.disk = if failure.is_our_silence() {
                    None
                } else {
                    failure.disk.or(Some(target.disk))
                };
                let broke = matches!(failure.error.code, Code::Disconnected | Code::Unreachable);
                let prefix = self.shared.core().give_up(broke);
                let failure = failure.among(&target.members);
                if let Some(part) = prefix {
                    self.keep(part, &target);
                }
                Err(failure)
            }
        }
    }

    /// Streams a chunk after congestion. It keeps a place in the retry window until data is acknowledged or it is idle.
    async fn stream_again(&self, capacity: u32, deadline: Instant) -> Result<(), Failure> {
        let mut turn = tokio::time::timeout_at(deadline.into(), self.link.retries.enter())
            .await
            .ok();
        let before = self.shared.core().acknowledged();
        let mut may_move = false;
        let mut stream = std::pin::pin!(self.stream(capacity, &mut may_move, deadline));
        while turn.is_some() {
            let done = tokio::time::timeout(IDLE_POLL, &mut stream).await;
            let core = self.shared.core();
            if let Some(turn) =
                turn.take_if(|_| core.acknowledged() > before || core.idle_after().is_some())
            {
                turn.succeed();
            }
            if let Ok(done) = done {
                return done;
            }
        }
        stream.await
    }

    /// Passes the acknowledged prefix of the open chunk to the flushes that wait for it.
    fn handle_flushed(&self, target: &Target) {
        let mut core = self.shared.core();
        if target.chunk.is_lost() {
            core.stop_growing();
            self.shared.fed.notify_one();
        }
        if let Some(part) = core.open_part() {
            self.keep(part, target);
        }
    }

    /// Sends frames and handles acknowledgements until the seal is acknowledged.
    async fn transfer(
        &self,
        stream: WriteStream,
        target: &Target,
        capacity: u32,
    ) -> Result<Part, Failure> {
        let WriteStream {
            mut sink,
            mut replies,
        } = stream;
        let head = &target.head;
        let moved = || self.link.transport.moved(head);
        let sending = async {
            let mut turn = self.link.send_turn(head.server, capacity);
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
                    idle: still.map_or(Duration::ZERO, |(_, since)| since.elapsed()),
                    ..Failure::of(disk, error)
                }
            };
            loop {
                let awaited = self.shared.core().awaits_reply();
                let next = replies.next();
                let reply = if !awaited {
                    tokio::time::timeout(IDLE_POLL, next).await.ok()
                } else if self.is_spread() {
                    with_stall_timeout_up_to(SPREAD_WAIT_MAX, SPREAD_TIMEOUT, moved, next).await
                } else {
                    with_stall_timeout(STALL_TIMEOUT, moved, next).await
                };
                let reply = match reply {
                    Some(Ok(reply)) => reply,
                    Some(Err(error)) => return Err(failed(None, error, idle)),
                    // No reply is due, so silence is fine: the caller may be slow.
                    None if !awaited => {
                        if self.shared.core().held_len() == 0 {
                            self.shared.core().stop_growing();
                            self.shared.fed.notify_one();
                        }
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
                        self.shared.handle_acknowledged();
                        if let Some(part) = part {
                            return Ok(part);
                        }
                        self.handle_flushed(target);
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

const _: () = assert!(HELD_MAX > FRAME_LEN_MAX as u64);
const _: () = assert!(STREAM_SILENCE_MAX.as_secs() > 4 * STALL_TIMEOUT.as_secs());

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_member_is_reported_by_its_predecessor() {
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
