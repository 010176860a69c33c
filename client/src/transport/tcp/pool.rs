//! Idle TCP connections to all dataservers, and the buffers that frames are received into.

use super::link::Link;
use quarry_common::net::tcp::TcpReceiver;
use quarry_common::read_buffers::ReadBuffers;
use quarry_common::sync::lock;
use quarry_common::task;
use quarry_common::wire::data::tcp::IDLE_TIMEOUT;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

/// The limit on idle connections. One more closes the oldest.
const IDLE_MAX: usize = 64;

/// An idle connection is closed after this long, well before the dataserver would close it.
const KEPT_FOR: Duration = Duration::from_secs(IDLE_TIMEOUT.as_secs() / 3);

/// The interval between checks for expired connections.
const SWEEP_EVERY: Duration = Duration::from_secs(5);

/// Idle connections and free buffers.
#[derive(Default)]
pub(super) struct Pool {
    state: Mutex<State>,
    pub buffers: Arc<ReadBuffers>,
}

#[derive(Default)]
struct State {
    /// The most recently used is last.
    idle: VecDeque<Idle>,
    /// The sweeper runs only while there are idle connections, so that an idle client has no timer.
    has_sweeper: bool,
}

struct Idle {
    link: Arc<Link>,
    connection: TcpReceiver,
    since: Instant,
}

impl Pool {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Takes the open connection that was used last, whose congestion window is likely the largest.
    pub fn take(&self, link: &Arc<Link>) -> Option<TcpReceiver> {
        let idle = &mut self.state().idle;
        loop {
            let at = idle.iter().rposition(|idle| Arc::ptr_eq(&idle.link, link));
            let connection = idle.remove(at?)?.connection;
            if connection.is_open() {
                return Some(connection);
            }
        }
    }

    /// Keeps a connection on which no read is in progress.
    pub fn put(self: &Arc<Self>, link: Arc<Link>, connection: TcpReceiver) {
        let mut state = self.state();
        if state.idle.len() >= IDLE_MAX {
            state.idle.pop_front();
        }
        state.idle.push_back(Idle {
            link,
            connection,
            since: Instant::now(),
        });
        if !std::mem::replace(&mut state.has_sweeper, true) {
            task::spawn(sweep(Arc::downgrade(self)));
        }
    }

    /// Closes the idle connections to one dataserver.
    pub fn discard(&self, link: &Arc<Link>) {
        let idle = &mut self.state().idle;
        idle.retain(|idle| !Arc::ptr_eq(&idle.link, link));
    }

    /// Closes all idle connections.
    pub fn clear(&self) {
        self.state().idle.clear();
    }
}

/// Closes expired connections until none is left, and then frees the buffers.
async fn sweep(pool: Weak<Pool>) {
    loop {
        tokio::time::sleep(SWEEP_EVERY).await;
        let Some(pool) = pool.upgrade() else {
            return;
        };
        let mut state = pool.state();
        let is_kept = |idle: &Idle| idle.since.elapsed() < KEPT_FOR && idle.connection.is_open();
        state.idle.retain(is_kept);
        if state.idle.is_empty() {
            state.has_sweeper = false;
            pool.buffers.clear();
            return;
        }
    }
}
