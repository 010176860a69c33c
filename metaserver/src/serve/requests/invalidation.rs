//! Serves invalidation streams: one `Push` stream per client, which notifies it of other clients' changes.

use super::caller::Peer;
use crate::serve::ShardService;
use crate::session::{
    Budget, CACHE_DROPPED_AFTER, InvalidationStreamId, InvalidationTable, Recalls,
};
use quarry_common::computer::Computer;
use quarry_common::limits::INVALIDATION_TIMEOUT;
use quarry_common::net::{BulkReader, BulkWriter, SendStream};
use quarry_common::sync::lock;
use quarry_common::wire::Revision;
use quarry_common::wire::meta::{MetaReply, Push, PushReply, Release};
use quarry_common::{Code, Error, Result};
use quarry_metaserver_state::engine::delegations::Table;
use quarry_metaserver_state::engine::txn::AppliedCommand;
use quarry_metaserver_state::machine::apply::Listener;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// With more streams than [`GATHER_ABOVE`], the pings of this period share their read barriers. It is shorter than QUIC's
/// delay of acknowledgements, so that the answer still carries the acknowledgement.
const GATHER_FOR: Duration = Duration::from_millis(20);
const GATHER_ABOVE: usize = 16;

/// The invalidation table and the recalls, shared by the request handlers and the state machine, which reports changes.
#[derive(Debug, Default)]
pub struct Invalidations {
    table: Mutex<InvalidationTable>,
    pub(in crate::serve) recalls: Recalls,
}

impl Invalidations {
    /// Creates those of one shard. Shard 0 gets a budget of `mib`, and the others share that of `first`.
    pub(crate) fn new(mib: Option<u64>, first: Option<&Arc<ShardService>>) -> Invalidations {
        let budget = match first {
            Some(first) => first.invalidations.table().share_budget(),
            None => Budget::of(Computer::current(), mib),
        };
        Invalidations {
            table: Mutex::new(InvalidationTable::with_budget(budget)),
            recalls: Recalls::default(),
        }
    }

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

/// Why an invalidation stream has ended.
enum Ending {
    /// Reading or writing failed. Unless this metaserver has closed the connection, the client has left.
    Broken(Error),
    /// This metaserver has ended the stream, and the client may not know yet.
    Revoked(Error),
}

fn ended(why: &str) -> Error {
    Error::new(
        Code::Disconnected,
        format!("the invalidation stream ended: {why}"),
    )
}

impl ShardService {
    /// Handles a step of returning registrations. It has no effect if the stream has ended.
    pub(super) fn release_registrations(&self, peer: &Peer, step: &Release) -> Result<MetaReply> {
        let (Release::Offer(items) | Release::Confirm { kept: items, .. }) = step;
        if items.len() > Release::ITEMS_MAX {
            let text = format!(
                "cannot return {} cache registrations at once: the limit is {}",
                items.len(),
                Release::ITEMS_MAX
            );
            return Err(Error::new(Code::TooBig, text));
        }
        let Some(stream) = peer.watch() else {
            return Err(Error::new(
                Code::Stale,
                "this connection has no invalidation stream",
            ));
        };
        let mut table = self.invalidations.table();
        Ok(match step {
            Release::Offer(_) => {
                let number = rand::random();
                table.handle_offer(stream, number, items);
                MetaReply::Offered(number)
            }
            Release::Confirm { offer, .. } => {
                table.handle_confirmed(stream, *offer, items);
                MetaReply::Noted
            }
        })
    }

    /// Waits for the pings of other clients, if there are many.
    async fn gather_pings(&self) {
        if self.invalidations.table().stream_count() > GATHER_ABOVE {
            let due = self
                .began_at
                .elapsed()
                .as_micros()
                .next_multiple_of(GATHER_FOR.as_micros());
            tokio::time::sleep_until((self.began_at + Duration::from_micros(due as u64)).into())
                .await;
        }
    }

    /// Serves an invalidation stream until the client disconnects or times out, its rights change, or this metaserver
    /// loses the leadership. The stream covers the inodes and names in all later replies on the same connection.
    ///
    /// Only a shutdown may cancel this. The stream then stays in the table until the leadership ends.
    pub(super) async fn push(
        &self,
        peer: &Peer,
        send: SendStream,
        reader: BulkReader,
    ) -> Result<()> {
        self.caller(peer, None, &[])?;
        self.check_leading()?;
        let wake = Arc::new(Notify::new());
        let watch = self.invalidations.table().open(Arc::clone(&wake));
        if peer.connection.revision() < Revision::V5 {
            self.invalidations.table().handle_old_client(watch);
        }
        peer.set_watch(watch);
        let mut cached_until = Instant::now();
        let ending = tokio::select! {
            biased;
            // The client's cache includes its permissions.
            changed = self.rights_changed(peer) => {
                Ending::Revoked(changed.err().unwrap_or_else(|| ended("the user's rights have changed")))
            }
            ending = self.run_stream(peer, watch, &wake, (send, reader), &mut cached_until) => ending,
        };
        let error = match ending {
            Ending::Broken(error) if !peer.connection.is_closed_locally() => error,
            Ending::Broken(error) | Ending::Revoked(error) => {
                self.invalidations.table().revoke(watch);
                tokio::time::sleep_until(cached_until.into()).await;
                error
            }
        };
        self.invalidations.table().end(watch);
        Err(error)
    }

    /// Sends invalidations and answers pings. Each ping advances `cached_until`.
    async fn run_stream(
        &self,
        peer: &Peer,
        watch: InvalidationStreamId,
        wake: &Notify,
        (send, mut reader): (SendStream, BulkReader),
        cached_until: &mut Instant,
    ) -> Ending {
        let revoked = |why| Ending::Revoked(ended(why));
        let mut writer = BulkWriter::new(send);
        let (ping_sender, ping_receiver) = watch::channel(0);
        let ping_receiver = tokio::sync::Mutex::new(ping_receiver);
        let reading = async {
            loop {
                let next = reader.read_message::<PushReply>("an invalidation stream message");
                let reply = match tokio::time::timeout(INVALIDATION_TIMEOUT, next).await {
                    Ok(Ok(Some(reply))) => reply,
                    Ok(Ok(None)) => return Ending::Broken(ended("the client disconnected")),
                    Ok(Err(error)) => return Ending::Broken(error),
                    Err(_) => return revoked("the client timed out"),
                };
                let now = Instant::now();
                if !self.invalidations.table().handle_reply(watch, reply, now) {
                    return revoked("the client did not acknowledge an invalidation in time");
                }
                if let PushReply::Ping(number) = reply {
                    *cached_until = now + CACHE_DROPPED_AFTER;
                    ping_sender.send_replace(number);
                }
            }
        };
        // Pings that arrive while all of these are busy are answered together, by the latest number.
        let answering = || async {
            loop {
                let number = {
                    let mut ping_receiver = ping_receiver.lock().await;
                    // This cannot fail, because `ping_sender` outlives it.
                    ping_receiver.changed().await.ok();
                    *ping_receiver.borrow_and_update()
                };
                // A request may be waiting for the first answer.
                if number > 0 {
                    self.gather_pings().await;
                }
                // A leader without a quorum must not extend a lease.
                if let Err(error) = self.consensus.read_barrier().await {
                    return Ending::Revoked(error);
                }
                self.invalidations.table().handle_alive(watch, number);
            }
        };
        let writing = async {
            loop {
                let next = self.invalidations.table().next(watch, Instant::now());
                match next {
                    // An older client learns of a transaction only at its commit.
                    Some(Some(Push::Evict(_))) if peer.connection.revision() < Revision::V4 => {
                        let mut table = self.invalidations.table();
                        table.handle_reply(watch, PushReply::Evicted, Instant::now());
                    }
                    Some(Some(push)) => {
                        if let Err(error) = writer.write_message(&push).await {
                            return Ending::Broken(error);
                        }
                    }
                    Some(None) => wake.notified().await,
                    None => {
                        return revoked("too many entries are cached, or the leader has changed");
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
