//! Answers requests while a metaserver cannot use its files, so that clients and `quarry status` show the reason.

use bytes::Bytes;
use quarry_common::ids::{Epoch, Version};
use quarry_common::net::{self, Connection, Endpoint, StreamType};
use quarry_common::task::Stop;
use quarry_common::wire::meta::{MetaAnswer, no_leader_because};
use quarry_common::{Code, Error, codec};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The limit on concurrent requests of one stream. Each is answered at once.
const IN_FLIGHT_MAX: usize = 16;

/// The interval at which an unchanged reason is logged again.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// Refuses every request on an endpoint.
pub(super) struct Standby {
    reason: watch::Sender<String>,
    logged_at: Option<Instant>,
    stop: Stop,
}

impl Standby {
    pub(super) fn start(endpoint: &Endpoint, reason: String) -> Standby {
        let (reason, reasons) = watch::channel(reason);
        let stop = Stop::new();
        let endpoint = endpoint.clone();
        let tasks = stop.clone();
        stop.spawn_cancellable("standby", async move {
            while let Some(connection) = endpoint.accept().await {
                let reasons = reasons.clone();
                let stop = tasks.clone();
                tasks.spawn("connection", async move {
                    tokio::select! {
                        () = refuse_streams(&connection, reasons, &stop) => {}
                        () = stop.stopped() => {}
                    }
                    connection.close("the metaserver is restarting");
                });
            }
        });
        Standby {
            reason,
            logged_at: None,
            stop,
        }
    }

    /// The standby of one shard in a metaserver that serves others. The service of shard 0 answers with `reason`.
    pub(super) fn of_shard(reason: watch::Sender<String>) -> Standby {
        Standby {
            reason,
            logged_at: None,
            stop: Stop::new(),
        }
    }

    /// Gives this reason from now on, and logs it.
    pub(super) fn explain(&mut self, reason: String) {
        let is_same = *self.reason.borrow() == reason;
        if !is_same || self.logged_at.is_none_or(|at| at.elapsed() >= LOG_EVERY) {
            tracing::error!("{reason}");
            self.logged_at = Some(Instant::now());
        }
        self.reason.send_replace(reason);
    }

    /// Closes the connections, and leaves the endpoint to the metaserver.
    pub(super) async fn end(self) {
        self.stop.stop().await;
    }
}

async fn refuse_streams(connection: &Connection, reasons: watch::Receiver<String>, stop: &Stop) {
    let revision = connection.revision();
    while let Ok((kind, send, receive)) = connection.accept().await {
        let is_raft = match kind {
            StreamType::Raft => true,
            StreamType::MetaRequests => false,
            _ => {
                net::refuse_stream(send, receive);
                continue;
            }
        };
        let reasons = reasons.clone();
        let refuse = move |_: Bytes| {
            let reason = reasons.borrow().clone();
            let answer = if is_raft {
                codec::encode(&Err::<(), Error>(Error::new(Code::Busy, reason)))
            } else {
                MetaAnswer {
                    version: Version::default(),
                    epoch: Epoch::ZERO,
                    result: Err(no_leader_because(&reason)),
                    watched: None,
                }
                .encode(revision)
            };
            std::future::ready(Bytes::from(answer))
        };
        stop.spawn_cancellable("stream", async move {
            // The peer has its answer or is gone.
            net::serve(send, receive, IN_FLIGHT_MAX, refuse).await.ok();
        });
    }
}
