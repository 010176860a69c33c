//! The server side of a request stream.

use super::frames::{Frame, FrameReader, FrameWriter};
use super::request::{GATHERED_LEN_MAX, MANY, PIECE_LEN_MAX};
use super::write::write_all;
use crate::error::{Code, Error, Result};
use crate::net::connection::{EndCode, refuse, stream_failure};
use crate::task::{self, poll_once};
use bytes::Bytes;
use quinn::{RecvStream, SendStream};
use std::future::Future;
use std::sync::Arc;
use std::task::Poll;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// A reply, and the in-flight permit that it holds until it is handed to QUIC.
type Answer = (Frame, OwnedSemaphorePermit);

/// Serves the requests of one stream until the peer ends it.
///
/// `handler` returns a future for each request. Up to `max_in_flight` of them run concurrently, and further requests
/// wait in the stream. Replies are sent in order of completion. Each future is polled once inline, and gets its own
/// task only if it is pending. A handler's work before its first wait therefore blocks the stream's other requests, and
/// must be short. A payload may pin the memory of a whole datagram, so decode it instead of keeping it.
///
/// Returns once the stream has ended and all started handlers have finished. If this future is dropped instead, those
/// handlers still run to completion.
///
/// # Errors
/// `Malformed`: the peer violated the protocol, and only this stream was aborted. `Disconnected`: the stream or
/// connection broke. `Bug`: a reply was too long.
pub async fn serve<H, F>(
    mut send: SendStream,
    mut recv: RecvStream,
    max_in_flight: usize,
    handler: H,
) -> Result<()>
where
    H: Fn(Bytes) -> F + Send,
    F: Future<Output = Bytes> + Send + 'static,
{
    let places = Arc::new(Semaphore::new(max_in_flight));
    // The channel cannot overflow, because every reply in it holds a permit.
    let (answers, answered) = mpsc::channel(max_in_flight.max(1));
    let result = {
        let mut write = std::pin::pin!(write_answers(&mut send, answered, &places, max_in_flight));
        let read = read_requests(&mut recv, &places, &handler, answers);
        tokio::select! {
            biased;
            // Writing has failed, typically because the peer has stopped reading.
            written = &mut write => written,
            read = read => match read {
                // Requests in flight still get their replies.
                Ok(()) => write.await,
                Err(error) => Err(error),
            },
        }
    };
    match &result {
        // Fails only if the stream is already closed, which is harmless.
        Ok(()) => drop(send.finish()),
        Err(error) => {
            let code = match error.code {
                Code::Malformed => EndCode::Malformed,
                _ => EndCode::Done,
            };
            refuse(&mut send, &mut recv, code);
        }
    }
    let all = u32::try_from(max_in_flight).unwrap_or(u32::MAX);
    // Waits for all handlers. This cannot fail, because the semaphore is never closed.
    drop(places.acquire_many(all).await);
    result
}

async fn read_requests<H, F>(
    recv: &mut RecvStream,
    places: &Arc<Semaphore>,
    handler: &H,
    answers: mpsc::Sender<Answer>,
) -> Result<()>
where
    H: Fn(Bytes) -> F,
    F: Future<Output = Bytes> + Send + 'static,
{
    let mut reader = FrameReader::default();
    loop {
        let piece = recv
            .read_chunk(PIECE_LEN_MAX, true)
            .await
            .map_err(|error| Error::new(Code::Disconnected, stream_failure(&error)))?;
        let Some(piece) = piece else {
            return if reader.is_between_frames() {
                Ok(())
            } else {
                Err(Error::malformed(
                    "the stream ended in the middle of a request",
                ))
            };
        };
        reader.push(piece.bytes);
        while let Some(Frame { id, payload }) = reader.take()? {
            let place = places
                .clone()
                .acquire_owned()
                .await
                .map_err(|_| Error::bug("the semaphore of a request stream was closed"))?;
            let mut future = Box::pin(handler(payload));
            match poll_once(future.as_mut()) {
                Poll::Ready(payload) => {
                    // Fails only if the writer has ended, which also ends this function.
                    let _ended = answers.try_send((Frame { id, payload }, place));
                }
                Poll::Pending => {
                    let answers = answers.clone();
                    task::spawn(async move {
                        let payload = future.await;
                        // Fails only if the stream has ended, so the reply has no recipient.
                        let _ended = answers.try_send((Frame { id, payload }, place));
                    });
                }
            }
        }
    }
}

async fn write_answers(
    send: &mut SendStream,
    mut answered: mpsc::Receiver<Answer>,
    in_flight: &Semaphore,
    max_in_flight: usize,
) -> Result<()> {
    let mut writer = FrameWriter::default();
    let mut places = Vec::new();
    while let Some((frame, place)) = answered.recv().await {
        writer.push(frame)?;
        places.push(place);
        // Handlers often finish together, for example when one commit answers them all.
        let unanswered = max_in_flight.saturating_sub(in_flight.available_permits());
        if unanswered > MANY && unanswered > 1 + answered.len() {
            tokio::task::yield_now().await;
        }
        while writer.len() < GATHERED_LEN_MAX
            && let Ok((frame, place)) = answered.try_recv()
        {
            writer.push(frame)?;
            places.push(place);
        }
        // Backpressure: the permits are released only after the write, so unread replies block the peer's further
        // requests instead of filling memory.
        write_all(send, &mut writer.take())
            .await
            .map_err(|error| Error::new(Code::Disconnected, stream_failure(&error)))?;
        places.clear();
    }
    Ok(())
}
