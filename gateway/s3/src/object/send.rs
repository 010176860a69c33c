//! Streams an object to a client, with read-ahead as long as the client keeps up or memory is plentiful.

use super::source::Object;
use crate::context::Context;
use crate::memory::{BLOCK_LEN, BLOCK_TIME, Memory, PIECE_LEN, Reservation};
use bytes::Bytes;
use futures::StreamExt;
use quarry_client::ObjectReader;
use quarry_common::{Result, task};
use s3s::dto::StreamingBlob;
use std::ops::Range;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio_util::task::AbortOnDropHandle;

/// The read-ahead window of the client library, and the block that is being sent.
const READ_AHEAD_LEN: u64 = (quarry_common::net::BUFFER_LEN + BLOCK_LEN) as u64;

struct Download {
    reader: ObjectReader,
    memory: Memory,
    /// Without one, the reader fetches a piece at a time.
    read_ahead: Option<Reservation>,
    /// Bytes that were read but not sent.
    pending: Bytes,
    left: u64,
    /// The bytes sent of the current block, and the time that the client has taken for them up to `idle_since`.
    sent: usize,
    waited: Duration,
    idle_since: Instant,
}

impl Download {
    fn is_slow(&self) -> bool {
        self.waited + self.idle_since.elapsed() > BLOCK_TIME
    }

    fn set_read_ahead(&mut self, reservation: Option<Reservation>) {
        let step = if reservation.is_some() { u64::MAX } else { PIECE_LEN as u64 };
        self.reader
            .restart(std::mem::take(&mut self.pending).len() as u64, step);
        self.read_ahead = reservation;
    }

    fn reserve(&self) -> Option<Reservation> {
        self.memory
            .try_reserve_for_long(self.left.min(READ_AHEAD_LEN) as usize)
    }

    async fn next(&mut self) -> Result<Option<Bytes>> {
        self.waited += self.idle_since.elapsed();
        if self.sent >= BLOCK_LEN {
            if self.read_ahead.is_none()
                && (self.waited <= BLOCK_TIME || !self.memory.is_short())
                && let Some(reservation) = self.reserve()
            {
                self.set_read_ahead(Some(reservation));
            }
            (self.sent, self.waited) = (0, Duration::ZERO);
        }
        if self.pending.is_empty() {
            self.pending = self.reader.next().await?.unwrap_or_default();
        }
        // The connection keeps what it gets until the client reads it, and a slice keeps its whole buffer.
        let bytes = match self.read_ahead.clone().filter(|_| !self.memory.is_short()) {
            Some(reservation) => reservation.attach(std::mem::take(&mut self.pending)),
            None => {
                Bytes::copy_from_slice(&self.pending.split_to(self.pending.len().min(PIECE_LEN)))
            }
        };
        self.left -= bytes.len() as u64;
        (self.sent, self.idle_since) = (self.sent + bytes.len(), Instant::now());
        Ok((!bytes.is_empty()).then_some(bytes))
    }
}

/// Takes the read-ahead from a slow client. This needs a task, because the connection does not poll the body meanwhile.
async fn watch(download: Arc<Mutex<Download>>) {
    loop {
        tokio::time::sleep(BLOCK_TIME).await;
        let mut download = download.lock().await;
        if download.read_ahead.is_some() && download.is_slow() && download.memory.is_short() {
            download.set_read_ahead(None);
        }
    }
}

/// Reads the first bytes before the status is sent, so that most failures get an error response. A later failure
/// closes the connection short of the announced length.
pub(super) async fn send(
    context: &Context,
    object: Object,
    range: Range<u64>,
) -> Result<StreamingBlob> {
    let mut download = Download {
        left: range.end - range.start,
        reader: context
            .client
            .read_object(&object.attr, object.extents, range)?,
        memory: context.gateway.memory.clone(),
        read_ahead: None,
        pending: Bytes::new(),
        sent: 0,
        waited: Duration::ZERO,
        idle_since: Instant::now(),
    };
    download.set_read_ahead(download.reserve());
    let first = download.next().await?;
    let has_more = download.left > 0;
    let download = Arc::new(Mutex::new(download));
    let watching =
        has_more.then(|| AbortOnDropHandle::new(task::spawn(watch(Arc::clone(&download)))));
    let rest = futures::stream::try_unfold((download, watching), |state| async move {
        let next = state.0.lock().await.next().await;
        next.map(|next| next.map(|bytes| (bytes, state)))
    });
    // s3s needs a stream that is `Sync`. The mutex is never locked.
    let mut all = std::sync::Mutex::new(futures::stream::iter(first.map(Ok)).chain(rest).boxed());
    Ok(StreamingBlob::wrap(futures::stream::poll_fn(move |task| {
        let all = all.get_mut().unwrap_or_else(PoisonError::into_inner);
        all.poll_next_unpin(task)
    })))
}
