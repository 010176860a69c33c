//! The transport of a client that reaches no dataserver, not even through a relay.

use quarry_client::transport::quic::Quic;
use quarry_client::transport::{
    InvalidationStream, Peer, Pending, ReadStream, Transport, WriteStream,
};
use quarry_common::wire::data::ticket::FileTicket;
use quarry_common::wire::data::{DataReply, DataRequest, ReadChunk, WriteChunk};
use quarry_common::wire::meta::{MetaAnswer, MetaRequest};
use quarry_common::{Code, Error};
use std::fs::File;
use std::time::Duration;

pub struct MetadataOnly(pub Quic);

fn unreachable<'a, T>() -> Pending<'a, T> {
    Box::pin(async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        Err(Error::new(Code::Unreachable, "no answer"))
    })
}

impl Transport for MetadataOnly {
    fn meta(&self, to: &Peer, request: &MetaRequest, timeout: Duration) -> Pending<'_, MetaAnswer> {
        self.0.meta(to, request, timeout)
    }

    fn watch(&self, to: &Peer) -> Pending<'_, InvalidationStream> {
        self.0.watch(to)
    }

    fn data(&self, _: &Peer, _: &DataRequest, _: Duration) -> Pending<'_, DataReply> {
        unreachable()
    }

    fn write(&self, _: &Peer, _: WriteChunk) -> Pending<'_, WriteStream> {
        unreachable()
    }

    fn read(&self, _: &Peer, _: ReadChunk) -> Pending<'_, ReadStream> {
        unreachable()
    }

    fn redeem<'a>(&'a self, _: &'a FileTicket) -> Pending<'a, File> {
        unreachable()
    }

    fn connected(&self, _: &Peer) -> bool {
        false
    }

    fn moved(&self, _: &Peer) -> u64 {
        0
    }

    fn chooses_heads(&self) -> bool {
        true
    }
}
