//! The invalidation stream: the leader reports other clients' changes on it and renews the lease of the metadata cache.
//! The stream is reopened after every failure and failover.

use super::MetaLink;
use super::cache::InvalidationHandler;
use crate::transport::{InvalidationStream, Peer};
use quarry_common::error::{Code, Error, Result};
use quarry_common::limits::{INVALIDATION_LEASE, INVALIDATION_PING_INTERVAL};
use quarry_common::wire::meta::{Push, PushReply};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Timeout for opening the stream, after which the client looks for the leader again.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay before reopening the stream.
const REOPEN_AFTER: Duration = Duration::from_millis(50);

/// Maximum number of invalidations being handled concurrently.
const IN_FLIGHT_MAX: usize = 1_024;

/// Keeps an invalidation stream open for as long as the future runs. Cancel-safe.
pub(crate) async fn maintain(meta: Arc<MetaLink>, handler: Arc<dyn InvalidationHandler>) {
    let cache = &meta.cache;
    if cache.handler.set(handler.clone()).is_err() {
        tracing::warn!(
            "this client already has an invalidation handler; the second one is ignored"
        );
        return;
    }
    cache.is_enabled.store(true, Ordering::Relaxed);
    loop {
        let peer = meta.leader();
        let ended = tokio::select! {
            ended = follow(&meta, &handler, &peer) => ended,
            () = meta.leader_changed(&peer) => Ok(()),
            () = cache.unknown.notified() => Ok(()),
        };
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
        tokio::time::sleep(REOPEN_AFTER).await;
        // Only a request discovers the new leader, and the client may otherwise be idle for a long time.
        if let Err(error) = meta.find_leader().await {
            tracing::debug!(%error, "cannot find the leader");
        }
    }
}

fn lost(why: &str) -> Error {
    Error::new(Code::Disconnected, why)
}

/// Runs the stream to one metaserver until it ends.
async fn follow(
    meta: &MetaLink,
    handler: &Arc<dyn InvalidationHandler>,
    peer: &Peer,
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
    let InvalidationStream {
        mut sink,
        mut source,
    } = stream;
    meta.cache
        .entries_mut()
        .handle_opened(asked_at + INVALIDATION_LEASE);
    tracing::debug!(server = %peer.server, "opened the invalidation stream");

    let (dispatch, mut dispatched) = mpsc::channel::<(u64, JoinHandle<()>)>(IN_FLIGHT_MAX);
    let (ack, mut acks) = mpsc::channel(IN_FLIGHT_MAX);
    let pings = std::sync::Mutex::new(VecDeque::from([(0, asked_at)]));
    let pings = || pings.lock().expect("no holder of this lock panics");
    let reading = async {
        loop {
            match source.next().await? {
                Push::Pong(number) => {
                    let mut pings = pings();
                    while pings.front().is_some_and(|(ping, _)| *ping < number) {
                        pings.pop_front();
                    }
                    if let Some((_, asked_at)) = pings.front().filter(|(ping, _)| *ping == number) {
                        meta.cache
                            .entries_mut()
                            .handle_alive(*asked_at + INVALIDATION_LEASE);
                    }
                }
                Push::Changed { number, changes } => {
                    // Invalidate this cache first, so that the handler's cache cannot be refilled from stale entries.
                    meta.cache.entries_mut().handle_changed(&changes);
                    let handler = Arc::clone(handler);
                    let task = tokio::spawn(async move { handler.changed(changes).await });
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
            let acks = ack.send(PushReply::Told(number)).await;
            acks.map_err(|_| lost("the invalidation stream's writer stopped"))?;
        }
        Ok(())
    };
    let writing = async {
        let mut due = tokio::time::interval(INVALIDATION_PING_INTERVAL);
        due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for ping in 1.. {
            loop {
                tokio::select! {
                    biased;
                    Some(reply) = acks.recv() => sink.send(reply).await?,
                    _ = due.tick() => break,
                }
            }
            pings().push_back((ping, Instant::now()));
            sink.send(PushReply::Ping(ping)).await?;
        }
        Ok(())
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
        ended = writing => ended,
        ended = leased => ended,
    }
}
