//! The transmission phase. One loop reads requests and starts them in order, and another sends replies as they become
//! ready. A request holds its share of memory until its reply is sent, so a client that does not read is slowed down.
//!
//! A failed volume does not end the connection. A client that reconnected by itself would never learn that writes which
//! it had not flushed were lost.

use crate::config::{CONNECTION_MEMORY_MAX, CONNECTION_REQUESTS_MAX, STALL_TIMEOUT};
use crate::gateway::Gateway;
use crate::handshake::Attachment;
use crate::listener::Stream;
use crate::protocol::commands::{Answer, Command, Failure, HEADER_LEN, Request};
use bytes::{BufMut, Bytes};
use quarry_common::Error;
use quarry_common::task::{self, Stop, poll_once};
use std::io::{self, ErrorKind, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// The read buffer. One system call fetches many small writes, and large ones bypass it.
const READ_BUFFER_LEN: usize = 64 << 10;

/// The most replies that are sent together.
const REPLIES_AT_ONCE: usize = 64;

/// A request's shares of its connection's memory and of the gateway's.
type Permits = [OwnedSemaphorePermit; 2];

/// A request that has arrived completely.
struct Received {
    request: Request,
    payload: Bytes,
    permits: Permits,
}

struct Reply {
    pieces: Vec<Bytes>,
    _permits: Permits,
}

/// A connection with an attached export.
pub(crate) struct Session {
    gateway: Arc<Gateway>,
    pub attachment: Attachment,
    memory: Arc<Semaphore>,
    /// Whether a failure was logged. A failed volume fails every request.
    has_warned: AtomicBool,
}

impl Session {
    pub fn new(gateway: Arc<Gateway>, attachment: Attachment) -> Arc<Session> {
        Arc::new(Session {
            gateway,
            attachment,
            memory: Arc::new(Semaphore::new(CONNECTION_MEMORY_MAX as usize)),
            has_warned: AtomicBool::new(false),
        })
    }

    /// Serves requests until the client disconnects or the gateway stops. No request is running when this returns.
    pub async fn transmit(self: Arc<Self>, stream: Stream) -> (Stream, io::Result<()>) {
        let (reader, mut writer) = tokio::io::split(stream);
        let mut reader = BufReader::with_capacity(READ_BUFFER_LEN, reader);
        // The permits bound this queue.
        let (sender, mut replies) = unbounded_channel();
        let reading = self.gateway.stop.part();
        let receiving = Arc::clone(&self).receive_all(&mut reader, sender, &reading);
        let sending = async {
            let sent = tokio::select! {
                sent = send_replies(&mut writer, &mut replies) => sent,
                () = self.gateway.grace_expired() => Err(io::Error::from(ErrorKind::TimedOut)),
            };
            // After other errors the peer has closed, and the requests that it sent before are still executed.
            if (sent.as_ref()).is_err_and(|error| error.kind() == ErrorKind::TimedOut) {
                reading.cancel();
            }
            // The queue ends when the last request has finished.
            while replies.recv().await.is_some() {}
            sent
        };
        let (received, sent) = tokio::join!(receiving, sending);
        (reader.into_inner().unsplit(writer), received.and(sent))
    }

    /// Starts each request that arrives, until the client disconnects or `reading` is stopped.
    async fn receive_all(
        self: Arc<Self>,
        reader: &mut BufReader<ReadHalf<Stream>>,
        replies: UnboundedSender<Reply>,
        reading: &Stop,
    ) -> io::Result<()> {
        loop {
            let received = tokio::select! {
                biased;
                () = reading.stopped() => None,
                received = self.receive(reader) => received?,
            };
            match received {
                Some(received) => Arc::clone(&self).start(received, replies.clone()).await,
                None => return Ok(()),
            }
        }
    }

    /// Returns the next request, or `None` if the client has disconnected.
    async fn receive(
        &self,
        reader: &mut BufReader<ReadHalf<Stream>>,
    ) -> io::Result<Option<Received>> {
        if reader.fill_buf().await?.is_empty() {
            return Ok(None);
        }
        let mut header = [0; HEADER_LEN];
        timeout(STALL_TIMEOUT, reader.read_exact(&mut header)).await??;
        let request = Request::decode(&header)?;
        if request.is_disconnect() {
            return Ok(None);
        }
        let least = CONNECTION_MEMORY_MAX / CONNECTION_REQUESTS_MAX;
        let permits = [
            acquire(Arc::clone(&self.memory), request.memory().max(least)).await?,
            acquire(Arc::clone(&self.gateway.memory), request.memory()).await?,
        ];
        // The volume keeps this allocation, so it has exactly the payload's length.
        let len = request.payload_len() as usize;
        let mut payload = Vec::<u8>::with_capacity(len).limit(len);
        while payload.has_remaining_mut() {
            if timeout(STALL_TIMEOUT, reader.read_buf(&mut payload)).await?? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(Some(Received {
            request,
            payload: Bytes::from(payload.into_inner()),
            permits,
        }))
    }

    /// Hands a write to the volume, or starts another command. Whatever has to wait continues in a task of its own.
    async fn start(self: Arc<Self>, received: Received, replies: UnboundedSender<Reply>) {
        let Received {
            request,
            payload,
            permits,
        } = received;
        let started = Instant::now();
        let device = &self.attachment.device;
        let extensions = self.attachment.extensions;
        let mut command = request.command(device.export(), extensions);
        if command == Ok(Command::Write) {
            let written = device.write(request.offset, payload);
            match self.unless_stopped(written).await {
                Some(Ok(())) => {}
                Some(Err(error)) => command = Err(Failure::from(error)),
                None => return,
            }
        }
        let mut rest = Box::pin(async move {
            let result = match command {
                Ok(command) => match self.unless_stopped(self.finish(request, command)).await {
                    Some(result) => result.map_err(Failure::from),
                    None => return,
                },
                Err(failure) => Err(failure),
            };
            self.record(request, started, &result);
            let reply = Reply {
                pieces: request.reply(result, extensions),
                _permits: permits,
            };
            // The receiver outlives every sender, unless the process is exiting.
            replies.send(reply).ok();
        });
        // The volume then sees reads in their order of arrival, which its read-ahead needs.
        if poll_once(rest.as_mut()).is_pending() {
            task::spawn(rest);
        }
    }

    /// Runs `work`, unless the gateway stops and cannot wait for it. The request then gets no reply: a client repeats
    /// it after reconnecting, whereas an error would reach its file system.
    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.gateway.grace_expired() => None,
        }
    }

    /// Executes a command. The volume already has the data of a write.
    async fn finish(&self, request: Request, command: Command) -> Result<Answer, Error> {
        let device = &self.attachment.device;
        let metrics = &self.gateway.metrics;
        let offset = request.offset;
        let len = u64::from(request.len);
        let must_be_durable = request.has_fua() || self.gateway.write_through;
        let must_flush = match command {
            Command::Read => {
                let data = device.read(offset, len as usize).await?;
                if data.iter().map(Bytes::len).sum::<usize>() as u64 != len {
                    return Err(Error::bug("a read of a volume has the wrong length"));
                }
                metrics.read_bytes.add(len);
                return Ok(Answer::Data(data));
            }
            Command::BlockStatus { extents_max } => {
                let extents = device.extents(offset, len, extents_max).await?;
                return Ok(Answer::Extents(extents));
            }
            Command::Write => {
                metrics.written_bytes.add(len);
                must_be_durable
            }
            Command::Zero => {
                device.zero(offset, len).await?;
                must_be_durable
            }
            Command::Flush => !device.export().is_read_only,
            Command::Nothing => false,
        };
        if must_flush {
            device.flush().await?;
        }
        Ok(Answer::Done)
    }

    fn record(&self, request: Request, started: Instant, result: &Result<Answer, Failure>) {
        let op = request.name();
        let failure = result.as_ref().err();
        let errno = failure.map(|failure| failure.errno.name().to_owned());
        let requests = &self.gateway.metrics.requests;
        requests.observe(op, started.elapsed(), errno);
        if let Some(failure) = failure
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                export = %self.attachment.name,
                op,
                offset = request.offset,
                "a request failed, and further failures of this connection are only counted: {}",
                failure.text
            );
        }
    }
}

async fn acquire(memory: Arc<Semaphore>, len: u32) -> io::Result<OwnedSemaphorePermit> {
    let permit = memory.acquire_many_owned(len).await;
    permit.map_err(io::Error::other)
}

/// Sends replies until no request remains that could produce one.
async fn send_replies(
    writer: &mut WriteHalf<Stream>,
    replies: &mut UnboundedReceiver<Reply>,
) -> io::Result<()> {
    let mut batch: Vec<Reply> = Vec::new();
    while replies.recv_many(&mut batch, REPLIES_AT_ONCE).await > 0 {
        send_batch(writer, &batch).await?;
        batch.clear();
    }
    Ok(())
}

async fn send_batch(writer: &mut WriteHalf<Stream>, batch: &[Reply]) -> io::Result<()> {
    let mut slices = slices_of(batch);
    let mut rest = slices.as_mut_slice();
    while !rest.is_empty() {
        let sent = timeout(STALL_TIMEOUT, writer.write_vectored(rest)).await??;
        if sent == 0 {
            return Err(ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(&mut rest, sent);
    }
    timeout(STALL_TIMEOUT, writer.flush()).await?
}

fn slices_of(batch: &[Reply]) -> Vec<IoSlice<'_>> {
    let pieces = batch.iter().flat_map(|reply| &reply.pieces);
    let pieces = pieces.filter(|piece| !piece.is_empty());
    pieces.map(|piece| IoSlice::new(piece)).collect()
}
