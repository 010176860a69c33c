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

/// An answer, and the place in flight that it holds until it was handed to QUIC.
type Answer = (Frame, OwnedSemaphorePermit);

/// Answers the requests of one stream until the peer ends it.
///
/// `handler` makes a future of each request; up to `max_in_flight` of them run at a time (further
/// requests wait on the stream), answers go out in the order in which they are ready. A future that
/// is ready at its first poll costs no task; the others get one each. So what a handler does before
/// its first wait holds up the other requests of this stream: keep it short. A payload may share
/// memory with a whole datagram: decode it, do not keep it.
///
/// Returns once the stream has ended and every handler that was begun has run to its end, so that
/// whoever waits for this function waits for its work. If this function's future is dropped instead,
/// begun handlers still run to their end.
///
/// # Errors
/// `Malformed`: the peer broke the protocol; the stream was closed with an error, nothing else was.
/// `Disconnected`: the stream or connection broke. `Bug`: an answer was too long.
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
    // Never full: who sends holds a place.
    let (answers, answered) = mpsc::channel(max_in_flight.max(1));
    let result = {
        let mut write = std::pin::pin!(write_answers(&mut send, answered, &places, max_in_flight));
        let read = read_requests(&mut recv, &places, &handler, answers);
        tokio::select! {
            biased;
            // The peer reads no answers any more.
            written = &mut write => written,
            read = read => match read {
                // What is in flight is still to be answered.
                Ok(()) => write.await,
                Err(error) => Err(error),
            },
        }
    };
    match &result {
        // Fails only when the peer has stopped reading: then it does not want it.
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
    // Never closed, so never an error.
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
            return match reader.is_between_frames() {
                true => Ok(()),
                false => Err(Error::malformed(
                    "the stream ended in the middle of a request",
                )),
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
                    // Closed: the writer has ended, and with it this function.
                    let _ended = answers.try_send((Frame { id, payload }, place));
                }
                Poll::Pending => {
                    let answers = answers.clone();
                    task::spawn(async move {
                        let payload = future.await;
                        // Closed: the peer left, and nobody is to be told.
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
        // Only now: answers that the peer does not read must stop its requests, not fill memory.
        write_all(send, &mut writer.take())
            .await
            .map_err(|error| Error::new(Code::Disconnected, stream_failure(&error)))?;
        places.clear();
    }
    Ok(())
}
