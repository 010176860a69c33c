//! The client side of a request stream: many concurrent calls, with replies in any order.

use super::frames::{Frame, FrameReader, FrameWriter, check_len};
use super::write::write_all;
use crate::error::{Code, Error, Result};
use crate::limits::REQUESTS_IN_FLIGHT_MAX;
use crate::net::connect::reroute::SUSPECT_AFTER;
use crate::net::connection::{Connection, EndCode, StreamType, refuse, stream_failure};
use crate::sync::lock;
use crate::task;
use bytes::Bytes;
use quinn::{RecvStream, SendStream};
use std::collections::HashMap;
use std::fmt;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// A write stops gathering frames at this many bytes, which its last frame may exceed. Larger writes are no faster.
pub(in crate::net) const GATHERED_LEN_MAX: usize = 256 << 10;

/// With more concurrent requests than this, a writer lets other tasks run before it gathers frames. The runtime would
/// otherwise run it after each of them, and every frame would take a datagram. Fewer requests would only wait longer.
pub(in crate::net) const MANY: usize = 4;

/// The longest piece taken from a stream at a time.
pub(in crate::net) const PIECE_LEN_MAX: usize = 1 << 20;

/// Multiplexes calls over one long-lived stream. Cheap to clone; the stream ends when the last clone is dropped.
#[derive(Clone)]
pub struct Requests {
    inner: Arc<Inner>,
}

struct Inner {
    connection: Connection,
    waiting: Arc<Mutex<Waiting>>,
    queue: mpsc::Sender<Frame>,
}

/// The calls that await a reply, by request id.
#[derive(Default)]
struct Waiting {
    calls: HashMap<u64, oneshot::Sender<Bytes>>,
    last_id: u64,
    /// The calls that the last read answered. Their callers are probably about to call again.
    just_answered: usize,
    /// The error with which the stream ended, if it has.
    ended: Option<Error>,
}

impl Waiting {
    fn has_many_callers(&self) -> bool {
        self.calls.len().max(self.just_answered) > MANY
    }
}

impl Requests {
    /// Opens a stream of that kind on the connection, in the background: calls may be made at once.
    /// Needs a tokio runtime.
    pub fn new(connection: &Connection, kind: StreamType) -> Requests {
        let (queue, queued) = mpsc::channel(REQUESTS_IN_FLIGHT_MAX);
        let waiting = Arc::<Mutex<Waiting>>::default();
        let run = {
            let connection = connection.clone();
            let waiting = waiting.clone();
            async move {
                let error = run(&connection, kind, queued, &waiting).await;
                let mut waiting = lock(&waiting);
                waiting.ended = Some(error);
                // Dropping the senders wakes the waiting callers, which then read `ended`.
                waiting.calls.clear();
            }
        };
        task::spawn(run);
        Requests {
            inner: Arc::new(Inner {
                connection: connection.clone(),
                waiting,
                queue,
            }),
        }
    }

    /// Sends a request, and waits up to `timeout` for its reply.
    ///
    /// Cancel-safe: a dropped call is unregistered, but the peer may still execute it.
    ///
    /// # Errors
    /// `Disconnected`: the stream ended or the call timed out; **the request may have taken effect**.
    /// `Bug`: the payload is longer than `MESSAGE_LEN_MAX`.
    pub async fn call(&self, payload: Bytes, timeout: Duration) -> Result<Bytes> {
        check_len(payload.len())?;
        let (mut call, answer) = self.register()?;
        let id = call.id;
        let exchange = async {
            if self.inner.queue.send(Frame { id, payload }).await.is_err() {
                return Err(self.ended());
            }
            let answer = answer.await.map_err(|_| self.ended())?;
            // `read_answers` has already unregistered the call.
            call.waits = false;
            Ok(answer)
        };
        let mut exchange = pin!(exchange);
        let mut answered = tokio::time::timeout(timeout.min(SUSPECT_AFTER), &mut exchange).await;
        if answered.is_err() && timeout > SUSPECT_AFTER {
            self.inner.connection.suspect();
            answered = tokio::time::timeout(timeout - SUSPECT_AFTER, exchange).await;
        }
        answered.unwrap_or_else(|_| {
            Err(Error::new(
                Code::Disconnected,
                format!(
                    "{} did not answer within {} ms",
                    self.inner.connection.peer(),
                    timeout.as_millis()
                ),
            ))
        })
    }

    /// Whether the stream has ended, so that all calls fail.
    pub fn is_closed(&self) -> bool {
        lock(&self.inner.waiting).ended.is_some()
    }

    /// The underlying connection.
    pub fn connection(&self) -> &Connection {
        &self.inner.connection
    }

    fn register(&self) -> Result<(Call<'_>, oneshot::Receiver<Bytes>)> {
        let (answer, answered) = oneshot::channel();
        let mut waiting = lock(&self.inner.waiting);
        if let Some(error) = &waiting.ended {
            return Err(error.clone());
        }
        waiting.last_id += 1;
        let id = waiting.last_id;
        waiting.calls.insert(id, answer);
        let call = Call {
            id,
            waits: true,
            waiting: &self.inner.waiting,
        };
        Ok((call, answered))
    }

    fn ended(&self) -> Error {
        lock(&self.inner.waiting)
            .ended
            .clone()
            .unwrap_or_else(|| stream_ended(&self.inner.connection, &"it stopped"))
    }
}

impl fmt::Debug for Requests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Requests({:?})", self.inner.connection)
    }
}

/// Unregisters a call when dropped, including on timeout or cancellation.
struct Call<'a> {
    id: u64,
    waits: bool,
    waiting: &'a Mutex<Waiting>,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if self.waits {
            lock(self.waiting).calls.remove(&self.id);
        }
    }
}

fn stream_ended(connection: &Connection, why: &dyn fmt::Display) -> Error {
    Error::new(
        Code::Disconnected,
        format!(
            "the request stream to {} has ended: {why}",
            connection.peer()
        ),
    )
}

/// Sends requests and receives replies until either direction ends, and returns the reason.
async fn run(
    connection: &Connection,
    kind: StreamType,
    queued: mpsc::Receiver<Frame>,
    waiting: &Mutex<Waiting>,
) -> Error {
    let (mut send, mut recv) = match connection.open(kind).await {
        Ok(streams) => streams,
        Err(error) => return Error::new(Code::Disconnected, error.text),
    };
    let ended = tokio::select! {
        ended = write_frames(&mut send, queued, waiting) => ended,
        ended = read_answers(&mut recv, waiting) => ended,
    };
    match ended {
        // The last handle was dropped, and with it every call.
        Ok(()) => {
            refuse(&mut send, &mut recv, EndCode::Done);
            stream_ended(connection, &"it is no longer in use")
        }
        Err(error) => {
            let code = match error.code {
                Code::Malformed => EndCode::Malformed,
                _ => EndCode::Done,
            };
            refuse(&mut send, &mut recv, code);
            stream_ended(connection, &error)
        }
    }
}

/// Batches the queued frames into one write. Under load, a few thousand datagrams per second then carry hundreds of
/// thousands of requests.
async fn write_frames(
    send: &mut SendStream,
    mut queued: mpsc::Receiver<Frame>,
    waiting: &Mutex<Waiting>,
) -> Result<()> {
    let mut writer = FrameWriter::default();
    while let Some(frame) = queued.recv().await {
        writer.push(frame)?;
        if lock(waiting).has_many_callers() {
            tokio::task::yield_now().await;
        }
        while writer.len() < GATHERED_LEN_MAX
            && let Ok(frame) = queued.try_recv()
        {
            writer.push(frame)?;
        }
        write_all(send, &mut writer.take())
            .await
            .map_err(|error| Error::new(Code::Disconnected, stream_failure(&error)))?;
    }
    Ok(())
}

async fn read_answers(recv: &mut RecvStream, waiting: &Mutex<Waiting>) -> Result<()> {
    let lost = |why: String| Error::new(Code::Disconnected, why);
    let mut reader = FrameReader::default();
    let mut answers = Vec::new();
    let mut answered = Vec::new();
    loop {
        let piece = recv
            .read_chunk(PIECE_LEN_MAX, true)
            .await
            .map_err(|error| lost(stream_failure(&error)))?
            .ok_or_else(|| lost("the peer closed it".to_owned()))?;
        reader.push(piece.bytes);
        while let Some(frame) = reader.take()? {
            answers.push(frame);
        }
        {
            let mut waiting = lock(waiting);
            for Frame { id, payload } in answers.drain(..) {
                // The reply to a call that was cancelled or timed out is discarded.
                if let Some(call) = waiting.calls.remove(&id) {
                    answered.push((call, payload));
                }
            }
            if !answered.is_empty() {
                waiting.just_answered = answered.len();
            }
        }
        // Wake the callers outside the lock, because their next calls need it immediately.
        for (call, payload) in answered.drain(..) {
            let _dropped = call.send(payload);
        }
    }
}
