//! Tests of batches: each member checks and signs a small chunk for itself, and serves many chunks in one reply.

use crate::harness::client::{Client, before};
use crate::harness::{Cluster, POOL, assert_code, capability, pattern, simulate, until};
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::ids::{ChunkId, DiskId};
use quarry_common::map::MemberState;
use quarry_common::task::poll_once;
use quarry_common::token::receipt::Durable;
use quarry_common::token::{Access, MemberMac};
use quarry_common::wire::data::batch::{
    BATCH_CHUNKS_MAX, Batch, BatchReply, NewChunk, WantedChunk,
};
use quarry_common::wire::data::slice::WantedSlice;
use quarry_common::wire::data::{DataReply, DataRequest};
use quarry_common::{Code, Result};
use quarry_dataserver::node::Node;
use quarry_dataserver::node::caller::Caller;
use quarry_dataserver::pipeline::batch;
use std::sync::atomic::Ordering;

const LEN: usize = 1_000;

fn new_chunk(client: &Client, chunk: u64) -> NewChunk {
    let target = client.target(ChunkId(chunk));
    let data = Bytes::from(pattern(chunk, LEN));
    NewChunk {
        pool: POOL,
        chunk: target.chunk,
        pg_epoch: target.pg_epoch,
        capability: target.capability,
        crc: Crc::of(&data),
        data,
    }
}

fn wanted(client: &Client, chunk: u64) -> WantedChunk {
    WantedChunk {
        pool: POOL,
        chunk: ChunkId(chunk),
        len: LEN as u32,
        capability: capability(&client.hash, Access::Read),
    }
}

async fn write(client: &Client, disk: u32, chunks: &[NewChunk]) -> Result<Vec<Result<MemberMac>>> {
    let (disk, chunks) = (DiskId(disk), chunks.to_vec());
    let request = DataRequest::Batch(Batch::Write { disk, chunks });
    match client.ask(disk, &request).await? {
        DataReply::Batch(BatchReply::Written(results)) => Ok(results),
        other => panic!("{other:?}"),
    }
}

async fn read(client: &Client, disk: u32, chunks: Vec<WantedChunk>) -> Result<Vec<Option<Bytes>>> {
    let disk = DiskId(disk);
    let request = DataRequest::Batch(Batch::Read { disk, chunks });
    let DataReply::Batch(BatchReply::Read(found)) = client.ask(disk, &request).await? else {
        panic!("unexpected reply");
    };
    assert!(
        found
            .iter()
            .flatten()
            .all(|one| Crc::of(&one.data) == one.crc)
    );
    Ok(found
        .into_iter()
        .map(|one| one.map(|one| one.data))
        .collect())
}

fn codes(results: Result<Vec<Result<MemberMac>>>) -> Vec<Option<Code>> {
    let code = |result: Result<MemberMac>| result.err().map(|error| error.code);
    results.unwrap().into_iter().map(code).collect()
}

fn has(cluster: &Cluster, disk: u32, chunk: u64) -> bool {
    cluster
        .disk(disk)
        .stat(POOL, ChunkId(chunk))
        .unwrap()
        .is_some()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_macs_of_all_members_form_a_receipt_and_nothing_is_forwarded() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client("anna");
    let ids = 0..BATCH_CHUNKS_MAX as u64;
    let chunks: Vec<NewChunk> = ids.clone().map(|id| new_chunk(&client, id)).collect();
    let mut macs = vec![Vec::new(); chunks.len()];
    for disk in [2, 3, 1] {
        assert_eq!(cluster.disk(disk).counts().small, 0);
        let results = write(&client, disk, &chunks).await.unwrap();
        for (macs, result) in macs.iter_mut().zip(results) {
            macs.push(result.unwrap());
        }
        let found = read(
            &client,
            disk,
            ids.clone().map(|id| wanted(&client, id)).collect(),
        )
        .await;
        assert!(
            found
                .unwrap()
                .into_iter()
                .eq(chunks.iter().map(|new| Some(new.data.clone())))
        );
    }
    for (new, macs) in chunks.iter().zip(macs) {
        let durable = Durable {
            pool: POOL,
            chunk: new.chunk,
            epoch: new.pg_epoch,
            len: LEN as u32,
            crc: new.crc,
        };
        cluster.check(&durable.receipt(macs));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_chunk_of_a_batch_is_checked_on_its_own() {
    let cluster = Cluster::start(3).await;
    let (client, other) = (cluster.client("anna"), cluster.client("ben"));
    cluster.place(&[1, 2]).await;
    let mut chunks: Vec<NewChunk> = [0, 1, 2, 3, 4, 0, 6]
        .map(|id| new_chunk(&client, id))
        .into();
    chunks[1].capability = capability(&other.hash, Access::Write);
    chunks[2].capability = capability(&client.hash, Access::Read);
    chunks[3].crc.0 ^= 1;
    chunks[4].pg_epoch = before(chunks[4].pg_epoch);
    let expected = [
        None,
        Some(Code::BadCapability),
        Some(Code::BadCapability),
        Some(Code::DamagedOnTheWay),
        Some(Code::OldMap),
        Some(Code::ChunkUsed),
        None,
    ];
    assert_eq!(codes(write(&client, 2, &chunks).await), expected);
    assert_eq!(cluster.disk(2).counts().small, 2);
    assert_eq!(
        codes(write(&client, 3, &chunks[..1]).await),
        [Some(Code::NotMember)]
    );
    assert!(!has(&cluster, 3, 0));

    let mut reads: Vec<WantedChunk> = [0, 0, 1, 6].map(|id| wanted(&client, id)).into();
    reads[0].capability = capability(&other.hash, Access::Read);
    let data = |at: usize| Some(chunks[at].data.clone());
    assert_eq!(
        read(&client, 2, reads).await.unwrap(),
        [None, data(0), None, data(6)]
    );

    let too_many = vec![chunks[0].clone(); BATCH_CHUNKS_MAX + 1];
    assert_code(write(&client, 1, &too_many).await, Code::Malformed);
    assert_code(read(&client, 1, Vec::new()).await, Code::Malformed);

    // A writer's newer map makes the member fetch it.
    cluster
        .meta
        .place(&[(3, MemberState::Complete), (1, MemberState::Complete)]);
    assert_eq!(
        codes(write(&client, 3, &[new_chunk(&client, 7)]).await),
        [None]
    );
}

#[tokio::test]
async fn each_slice_of_a_batch_is_checked_on_its_own() {
    let cluster = Cluster::start(2).await;
    let (client, other) = (cluster.client("anna"), cluster.client("ben"));
    cluster.place(&[1, 2]).await;
    let chunks = [new_chunk(&client, 0)];
    assert_eq!(codes(write(&client, 1, &chunks).await), [None]);
    let slice = |owner: &Client, chunk, offset| WantedSlice {
        pool: POOL,
        chunk: ChunkId(chunk),
        offset,
        len: 100,
        capability: capability(&owner.hash, Access::Read),
    };
    let slices = vec![
        slice(&other, 0, 10),
        slice(&client, 1, 10),
        slice(&client, 0, 950),
        slice(&client, 0, u32::MAX),
        slice(&client, 0, 10),
    ];
    let disk = DiskId(1);
    let request = DataRequest::Batch(Batch::Slices { disk, slices });
    let Ok(DataReply::Batch(BatchReply::Slices(mut found))) = client.ask(disk, &request).await
    else {
        panic!("unexpected reply");
    };
    let data = found.pop().flatten().unwrap().verified(10, 100).unwrap();
    assert_eq!(data, chunks[0].data.slice(10..110));
    assert_eq!(found, [None, None, None, None]);
}

/// Starts a write on disk 1, and returns it once it has been admitted and before it is signed.
async fn admitted_write<'a>(
    node: &'a Node,
    client: &Client,
    mut ids: impl Iterator<Item = u64>,
) -> (
    u64,
    impl Future<Output = Result<Vec<Result<MemberMac>>>> + 'a,
) {
    let caller = Caller::Client(client.hash);
    loop {
        let id = ids.next().expect("every write ended at its first poll");
        let chunks = vec![new_chunk(client, id)];
        let mut writing = Box::pin(batch::write(node, caller, DiskId(1), chunks, LEN));
        if poll_once(writing.as_mut()).is_pending() {
            return (id, writing);
        }
    }
}

#[test]
fn a_durable_chunk_is_not_signed_after_its_epoch_or_the_lease_has_ended() {
    simulate(async || {
        let cluster = Cluster::start(3).await;
        let client = cluster.client("anna");
        let node = cluster.servers[&1].node();

        let (id, writing) = admitted_write(node, &client, 0..100).await;
        until(|| {
            cluster
                .disk(1)
                .prefix_crc(POOL, ChunkId(id), LEN as u32)
                .unwrap()
                .is_some()
        })
        .await;
        cluster.place(&[1, 2]).await;
        assert_eq!(codes(writing.await), [Some(Code::OldMap)]);

        let (_, writing) = admitted_write(node, &client, 100..200).await;
        cluster.meta.state.silent.store(true, Ordering::SeqCst);
        until(|| node.membership.check_lease().is_err()).await;
        assert_eq!(codes(writing.await), [Some(Code::NoLease)]);
        assert_code(
            write(&client, 1, &[new_chunk(&client, 200)]).await,
            Code::NoLease,
        );
        assert!(!has(&cluster, 1, 200));
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chunk_that_reached_only_the_last_member_is_collected() {
    let mut cluster = Cluster::bare().await;
    for server in 1..=2 {
        let mut config = cluster.config(server);
        config.collect_every_seconds = 1;
        let started =
            quarry_dataserver::Dataserver::start(config, cluster.identity_of(server)).await;
        cluster.servers.insert(server, started.unwrap());
    }
    cluster.place(&[1, 2]).await;
    let client = cluster.client("anna");
    let chunks = [1, 2].map(|id| new_chunk(&client, id));
    assert_eq!(codes(write(&client, 2, &chunks).await), [None, None]);
    cluster
        .meta
        .state
        .unwanted
        .lock()
        .unwrap()
        .insert(ChunkId(1));
    until(|| !has(&cluster, 2, 1)).await;
    assert!(has(&cluster, 2, 2));
}
