//! Wraps the bodies of requests and responses, to bound and count them.

use super::chunks::ChunkLimiter;
use crate::exchange::{Exchange, Peer};
use crate::gateway::Gateway;
use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use quarry_monitor::tcp::stall::StallTimer;
use s3s::{S3Error, S3Result, s3_error};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

/// The body of a request. It fails if the client stalls.
pub(super) struct RequestBody {
    inner: Incoming,
    gateway: Arc<Gateway>,
    stall: StallTimer,
    /// Set if the body is in the `aws-chunked` encoding.
    chunks: Option<ChunkLimiter>,
    is_unread: Arc<AtomicBool>,
}

impl RequestBody {
    pub fn new(
        inner: Incoming,
        headers: &HeaderMap,
        gateway: Arc<Gateway>,
        peer: &Peer,
    ) -> RequestBody {
        let is_unread = Arc::clone(&peer.has_unread_body);
        is_unread.store(!inner.is_end_stream(), Ordering::Release);
        RequestBody {
            inner,
            stall: StallTimer::new(gateway.config.limits.stall_timeout),
            gateway,
            chunks: ChunkLimiter::for_request(headers),
            is_unread,
        }
    }

    /// The next bytes from the client. Those of an HTTP trailer are empty.
    fn poll_client(&mut self, cx: &mut Context<'_>) -> Poll<S3Result<Option<Bytes>>> {
        let polled = Pin::new(&mut self.inner).poll_frame(cx);
        let received = match ready!(self.stall.watch(cx, polled)) {
            Ok(None) => Ok(None),
            Ok(Some(Ok(frame))) => Ok(Some(frame.into_data().unwrap_or_default())),
            Ok(Some(Err(error))) => Err(s3_error!(
                IncompleteBody,
                "cannot read the request's body: {error}"
            )),
            Err(error) => Err(s3_error!(
                RequestTimeout,
                "cannot read the request's body: {error}"
            )),
        };
        let metrics = &self.gateway.metrics;
        match &received {
            Ok(Some(bytes)) => metrics.written_bytes.add(bytes.len() as u64),
            Ok(None) => {}
            Err(_) => metrics.transfer_errors.add(1),
        }
        if matches!(received, Ok(None)) || self.inner.is_end_stream() {
            self.is_unread.store(false, Ordering::Release);
        }
        Poll::Ready(received)
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = S3Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<S3Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        loop {
            if let Some(chunks) = &mut this.chunks
                && let Some(next) = chunks.pop().transpose()
            {
                return Poll::Ready(Some(next.map(Frame::data)));
            }
            match (ready!(this.poll_client(cx)), &mut this.chunks) {
                (Ok(Some(bytes)), Some(chunks)) => chunks.push(bytes),
                (received, _) => {
                    let frame = received.map(|bytes| bytes.map(Frame::data));
                    return Poll::Ready(frame.transpose());
                }
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self.chunks {
            Some(_) => SizeHint::default(),
            None => self.inner.size_hint(),
        }
    }
}

/// The body of a response.
pub(super) struct ResponseBody {
    inner: s3s::Body,
    gateway: Arc<Gateway>,
    exchange: Arc<Exchange>,
}

impl ResponseBody {
    pub fn new(inner: s3s::Body, gateway: Arc<Gateway>, exchange: Arc<Exchange>) -> ResponseBody {
        ResponseBody {
            inner,
            gateway,
            exchange,
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = io::Error;

    /// After an error hyper closes the connection, so the client sees that the body is incomplete.
    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.inner).poll_frame(cx));
        let metrics = &this.gateway.metrics;
        match &frame {
            Some(Ok(frame)) => {
                let len = frame.data_ref().map_or(0, Bytes::len);
                metrics.read_bytes.add(len as u64);
            }
            Some(Err(error)) => {
                metrics.transfer_errors.add(1);
                let peer = this.exchange.peer.address;
                tracing::warn!(%peer, %error, "cannot send the rest of an object");
            }
            None => {}
        }
        Poll::Ready(frame.map(|frame| frame.map_err(io::Error::other)))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}
