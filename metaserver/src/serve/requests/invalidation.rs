//! Serves invalidation streams: one `Push` stream per client, which notifies it of other clients' changes.

use super::caller::Peer;
use crate::serve::ShardService;
use crate::session::{InvalidationStreamId, InvalidationTable, Recalls};
use quarry_common::limits::INVALIDATION_TIMEOUT;
use quarry_common::net::{BulkReader, BulkWriter, SendStream};
use quarry_common::sync::lock;
use quarry_common::wire::meta::PushReply;
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::delegations::Table;
use quarry_metaserver_state::engine::txn::AppliedCommand;
use quarry_metaserver_state::machine::apply::Listener;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;
use tokio::sync::{Notify, watch};

/// The invalidation table and the recalls, shared by the request handlers and the state machine, which reports changes.
#[derive(Debug, Default)]
pub struct Invalidations {
    table: Mutex<InvalidationTable>,
    pub(in crate::serve) recalls: Recalls,
}

impl Invalidations {
    /// The table. Not to be held across an await.
    pub(in crate::serve) fn table(&self) -> MutexGuard<'_, InvalidationTable> {
        lock(&self.table)
    }
}

impl Listener for Invalidations {
    fn handle_ran(&self, ran: Vec<AppliedCommand>) {
        self.table().handle_ran(ran, Instant::now());
    }

    fn handle_delegations(&self, table: Arc<Table>, is_written: bool) {
        self.recalls.handle_table(table, is_written);
    }
}

/// Ends an invalidation stream when it is dropped.
struct Open<'a> {
    invalidations: &'a Invalidations,
    watch: InvalidationStreamId,
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.invalidations.table().end(self.watch);
    }
}

fn ended(why: &str) -> Error {
    Error::new(
        Code::Disconnected,
        format!("the invalidation stream ended: {why}"),
    )
}

impl ShardService {
    /// Serves an invalidation stream until the client disconnects or times out, or this metaserver loses the
    /// leadership. The stream covers the inodes and names in all later replies on the same connection.
    pub(super) async fn push(
        &self,
        peer: &Peer,
        send: SendStream,
        mut reader: BulkReader,
    ) -> Result<()> {
        self.caller(peer, None, &[])?;
        self.check_leading()?;
        let wake = Arc::new(Notify::new());
        let watch = self.invalidations.table().open(Arc::clone(&wake));
        let _open = Open {
            invalidations: &self.invalidations,
            watch,
        };
        peer.set_watch(watch);
        let mut writer = BulkWriter::new(send);
        let (asks, asked) = watch::channel(0);
        let asked = tokio::sync::Mutex::new(asked);
        let reading = async {
            loop {
                let next = reader.read_message::<PushReply>("an invalidation stream message");
                let next = tokio::time::timeout(INVALIDATION_TIMEOUT, next).await;
                let next = next.map_err(|_| ended("the client timed out"))??;
                let reply = next.ok_or_else(|| ended("the client disconnected"))?;
                if let PushReply::Ping(number) = reply {
                    asks.send_replace(number);
                }
                let goes_on = self
                    .invalidations
                    .table()
                    .handle_reply(watch, reply, Instant::now());
                if !goes_on {
                    return Err::<(), _>(ended(
                        "the client did not acknowledge an invalidation in time",
                    ));
                }
            }
        };
        // Pings that arrive while all of these are busy are answered together, by the latest number.
        let answering = || async {
            loop {
                let number = {
                    let mut asked = asked.lock().await;
                    if asked.changed().await.is_err() {
                        return Ok(());
                    }
                    *asked.borrow_and_update()
                };
                // A leader without a quorum must not extend a lease.
                self.consensus.read_barrier().await?;
                self.invalidations.table().handle_alive(watch, number);
            }
        };
        let writing = async {
            loop {
                let next = self.invalidations.table().next(watch, Instant::now());
                match next {
                    Some(Some(push)) => writer.write_message(&push).await?,
                    Some(None) => wake.notified().await,
                    None => {
                        return Err::<(), _>(ended(
                            "too many entries are cached, or the leader has changed",
                        ));
                    }
                }
            }
        };
        tokio::select! {
            ended = reading => ended,
            // Between distant metaservers a read barrier takes several ping intervals, so barriers must overlap.
            ended = answering() => ended,
            ended = answering() => ended,
            ended = answering() => ended,
            ended = writing => ended,
        }
    }
}
