//! Makes hollow clients take turns at connecting to metaservers.
//!
//! Real clients each have a CPU for their half of a handshake. Here thousands share one, and all would time out.

use quarry_client::transport::quic::Quic;
use quarry_client::transport::{
    InvalidationStream, Peer, Pending, ReadStream, Transport, WriteStream,
};
use quarry_common::Result;
use quarry_common::ids::ServerId;
use quarry_common::sync::lock;
use quarry_common::wire::data::ticket::FileTicket;
use quarry_common::wire::data::{DataReply, DataRequest, ReadChunk, WriteChunk};
use quarry_common::wire::meta::{MetaAnswer, MetaRequest};
use std::collections::BTreeSet;
use std::fs::File;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Semaphore;

/// The transport of one client.
pub struct QueuedDials {
    quic: Quic,
    /// Shared by all clients.
    turns: Arc<Semaphore>,
    /// The metaservers that answered their last request. One to any other waits for a turn.
    answering: Mutex<BTreeSet<ServerId>>,
}

impl QueuedDials {
    pub fn new(quic: Quic, turns: Arc<Semaphore>) -> QueuedDials {
        let answering = Mutex::default();
        QueuedDials {
            quic,
            turns,
            answering,
        }
    }

    async fn in_turn<T>(&self, server: ServerId, call: Pending<'_, T>) -> Result<T> {
        let is_connected = lock(&self.answering).contains(&server);
        let _turn = if is_connected { None } else { Some(self.turns.acquire().await) };
        let result = call.await;
        match result {
            Ok(_) => lock(&self.answering).insert(server),
            Err(_) => lock(&self.answering).remove(&server),
        };
        result
    }
}

impl Transport for QueuedDials {
    fn meta(&self, to: &Peer, request: &MetaRequest, wait: Duration) -> Pending<'_, MetaAnswer> {
        Box::pin(self.in_turn(to.server, self.quic.meta(to, request, wait)))
    }

    fn watch(&self, to: &Peer) -> Pending<'_, InvalidationStream> {
        Box::pin(self.in_turn(to.server, self.quic.watch(to)))
    }

    fn data(&self, to: &Peer, request: &DataRequest, wait: Duration) -> Pending<'_, DataReply> {
        self.quic.data(to, request, wait)
    }

    fn write(&self, to: &Peer, header: WriteChunk) -> Pending<'_, WriteStream> {
        self.quic.write(to, header)
    }

    fn read(&self, to: &Peer, header: ReadChunk) -> Pending<'_, ReadStream> {
        self.quic.read(to, header)
    }

    fn redeem<'a>(&'a self, ticket: &'a FileTicket) -> Pending<'a, File> {
        self.quic.redeem(ticket)
    }

    fn connected(&self, to: &Peer) -> bool {
        self.quic.connected(to)
    }

    fn moved(&self, to: &Peer) -> u64 {
        self.quic.moved(to)
    }
}
