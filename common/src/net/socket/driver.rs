//! Runs quinn's tasks so that their sends are [batched](super::batch).
//!
//! quinn does not tell its socket when a burst ends, and yields after every twenty datagrams. Each of its tasks is
//! therefore wrapped: the wrapper polls it again while it has more to send, and then flushes the batch. No datagram
//! waits for a timer. The batch belongs to the thread, so an idle connection has no buffer.

use super::batch::Batch;
use super::udp::Udp;
use crate::task;
use quinn::udp::Transmit;
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};
use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

/// quinn yields when it has sent this many datagrams in one poll.
const QUINN_YIELDS_AFTER: usize = 20;

/// A task yields to others when it has sent this much: three batches, or a few hundred microseconds.
const BURST_LEN: usize = 176 << 10;

thread_local! {
    static BURST: RefCell<SendBurst> = RefCell::default();
}

/// The sends of the running task since it was scheduled.
#[derive(Default)]
struct SendBurst {
    /// Whether a [`Driver`] is running, which will flush the batch.
    is_open: bool,
    batch: Batch,
    len: usize,
    /// Datagrams of the current poll.
    datagrams: usize,
}

/// Sends a transmit, at the latest when the running task yields.
///
/// # Errors
/// `WouldBlock`: the socket is full, and the transmit was not taken.
pub(super) fn send(socket: &Udp, transmit: &Transmit<'_>) -> io::Result<()> {
    let sent = BURST.try_with(|burst| {
        let burst = &mut *burst.borrow_mut();
        if !burst.is_open {
            return socket.send_now(transmit);
        }
        burst.batch.push(transmit, |ready| socket.send_now(ready))?;
        let len = transmit.contents.len();
        burst.len += len;
        burst.datagrams += transmit.segment_size.map_or(1, |each| len.div_ceil(each));
        Ok(())
    });
    // A destructor may send while its thread exits.
    sent.unwrap_or_else(|_| socket.send_now(transmit))
}

/// The tokio runtime for the tasks of one socket.
#[derive(Debug)]
pub(super) struct Drivers(pub(super) Arc<Udp>);

impl Runtime for Drivers {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        task::spawn(Driver {
            task,
            socket: Arc::clone(&self.0),
            poller: Arc::clone(&self.0).create_io_poller(),
            unsent: None,
        });
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

/// One of quinn's tasks: that of a connection, or that of the endpoint.
struct Driver {
    task: Pin<Box<dyn Future<Output = ()> + Send>>,
    socket: Arc<Udp>,
    poller: Pin<Box<dyn UdpPoller>>,
    /// The batch that a full socket refused at the end of the last burst.
    unsent: Option<Batch>,
}

impl Future for Driver {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        BURST.with_borrow_mut(|burst| {
            (burst.is_open, burst.len, burst.datagrams) = (true, 0, 0);
            if let Some(unsent) = self.unsent.take() {
                burst.batch = unsent;
            }
        });
        let has_more = |burst: &mut SendBurst| {
            std::mem::take(&mut burst.datagrams) >= QUINN_YIELDS_AFTER && burst.len < BURST_LEN
        };
        let mut polled = self.task.as_mut().poll(cx);
        while polled.is_pending() && BURST.with_borrow_mut(has_more) {
            polled = self.task.as_mut().poll(cx);
        }
        BURST.with_borrow_mut(|burst| {
            burst.is_open = false;
            while burst
                .batch
                .flush(|ready| self.socket.send_now(ready))
                .is_err()
            {
                if !matches!(self.poller.as_mut().poll_writable(cx), Poll::Ready(Ok(()))) {
                    self.unsent = Some(std::mem::take(&mut burst.batch));
                }
            }
        });
        polled
    }
}
