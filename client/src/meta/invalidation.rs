//! The invalidation stream of one shard: its leader reports other clients' changes on it and renews the lease of the
//! metadata cache. The stream is reopened after every failure and failover. An idle client can suspend it.

mod pings;
mod release;

use self::pings::Pings;
use super::MetaLink;
use super::cache::{Capacity, InvalidationHandler, Phase, SharedCache};
use crate::transport::{InvalidationStream, Peer};
use quarry_common::computer::Computer;
use quarry_common::error::{Code, Error, Result};
use quarry_common::limits::{INVALIDATION_LEASE, INVALIDATION_PING_INTERVAL};
use quarry_common::retry::Backoff;
use quarry_common::task::{self, BoxFuture};
use quarry_common::test_hooks;
use quarry_common::wire::meta::{Push, PushReply};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Timeout for opening the stream, after which the client looks for the leader again. It allows for a handshake and a
/// read barrier between distant sites.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay before reopening the stream. It grows while streams keep failing, as they do at an overloaded leader.
const REOPEN_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), REOPEN_AFTER_MAX);
const REOPEN_AFTER_MAX: Duration = Duration::from_secs(1);

/// A stream that has lasted this long resets that delay. It exceeds [`OPEN_TIMEOUT`].
const STABLE_AFTER: Duration = Duration::from_secs(3);

/// Delay before reopening the stream after the metaservers refused the client, for example because it was revoked.
const REFUSED_PAUSE: Duration = Duration::from_secs(5);

/// The longest wait for a suspended stream to reopen. It covers one attempt at a dead leader and finding the next.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of invalidations being handled concurrently.
const IN_FLIGHT_MAX: usize = 1_024;

/// An invalidation of up to this many items starts on the stream's own task. Most never wait, and take less time than
/// waking another thread. Larger ones could delay the pings.
const INLINE_ITEMS_MAX: usize = 16;

/// Keeps an invalidation stream open for as long as the future runs. Cancel-safe.
pub(crate) async fn maintain(meta: Arc<MetaLink>, handler: Arc<dyn InvalidationHandler>) {
    let cache = &meta.cache;
    cache.handler.get_or_init(|| handler.clone());
    let hook = test_hooks::value("CACHED_NAMES").map(|count| count.parse().expect("a number"));
    cache.entries_mut().capacity = hook.map_or(Capacity::of(Computer::current()), Capacity);
    cache.is_enabled.store(true, Ordering::Relaxed);
    let mut backoff = REOPEN_BACKOFF;
    loop {
        cache.evicted.clear();
        until(cache, |phase| phase != Phase::Suspended).await;
        let peer = meta.leader();
        let begun = Instant::now();
        // The leader stops waiting for this client once the stream is closed, so it outlives the caches.
        let mut stream = None;
        let ended = tokio::select! {
            ended = follow(&meta, &handler, &peer, &mut stream) => ended,
            () = meta.leader_changed(&peer) => Ok(()),
            () = cache.unknown.notified() => Ok(()),
            () = suspension(cache) => {
                backoff = REOPEN_BACKOFF;
                continue;
            }
        };
        if ended.is_ok() || begun.elapsed() >= STABLE_AFTER {
            backoff = REOPEN_BACKOFF;
        }
        if let Err(error) = ended {
            tracing::debug!(server = %peer.server, %error, "the invalidation stream ended");
        }
        let names = {
            let mut entries = cache.entries_mut();
            entries.until().map(|_| entries.handle_lost())
        };
        if let Some(names) = names {
            handler.all_changed(names).await;
        }
        drop(stream);
        tokio::select! {
            () = find_leader(&meta, &mut backoff) => {}
            () = suspension(cache) => {}
        }
    }
}

/// Looks for the leader after the stream has ended. Only a request discovers it, and the client may otherwise send none
/// for a long time.
async fn find_leader(meta: &MetaLink, backoff: &mut Backoff) {
    backoff.wait(Instant::now() + REOPEN_AFTER_MAX).await;
    if let Err(error) = meta.find_leader().await {
        tracing::debug!(%error, "cannot find the leader");
        advance(&meta.cache, Phase::Resuming, Phase::Running);
        // `Stale` means that the shard does not exist.
        if matches!(
            error.code,
            Code::WrongRole | Code::Configuration | Code::Stale
        ) {
            tokio::time::sleep(REFUSED_PAUSE).await;
        }
    }
}

/// Closes the stream and empties the cache, without calling the handler.
pub(crate) async fn suspend(cache: &SharedCache) {
    if cache.is_enabled.load(Ordering::Relaxed) {
        advance(cache, Phase::Resuming, Phase::Running);
        advance(cache, Phase::Running, Phase::Suspending);
        until(cache, |phase| phase != Phase::Suspending).await;
    }
}

/// Reopens a suspended stream, and waits until it is open, has been refused, or [`RESUME_TIMEOUT`] has passed.
pub(crate) async fn resume(cache: &SharedCache) {
    advance(cache, Phase::Suspending, Phase::Running);
    advance(cache, Phase::Suspended, Phase::Resuming);
    let resumed = until(cache, |phase| phase != Phase::Resuming);
    let _elapsed = tokio::time::timeout(RESUME_TIMEOUT, resumed).await;
}

/// Like [`resume`], but [`is_running`] holds afterwards even if the stream is still being opened.
#[inline(never)]
pub(crate) fn resume_once(cache: &SharedCache) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        resume(cache).await;
        advance(cache, Phase::Resuming, Phase::Running);
    })
}

/// Whether the stream is open, or is being reopened after a failure.
pub(crate) fn is_running(cache: &SharedCache) -> bool {
    *cache.phase.borrow() == Phase::Running
}

/// Whether the stream is running or resuming.
pub(crate) fn is_wanted(cache: &SharedCache) -> bool {
    matches!(*cache.phase.borrow(), Phase::Running | Phase::Resuming)
}

/// Waits for [`suspend`], and empties the cache. The stream must stay open until then, because the leader stops waiting
/// for a client whose stream has ended. Cancel-safe.
async fn suspension(cache: &SharedCache) {
    loop {
        until(cache, |phase| phase == Phase::Suspending).await;
        let mut entries = cache.entries_mut();
        if advance(cache, Phase::Suspending, Phase::Suspended) {
            entries.handle_lost();
            return;
        }
    }
}

/// Changes the phase to `to` if it is `from`, and returns whether it was.
fn advance(cache: &SharedCache, from: Phase, to: Phase) -> bool {
    cache.phase.send_if_modified(|phase| {
        let is_from = *phase == from;
        if is_from {
            *phase = to;
        }
        is_from
    })
}

async fn until(cache: &SharedCache, is_so: fn(Phase) -> bool) {
    let mut phase = cache.phase.subscribe();
    // This cannot fail, because the cache holds the sender.
    phase.wait_for(|phase| is_so(*phase)).await.ok();
}

fn lost(why: &str) -> Error {
    Error::new(Code::Disconnected, why)
}

/// Runs the stream to one metaserver until it ends.
async fn follow(
    meta: &MetaLink,
    handler: &Arc<dyn InvalidationHandler>,
    peer: &Peer,
    kept: &mut Option<InvalidationStream>,
) -> Result<()> {
    let opened = async {
        let mut stream = meta.open_invalidation_stream(peer).await?;
        let asked_at = Instant::now();
        stream.sink.send(PushReply::Ping(0)).await?;
        match stream.source.next().await? {
            Push::Pong(0) => Ok((stream, asked_at)),
            _ => Err(Error::malformed(
                "unexpected first message on the invalidation stream",
            )),
        }
    };
    let opened = tokio::time::timeout(OPEN_TIMEOUT, opened).await;
    let (stream, asked_at) =
        opened.map_err(|_| lost("timed out opening the invalidation stream"))??;
    let InvalidationStream { sink, source } = kept.insert(stream);
    meta.cache
        .entries_mut()
        .handle_opened(asked_at + INVALIDATION_LEASE);
    advance(&meta.cache, Phase::Resuming, Phase::Running);
    tracing::debug!(server = %peer.server, "opened the invalidation stream");

    let (dispatch, mut dispatched) = mpsc::channel::<(u64, JoinHandle<()>)>(IN_FLIGHT_MAX);
    let unacknowledged = AtomicUsize::new(0);
    let sink = tokio::sync::Mutex::new(sink);
    let pings = std::sync::Mutex::new(Pings::new(asked_at));
    let pings = || pings.lock().expect("no holder of this lock panics");
    let reading = async {
        loop {
            match source.next().await? {
                Push::Pong(number) => {
                    if let Some(until) = pings().handle_pong(number) {
                        meta.cache.entries_mut().handle_alive(until);
                    }
                }
                Push::Evict(items) => {
                    // This must not wait for a kernel, whose locks may be held by calls that wait for the transaction.
                    meta.cache.entries_mut().handle_changed(&items);
                    if !items.names.is_empty() {
                        let names = items.names.into_iter();
                        handler
                            .forgotten(names.map(|(dir, name)| (dir, vec![name.into()])).collect());
                    }
                    sink.lock().await.send(PushReply::Evicted).await?;
                }
                Push::Changed {
                    number,
                    mut changes,
                } => {
                    {
                        // Invalidate this cache first, so that the handler's cache cannot be refilled from stale entries.
                        let mut entries = meta.cache.entries_mut();
                        entries.expand(&mut changes);
                        entries.handle_changed(&changes);
                    }
                    let handler = Arc::clone(handler);
                    // An acknowledgement covers all earlier invalidations, so it must not overtake one.
                    let is_inline = changes.len() <= INLINE_ITEMS_MAX
                        && unacknowledged.load(Ordering::Relaxed) == 0;
                    let mut handling = Box::pin(async move { handler.changed(changes).await });
                    if is_inline && task::poll_once(handling.as_mut()).is_ready() {
                        sink.lock().await.send(PushReply::Told(number)).await?;
                        continue;
                    }
                    unacknowledged.fetch_add(1, Ordering::Relaxed);
                    let task = task::spawn(handling);
                    let dispatched = dispatch.send((number, task)).await;
                    dispatched.map_err(|_| lost("the invalidation queue was closed"))?;
                }
            }
        }
    };
    let acknowledging = async {
        while let Some((number, task)) = dispatched.recv().await {
            task.await.map_err(|error| {
                Error::bug("the invalidation handler failed").with_source(error)
            })?;
            sink.lock().await.send(PushReply::Told(number)).await?;
            unacknowledged.fetch_sub(1, Ordering::Relaxed);
        }
        Ok(())
    };
    let pinging = async {
        let mut due = tokio::time::interval(INVALIDATION_PING_INTERVAL);
        due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            due.tick().await;
            let is_active = meta.cache.is_active.swap(false, Ordering::Relaxed);
            let ping = pings().handle_tick(is_active, Instant::now());
            if let Some(number) = ping {
                sink.lock().await.send(PushReply::Ping(number)).await?;
            }
        }
    };
    let leased = async {
        loop {
            let until = meta.cache.entries().until();
            match until {
                Some(until) if until > Instant::now() => {
                    tokio::time::sleep_until(until.into()).await
                }
                _ => return Err::<(), _>(lost("the leader did not renew the invalidation lease")),
            }
        }
    };
    tokio::select! {
        ended = reading => ended,
        ended = acknowledging => ended,
        ended = pinging => ended,
        ended = leased => ended,
        () = release::run(meta, &**handler) => Ok(()),
    }
}
