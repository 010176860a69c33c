//! Connects the real client library to the simulated network.

use crate::network::Node;
use crate::world::World;
use quarry_client::transport::{
    InvalidationStream, Peer, Pending, ReadStream, Transport, WriteStream,
};
use quarry_client::{Client, ClientFile, MetaAddress, Options};
use quarry_common::wire::data::ticket::FileTicket;
use quarry_common::wire::data::{DataReply, DataRequest, ReadChunk, WriteChunk};
use quarry_common::wire::meta::{MetaAnswer, MetaRequest};
use quarry_common::{Code, Error};
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

struct Link {
    world: Arc<World>,
    node: Node,
}

/// Connects client `number`, which gives up a request after `deadline`.
pub async fn connect(world: &Arc<World>, number: usize, deadline: Duration) -> Client {
    let topology = world.map().topology;
    let metaservers = topology.metaservers.into_iter();
    let metaservers = metaservers.map(|(id, address)| MetaAddress { id, address });
    let file = ClientFile {
        cluster: topology.cluster,
        metaservers: metaservers.collect(),
        identity: String::new(),
        user: "tester".to_owned(),
    };
    let options = Options {
        meta_deadline: deadline,
        data_deadline: deadline,
        host: Some("client".to_owned()),
        same_host_reads: false,
        access_times: false,
        ..Options::default()
    };
    let link = Link {
        world: Arc::clone(world),
        node: Node::Client(number),
    };
    let connecting = Client::connect_over(Arc::new(link), file, options);
    Box::pin(connecting).await.unwrap()
}

fn unused<'a, T: Send + 'a>(what: &str) -> Pending<'a, T> {
    let text = format!("the simulation has no {what}");
    Box::pin(std::future::ready(Err(Error::new(Code::Bug, text))))
}

impl Transport for Link {
    fn meta(&self, _: &Peer, request: &MetaRequest, wait: Duration) -> Pending<'_, MetaAnswer> {
        let (shard, request) = (request.shard, request.clone());
        Box::pin(async move {
            let answer = self.world.deliver(self.node, shard, |leader| async move {
                Ok(leader.answer(request).await)
            });
            let late = || Err(Error::new(Code::Disconnected, "no reply in time"));
            let answer = tokio::time::timeout(wait, answer).await;
            answer.unwrap_or_else(|_| late())
        })
    }

    fn data(&self, _: &Peer, request: &DataRequest, _: Duration) -> Pending<'_, DataReply> {
        let DataRequest::WriteSmall { target, data, crc } = request.clone() else {
            return unused("other data requests than small writes");
        };
        Box::pin(async move {
            let world = &self.world;
            world.pause(0..3).await;
            let macs = world.write_chunk(&target, data.len() as u32, crc)?;
            // The map can change between a write and its commit.
            world
                .pause(if world.fault(25) { 10..800 } else { 0..3 })
                .await;
            Ok(DataReply::Written { macs })
        })
    }

    fn watch(&self, _: &Peer) -> Pending<'_, InvalidationStream> {
        unused("invalidation streams")
    }

    fn write(&self, _: &Peer, _: WriteChunk) -> Pending<'_, WriteStream> {
        unused("large chunks")
    }

    fn read(&self, _: &Peer, _: ReadChunk) -> Pending<'_, ReadStream> {
        unused("reads of chunks")
    }

    fn redeem<'a>(&'a self, _: &'a FileTicket) -> Pending<'a, File> {
        unused("chunk files")
    }

    fn connected(&self, _: &Peer) -> bool {
        true
    }

    fn moved(&self, _: &Peer) -> u64 {
        0
    }
}
