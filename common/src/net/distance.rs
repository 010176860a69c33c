//! Larger windows for long round trips. A window of 4 MiB allows only 52 MB/s at 80 ms.
//!
//! The *stream window* is fixed before the handshake has measured anything. A client that has already measured a long
//! round trip to another server therefore asks a dataserver for large windows, in the connection id of its first packet.
//! A server that does not know the request sees a random id. A dataserver grants it to a few connections at a time,
//! because each may fill its windows with data that is not read yet.
//!
//! The *send window* grows gradually with the congestion window. Slow start alone would overshoot the path by megabytes,
//! and quinn closes a connection when a stream has more than 1,024 gaps.

use super::connection::Connection;
use super::profile::BUFFER_LEN;
use crate::task;
use quinn::ConnectionId;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The shortest round trip that counts as long. At this distance the usual window allows 280 MB/s.
const LONG_ROUND_TRIP: Duration = Duration::from_millis(15);

/// The large stream window, and the limit of the send window. A chunk writer waits for a flush of this size anyway.
pub(super) const WINDOW_MAX: u32 = 16 << 20;

/// The connections with large windows that one server accepts. Further ones get the usual windows.
pub(super) const LARGE_CONNECTIONS_MAX: usize = 8;

/// The growth of the send window per round trip: about 360 Ethernet frames.
const WINDOW_STEP: u32 = 512 << 10;

/// How often a connection that does not need a larger send window is checked again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The start of a connection id that asks for large windows.
const REQUEST: [u8; 4] = *b"far1";

/// Whether even the fastest round trip of a connection was long. Queues and busy peers do not affect that.
pub(super) fn is_distant(connection: &Connection) -> bool {
    connection.stats().path.min_rtt >= LONG_ROUND_TRIP
}

/// A first destination connection id that asks for large windows.
pub(super) fn request_large_windows() -> ConnectionId {
    ConnectionId::new(&[&REQUEST[..], &rand::random::<[u8; 16]>()].concat())
}

/// A server's budget of connections with large windows.
pub(super) struct LargeWindows(Arc<Semaphore>);

impl Default for LargeWindows {
    fn default() -> LargeWindows {
        LargeWindows(Arc::new(Semaphore::new(LARGE_CONNECTIONS_MAX)))
    }
}

impl LargeWindows {
    /// A permit, if a connection with this first id asks for large windows and the budget allows them.
    pub(super) fn grant(&self, first_id: &[u8]) -> Option<OwnedSemaphorePermit> {
        if first_id.starts_with(&REQUEST) {
            Arc::clone(&self.0).try_acquire_owned().ok()
        } else {
            None
        }
    }
}

/// Raises the send window of a distant connection in the background, as far as its congestion window allows.
pub(super) fn grow_send_window(connection: &Connection) {
    if !is_distant(connection) {
        return;
    }
    let weak = connection.downgrade();
    task::spawn(async move {
        let mut window = BUFFER_LEN as u32;
        while window < WINDOW_MAX {
            let is_wanted = |open: &Connection| !open.is_closed() && is_distant(open);
            let Some(connection) = weak.upgrade().filter(is_wanted) else {
                return;
            };
            let path = connection.stats().path;
            let mut pause = RECHECK_INTERVAL;
            if path.cwnd >= u64::from(window) {
                window += WINDOW_STEP;
                connection.set_send_window(window);
                pause = path.rtt;
            }
            // This task must not keep the connection open.
            drop(connection);
            tokio::time::sleep(pause).await;
        }
    });
}

const _: () = assert!((WINDOW_MAX - BUFFER_LEN as u32).is_multiple_of(WINDOW_STEP));

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_windows_are_granted_on_request_and_within_the_budget() {
        let budget = LargeWindows::default();
        assert!(budget.grant(&[7; 20]).is_none());
        let ask = || budget.grant(&request_large_windows());
        let mut granted: Vec<_> = std::iter::from_fn(ask).take(100).collect();
        assert_eq!(granted.len(), LARGE_CONNECTIONS_MAX);
        granted.pop();
        assert!(ask().is_some());
    }
}
