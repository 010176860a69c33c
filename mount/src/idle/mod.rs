//! Makes an idle mount cost the leader nothing.
//!
//! Cached metadata needs a lease, and the lease must be short because a dead client delays mutations
//! until it expires. So a mount can stop pinging only by giving up its caches:
//!
//! 1. When [`timer`] finds the mount idle, the mount empties the kernel's metadata caches. The
//!    invalidation stream stays open meanwhile, and any request cancels the next step.
//! 2. It suspends the stream, which frees its registrations in the leader.
//! 3. If no file is open, it later closes its session and its connections too.
//! 4. The next request waits until a new stream is open ([`activity`]).
//!
//! A mount with a file open for reading is never idle. The kernel serves that file's pages, and uses
//! its size, without a request that could resume the stream. The pages of closed files stay cached,
//! because `open` revalidates them.

pub mod activity;
mod timer;

use self::timer::{IdleTimer, Sample};
use crate::state::MountState;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How often a mount with a stream checks whether it is idle.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a suspended mount keeps its session and connections after any request. Replacing them
/// takes a handshake and three Raft commands.
const DISCONNECT_AFTER: Duration = Duration::from_secs(20);

/// How often a suspended mount fetches the cluster map, so that it still finds the cluster after the
/// metaservers have been replaced one by one.
const CHECK_IN_INTERVAL: Duration = Duration::from_secs(300);

/// The timeout for fetching the map.
const CHECK_IN_TIMEOUT: Duration = Duration::from_secs(10);

/// Suspends the invalidation stream whenever the mount is idle, and resumes it on demand.
pub async fn suspend_when_idle(state: Arc<MountState>) {
    loop {
        let requests = until_idle(&state).await;
        state.empty_caches().await;
        if !state.activity.try_suspend(requests) {
            continue;
        }
        state.client.suspend_invalidations().await;
        tracing::debug!("the mount is idle: suspended the invalidation stream");
        stay_suspended(&state).await;
        state.client.resume_invalidations().await;
        state.activity.handle_resumed();
    }
}

/// Waits until the mount is idle, and returns its request count at that time.
async fn until_idle(state: &MountState) -> u64 {
    let mut timer = IdleTimer::new(Instant::now());
    loop {
        sleep(SAMPLE_INTERVAL).await;
        // Count first: an open that ends after this point has either been in flight or is a new request.
        let counts = state.activity.counts();
        let has_readers = || state.files.any(|open| open.is_read && !open.in_snapshot);
        let has_delegations = (state.writeback.as_ref()).is_some_and(|cache| !cache.is_empty());
        let sample = Sample {
            requests: counts.requests,
            is_busy: counts.in_flight > 0
                || state.restart.is_draining()
                || has_delegations
                || has_readers(),
            cached_inodes: state
                .client
                .metadata_caches()
                .map(|cache| cache.inode_count())
                .sum(),
        };
        if timer.is_idle(sample, Instant::now()) {
            return counts.requests;
        }
    }
}

/// Releases the session and the connections while they are unused. Returns when a request needs the
/// stream.
async fn stay_suspended(state: &MountState) {
    let mut checked_in_at = Instant::now();
    loop {
        let probes = state.activity.counts().probes;
        let waiting = async {
            sleep(DISCONNECT_AFTER).await;
            if checked_in_at.elapsed() >= CHECK_IN_INTERVAL {
                checked_in_at = Instant::now();
                let fetched = timeout(CHECK_IN_TIMEOUT, state.client.update_map()).await;
                if !matches!(fetched, Ok(Ok(_))) {
                    tracing::debug!("cannot fetch the cluster map while idle");
                }
            }
        };
        tokio::select! {
            () = state.activity.wanted() => return,
            () = waiting => {}
        }
        // Repeated, because background work such as a certificate renewal connects again.
        if state.activity.counts().probes == probes && !state.restart.is_draining() {
            state.client.disconnect_if_unused().await;
        }
    }
}
