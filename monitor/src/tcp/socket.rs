//! A connection with a timeout on writes, and a lingering close.

use super::stall::StallTimer;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

/// How long the rest of a refused request's body is read and discarded.
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);

/// A client's connection, beneath TLS.
pub struct Socket<S> {
    stream: S,
    write_stall: StallTimer,
    has_unread_body: Arc<AtomicBool>,
    /// Set once the sending half is closed.
    linger: Option<Pin<Box<Sleep>>>,
}

impl<S> Socket<S> {
    pub fn new(stream: S, stall_timeout: Duration, has_unread_body: Arc<AtomicBool>) -> Socket<S> {
        Socket {
            stream,
            write_stall: StallTimer::new(stall_timeout),
            has_unread_body,
            linger: None,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Socket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Socket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.stream).poll_write_vectored(cx, slices);
        let written = ready!(this.write_stall.watch(cx, polled));
        Poll::Ready(written.flatten())
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    /// Closing a socket with unread data resets the connection, and a client that is still sending would see that
    /// instead of the response. So this discards the rest of the body until the client closes.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.linger.is_none() {
            ready!(Pin::new(&mut this.stream).poll_shutdown(cx))?;
            if !this.has_unread_body.load(Ordering::Acquire) {
                return Poll::Ready(Ok(()));
            }
        }
        let linger = this
            .linger
            .get_or_insert_with(|| Box::pin(sleep(LINGER_TIMEOUT)));
        let mut discarded = [0; 16 << 10];
        while linger.as_mut().poll(cx).is_pending() {
            let mut buffer = ReadBuf::new(&mut discarded);
            let read = ready!(Pin::new(&mut this.stream).poll_read(cx, &mut buffer));
            if read.is_err() || buffer.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::time::Instant;

    const STALL: Duration = Duration::from_secs(60);

    fn connect(has_unread_body: bool) -> (Socket<DuplexStream>, DuplexStream) {
        let (server, client) = duplex(100);
        let has_unread_body = Arc::new(AtomicBool::new(has_unread_body));
        (Socket::new(server, STALL, has_unread_body), client)
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_is_served_until_it_stops_reading() {
        let (mut server, mut client) = connect(false);
        let reading = async {
            for _ in 0..5 {
                sleep(STALL / 2).await;
                client.read_exact(&mut [0; 100]).await.unwrap();
            }
        };
        let bytes = [7; 600];
        let (written, ()) = tokio::join!(server.write_all(&bytes), reading);
        written.unwrap();
        let error = server.write_all(&bytes).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_is_still_sending_gets_its_response() {
        let (mut server, mut client) = connect(true);
        let refusing = async move {
            server.write_all(b"refused").await.unwrap();
            server.shutdown().await.unwrap();
        };
        let sending = async move {
            client.write_all(&[0; 1_000]).await.unwrap();
            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();
            response
        };
        let ((), response) = tokio::join!(refusing, sending);
        assert_eq!(response, "refused");
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_unread_body_delays_the_close() {
        for has_unread_body in [false, true] {
            let ((mut server, _client), started) = (connect(has_unread_body), Instant::now());
            server.shutdown().await.unwrap();
            assert_eq!(started.elapsed() >= LINGER_TIMEOUT, has_unread_body);
        }
    }
}
