//! Reads the calls of an authenticated connection, runs them side by side, and sends each response when it is ready.

use super::frame::{self, Close, Frame, PING_ID, SMALL_LEN};
use super::{Backend, Execution, Shared};
use crate::error::{Class, Result};
use crate::proto::RpcRequestHeader;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};

/// A response that waits to be sent. Their number is bounded by the connection's call slots.
struct Response {
    bytes: Vec<u8>,
    deadline: Instant,
    _slot: OwnedSemaphorePermit,
    _memory: Option<OwnedSemaphorePermit>,
}

/// The reading half of a connection.
struct Intake<'a> {
    shared: &'a Arc<Shared>,
    slots: Arc<Semaphore>,
    request_memory: Arc<Semaphore>,
    responses: UnboundedSender<Response>,
}

/// Returns when no more calls are read and all responses are sent. A call runs to its end even if the peer is gone.
pub(super) async fn run<B: Backend>(
    shared: &Arc<Shared>,
    backend: &B,
    session: B::Session,
    reader: &mut (impl AsyncBufRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
) -> Result<(), Close> {
    let (responses, queue) = unbounded_channel();
    let intake = Intake {
        shared,
        slots: Arc::new(Semaphore::new(shared.limits.calls_per_connection)),
        request_memory: Arc::new(Semaphore::new(2 * shared.limits.request_len as usize)),
        responses,
    };
    let reading = async move {
        let outcome = tokio::select! {
            outcome = intake.read_calls(backend, session, reader) => outcome,
            () = shared.stop.stopped() => Ok(()),
        };
        drop(intake);
        Ok::<_, io::Error>(outcome)
    };
    let (outcome, ()) = tokio::try_join!(reading, send_responses(queue, writer))?;
    outcome
}

async fn send_responses(
    mut queue: UnboundedReceiver<Response>,
    writer: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    while let Some(response) = queue.recv().await {
        timeout_at(response.deadline, writer.write_all(&response.bytes)).await??;
        timeout_at(response.deadline, writer.flush()).await??;
    }
    Ok(())
}

async fn acquire(budget: &Arc<Semaphore>, count: u32) -> OwnedSemaphorePermit {
    let permit = Arc::clone(budget).acquire_many_owned(count).await;
    permit.expect("budgets are never closed")
}

impl Intake<'_> {
    async fn read_calls<B: Backend>(
        &self,
        backend: &B,
        mut session: B::Session,
        reader: &mut (impl AsyncBufRead + Unpin),
    ) -> Result<(), Close> {
        let (limits, connection_id) = (&self.shared.limits, rand::random());
        while self.wait_for_input(reader).await? {
            let slot = acquire(&self.slots, 1).await;
            let len = frame::read_len(reader, limits.request_len);
            let len = self.unless_stalled(len).await?;
            let own_memory = acquire(&self.request_memory, len).await;
            let shared_len = match len > SMALL_LEN {
                true => len.min(limits.request_memory),
                false => 0,
            };
            let memory = [
                own_memory,
                acquire(&self.shared.request_memory, shared_len).await,
            ];
            let mut frame = self.unless_stalled(Frame::read(reader, len)).await?;
            if frame.header.call_id == PING_ID {
                continue;
            }
            let request = frame.request(connection_id)?;
            let execution: Execution = match backend.check(&mut session).await {
                Ok(()) => backend.call(&session, request),
                Err(error) if error.is_transient() => Box::pin(std::future::ready(Err(error))),
                Err(error) => return Err(Close::unauthorized(frame.header.call_id, error)),
            };
            let (shared, responses) = (Arc::clone(self.shared), self.responses.clone());
            let header = frame.header;
            self.shared.stop.spawn("hdfs call", async move {
                let running = shared.calls.acquire().await;
                let outcome = execution.await;
                drop((running, memory));
                // This fails only if the connection has ended.
                let _ = responses.send(respond(&shared, &header, &outcome, slot));
            });
        }
        Ok(())
    }

    /// Returns `false` if the peer has closed the connection, or has left it idle.
    async fn wait_for_input(&self, reader: &mut (impl AsyncBufRead + Unpin)) -> io::Result<bool> {
        let limits = &self.shared.limits;
        loop {
            if let Ok(input) = timeout(limits.idle_timeout, reader.fill_buf()).await {
                return Ok(!input?.is_empty());
            }
            if self.slots.available_permits() == limits.calls_per_connection {
                return Ok(false);
            }
        }
    }

    async fn unless_stalled<T>(
        &self,
        reading: impl Future<Output = Result<T, Close>>,
    ) -> Result<T, Close> {
        let outcome = timeout(self.shared.limits.stall_timeout, reading).await;
        outcome.map_err(io::Error::from)?
    }
}

fn respond(
    shared: &Shared,
    header: &RpcRequestHeader,
    outcome: &Result<Vec<u8>>,
    slot: OwnedSemaphorePermit,
) -> Response {
    let (mut bytes, mut memory) = (frame::response(header, outcome), None);
    if bytes.len() > SMALL_LEN as usize {
        let len = bytes.len().min(shared.limits.response_memory as usize) as u32;
        let budget = Arc::clone(&shared.response_memory);
        memory = budget.try_acquire_many_owned(len).ok();
        // Waiting would keep the memory that the budget is there to limit.
        if memory.is_none() {
            let text = "the gateway holds too many responses that clients have not read: try again";
            bytes = frame::response(header, &Err(Class::Retriable.error(text)));
        }
    }
    Response {
        bytes,
        deadline: Instant::now() + shared.limits.stall_timeout,
        _slot: slot,
        _memory: memory,
    }
}
