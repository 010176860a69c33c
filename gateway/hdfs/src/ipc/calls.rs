//! Reads the calls of an authenticated connection, runs them side by side, and sends each response when it is ready.

use super::frame::{self, Close, Frame, PING_ID, SMALL_LEN};
use super::{Backend, Execution, Shared};
use crate::error::{Class, Result};
use crate::proto::RpcRequestHeader;
use quarry_common::fair_queue::ClientId;
use quarry_common::sync::lock;
use quarry_common::task::BoxFuture;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;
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
    /// The responses of calls that ran in the connection's task. The channel would wake that task, and a thread with it.
    own_responses: &'a Mutex<VecDeque<Response>>,
}

/// A call that runs in the connection's task. If it is dropped before its end, it continues in a task of its own.
struct Inline<'a> {
    call: Option<BoxFuture<'static, Response>>,
    intake: &'a Intake<'a>,
}

impl Inline<'_> {
    async fn finish(&mut self) {
        if let Some(call) = &mut self.call {
            let response = call.await;
            self.call = None;
            lock(self.intake.own_responses).push_back(response);
        }
    }
}

impl Drop for Inline<'_> {
    fn drop(&mut self) {
        if let Some(call) = self.call.take() {
            let responses = self.intake.responses.clone();
            self.intake.shared.stop.spawn("hdfs call", async move {
                // This fails only if the connection has ended.
                let _ = responses.send(call.await);
            });
        }
    }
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
    let own_responses = &Mutex::default();
    let intake = Intake {
        shared,
        slots: Arc::new(Semaphore::new(shared.limits.calls_per_connection)),
        request_memory: Arc::new(Semaphore::new(2 * shared.limits.request_len as usize)),
        responses,
        own_responses,
    };
    let reading = async move {
        let outcome = tokio::select! {
            outcome = intake.read_calls(backend, session, reader) => outcome,
            () = shared.stop.stopped() => Ok(()),
        };
        drop(intake);
        Ok::<_, io::Error>(outcome)
    };
    let sending = send_responses(queue, own_responses, writer);
    // Nothing wakes the sender for `own_responses`, so it must be polled after the reader.
    let (outcome, ()) = tokio::try_join!(biased; reading, sending)?;
    outcome
}

async fn send_responses(
    mut queue: UnboundedReceiver<Response>,
    own: &Mutex<VecDeque<Response>>,
    writer: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    // An inline call had none before it, so its response is the oldest.
    let mut next = |cx: &mut std::task::Context<'_>| match lock(own).pop_front() {
        Some(response) => Poll::Ready(Some(response)),
        None => queue.poll_recv(cx),
    };
    while let Some(response) = poll_fn(&mut next).await {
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
        let limits = &self.shared.limits;
        let connection_id = rand::random();
        let connection = ClientId::unique();
        while self.wait_for_input(reader).await? {
            let slot = acquire(&self.slots, 1).await;
            let len = frame::read_len(reader, limits.request_len);
            let len = self.unless_stalled(len).await?;
            let own_memory = acquire(&self.request_memory, len).await;
            let shared_len = if len > SMALL_LEN { len.min(limits.request_memory) } else { 0 };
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
            let shared = Arc::clone(self.shared);
            let header = frame.header;
            let share = connection.of_user(B::user(&session));
            let call = Box::pin(async move {
                let outcome = match shared.calls.admit(share, 1, Duration::MAX).await {
                    Ok(_running) => execution.await,
                    Err(error) => Err(error.into()),
                };
                drop(memory);
                respond(&shared, &header, &outcome, slot)
            });
            // Most clients wait for the response, so a lone call needs no task unless more input arrives.
            let mut inline = Inline {
                call: Some(call),
                intake: self,
            };
            if self.slots.available_permits() + 1 == limits.calls_per_connection {
                tokio::select! {
                    biased;
                    input = reader.fill_buf() => input.map(drop)?,
                    () = inline.finish() => {}
                }
            }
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
    let mut bytes = frame::response(header, outcome);
    let mut memory = None;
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
