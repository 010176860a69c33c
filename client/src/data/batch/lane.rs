//! Sends the batches of one disk. This is the IO shell around [`Queue`] and [`Readiness`].

use super::queue::Queue;
use super::readiness::{Readiness, Route};
use crate::data::link::{SharedLink, is_silence};
use crate::transport::{Peer, Transport};
use quarry_common::error::{Code, Error, Result};
use quarry_common::ids::DiskId;
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::token::MemberMac;
use quarry_common::wire::Revision;
use quarry_common::wire::data::batch::{Batch, BatchReply, NewChunk, StoredChunk, WantedChunk};
use quarry_common::wire::data::slice::{Slice, WantedSlice};
use quarry_common::wire::data::{DataReply, DataRequest};
use quarry_common::wire::meta::faults::Trouble;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Timeout of a ping, including the handshake.
const PING_TIMEOUT: Duration = Duration::from_secs(4);

/// A request for one chunk that can travel in a batch.
pub trait Batched: Sized + Send + 'static {
    /// The disk's answer for one chunk.
    type Answer: Send + 'static;

    /// Timeout of one batch, the same as that of a single request.
    const TIMEOUT: Duration;

    /// Returns the number of bytes that the request transfers.
    fn data_len(&self) -> usize;

    /// Returns the lane's queue for this kind of request.
    fn queue(lane: &Lane) -> &Mutex<Queue<Waiting<Self>>>;

    /// Builds the message.
    fn batch(disk: DiskId, chunks: Vec<Self>) -> Batch;

    /// Returns the answers, or `None` if the reply is of another kind.
    fn answers(reply: BatchReply) -> Option<Vec<Self::Answer>>;
}

impl Batched for NewChunk {
    type Answer = Result<MemberMac>;

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn data_len(&self) -> usize {
        self.data.len()
    }

    fn queue(lane: &Lane) -> &Mutex<Queue<Waiting<Self>>> {
        &lane.writes
    }

    fn batch(disk: DiskId, chunks: Vec<Self>) -> Batch {
        Batch::Write { disk, chunks }
    }

    fn answers(reply: BatchReply) -> Option<Vec<Self::Answer>> {
        match reply {
            BatchReply::Written(answers) => Some(answers),
            BatchReply::Read(_) | BatchReply::Slices(_) => None,
        }
    }
}

impl Batched for WantedChunk {
    type Answer = Option<StoredChunk>;

    const TIMEOUT: Duration = Duration::from_secs(4);

    fn data_len(&self) -> usize {
        self.len as usize
    }

    fn queue(lane: &Lane) -> &Mutex<Queue<Waiting<Self>>> {
        &lane.reads
    }

    fn batch(disk: DiskId, chunks: Vec<Self>) -> Batch {
        Batch::Read { disk, chunks }
    }

    fn answers(reply: BatchReply) -> Option<Vec<Self::Answer>> {
        match reply {
            BatchReply::Read(answers) => Some(answers),
            BatchReply::Written(_) | BatchReply::Slices(_) => None,
        }
    }
}

impl Batched for WantedSlice {
    type Answer = Option<Slice>;

    const TIMEOUT: Duration = WantedChunk::TIMEOUT;

    fn data_len(&self) -> usize {
        self.len as usize
    }

    fn queue(lane: &Lane) -> &Mutex<Queue<Waiting<Self>>> {
        &lane.slices
    }

    fn batch(disk: DiskId, slices: Vec<Self>) -> Batch {
        Batch::Slices { disk, slices }
    }

    fn answers(reply: BatchReply) -> Option<Vec<Self::Answer>> {
        match reply {
            BatchReply::Slices(answers) => Some(answers),
            BatchReply::Written(_) | BatchReply::Read(_) => None,
        }
    }
}

/// A queued request, and the channel for its answer or for the failure of its batch.
pub struct Waiting<R: Batched> {
    request: R,
    caller: oneshot::Sender<Result<R::Answer>>,
}

/// The answer to a submitted request. Dropping it cancels the request, unless that is already in flight.
pub struct Submitted<R: Batched>(oneshot::Receiver<Result<R::Answer>>);

impl<R: Batched> Submitted<R> {
    /// Waits for the disk's answer.
    ///
    /// # Errors
    /// The failure of the request's batch, or of a batch that it waited behind.
    pub async fn answer(self) -> Result<R::Answer> {
        let ended = |_| Err(Error::bug("the task that sends batches has ended"));
        self.0.await.unwrap_or_else(ended)
    }
}

/// The client's queues for one disk.
pub struct Lane {
    disk: DiskId,
    transport: Arc<dyn Transport>,
    link: Weak<SharedLink>,
    readiness: Mutex<Readiness>,
    writes: Mutex<Queue<Waiting<NewChunk>>>,
    reads: Mutex<Queue<Waiting<WantedChunk>>>,
    slices: Mutex<Queue<Waiting<WantedSlice>>>,
}

impl Lane {
    /// Creates the lane of a disk about which nothing is known.
    pub fn new(disk: DiskId, transport: Arc<dyn Transport>, link: Weak<SharedLink>) -> Lane {
        Lane {
            disk,
            transport,
            link,
            readiness: Mutex::new(Readiness::Unknown(0)),
            writes: Mutex::default(),
            reads: Mutex::default(),
            slices: Mutex::default(),
        }
    }

    /// Returns whether the disk's server is known to serve slices.
    pub fn takes_slices(&self, server: &Peer) -> bool {
        let link = self.transport.link_info(server);
        link.is_some_and(|link| link.revision >= Revision::V4)
    }

    /// Returns whether the next request may go in a batch. If that is not known yet, finds out in the background.
    pub fn takes_batches(self: &Arc<Self>, server: &Peer) -> bool {
        let link = || self.transport.link_info(server);
        let route = lock(&self.readiness).route(Instant::now(), link);
        if route == Route::SingleAndPing {
            task::spawn(Arc::clone(self).ping(server.clone()));
        }
        route == Route::Batch
    }

    async fn ping(self: Arc<Self>, server: Peer) {
        let ping = self
            .transport
            .data(&server, &DataRequest::Ping, PING_TIMEOUT);
        match ping.await {
            Ok(_) => lock(&self.readiness).handle_pong(),
            Err(error) => {
                self.pause(&error);
                // No transfer fails because of it, so nothing else would tell the leader.
                if let Some(link) = self
                    .link
                    .upgrade()
                    .filter(|_| is_silence(&error) && self.transport.chooses_heads())
                {
                    link.report(Trouble::Unreachable, vec![self.disk]);
                    link.recheck(&self.transport, self.disk);
                }
            }
        }
    }

    fn pause(&self, error: &Error) {
        tracing::debug!(disk = %self.disk, %error, "sending single requests instead of batches for a while");
        lock(&self.readiness).handle_failure(Instant::now());
    }

    /// Queues a request. It leaves at once if no batch of its kind is in flight.
    pub fn submit<R: Batched>(self: &Arc<Self>, server: &Peer, request: R) -> Submitted<R> {
        let (caller, answer) = oneshot::channel();
        let len = request.data_len();
        let starts_sender = lock(R::queue(self)).push(len, Waiting { request, caller });
        if starts_sender {
            // A task of its own, so that a cancelled caller does not cancel the other requests of its batch.
            task::spawn(Arc::clone(self).send_batches::<R>(server.clone()));
        }
        Submitted(answer)
    }

    async fn send_batches<R: Batched>(self: Arc<Self>, server: Peer) {
        loop {
            let next = lock(R::queue(&self)).next_batch(|waiting| waiting.caller.is_closed());
            let Some(batch) = next else {
                return;
            };
            let parts = batch.into_iter().map(|one| (one.request, one.caller));
            let (requests, mut callers): (Vec<R>, Vec<_>) = parts.unzip();
            match self.exchange(&server, requests, R::TIMEOUT).await {
                Ok(answers) => {
                    for (caller, answer) in callers.into_iter().zip(answers) {
                        let _cancelled = caller.send(Ok(answer));
                    }
                }
                Err(error) => {
                    // Single requests would only add to an overload.
                    if error.code != Code::Overloaded {
                        self.pause(&error);
                    }
                    // The queued requests would wait for the same failure. They can use other disks instead.
                    let queued = lock(R::queue(&self)).take_all();
                    callers.extend(queued.into_iter().map(|waiting| waiting.caller));
                    for caller in callers {
                        let _cancelled = caller.send(Err(error.clone()));
                    }
                }
            }
        }
    }

    /// Sends one batch at once, and returns an answer for each request.
    pub async fn exchange<R: Batched>(
        &self,
        server: &Peer,
        requests: Vec<R>,
        timeout: Duration,
    ) -> Result<Vec<R::Answer>> {
        let count = requests.len();
        let request = DataRequest::Batch(R::batch(self.disk, requests));
        let answers = match self.transport.data(server, &request, timeout).await? {
            DataReply::Batch(reply) => R::answers(reply),
            _ => None,
        };
        let answers = answers.filter(|answers| answers.len() == count);
        answers.ok_or_else(|| Error::malformed("unexpected reply from a dataserver"))
    }
}
