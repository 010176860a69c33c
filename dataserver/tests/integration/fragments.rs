//! Tests of a member's part in erasure coding: storing, signing, serving and deleting fragments.

use crate::harness::client::{Client, before};
use crate::harness::{
    CLUSTER, Cluster, POOL, assert_code, capability, pattern, receipt_key, until_within,
};
use crate::tcp;
use bytes::Bytes;
use quarry_common::checksum::Crc;
use quarry_common::erasure::{self, Fragment, FragmentIndex, Scheme};
use quarry_common::identity::PeerName;
use quarry_common::ids::{ChunkId, DiskId, ServerId};
use quarry_common::map::{MemberState, Redundancy};
use quarry_common::net::{BulkReader, BulkWriter, StreamType};
use quarry_common::token::{Access, DurableFragment, MemberMac};
use quarry_common::wire::data::batch::{Batch, BatchReply, NewChunk, WantedChunk};
use quarry_common::wire::data::fragment::{FragmentRequest, ReadHeader, WriteFragment};
use quarry_common::wire::data::{DataReply, DataRequest, WriteReply, frame};
use quarry_common::{Code, Result};
use quarry_dataserver::Dataserver;
use quarry_dataserver::disk::{ChunkName, fragment_pool};
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A 2+2 pool on four dataservers. Disk i + 1 has fragment i of every chunk.
struct Coded {
    cluster: Cluster,
    /// Has the certificate of a dataserver.
    converter: Client,
    user: Client,
}

fn scheme() -> Scheme {
    Scheme::new(2, 2).unwrap()
}

fn encode(data: &[u8]) -> Vec<Fragment> {
    let encoded = erasure::encode(scheme(), &[Bytes::copy_from_slice(data)]);
    encoded.unwrap().fragments
}

impl Coded {
    async fn start() -> Coded {
        let mut cluster = Cluster::bare().await;
        {
            let mut map = cluster.meta.map.lock().unwrap();
            map.topology.pools.get_mut(&POOL).unwrap().redundancy = Redundancy::Erasure(scheme());
        }
        for server in 1..=4 {
            let mut config = cluster.config(server);
            config.collect_every_seconds = 1;
            let started = Dataserver::start(config, cluster.identity_of(server)).await;
            cluster.servers.insert(server, started.unwrap());
        }
        cluster.place(&[1, 2, 3, 4]).await;
        Coded {
            converter: cluster.with_identity(&PeerName::dataserver(CLUSTER, ServerId(1))),
            user: cluster.client("anna"),
            cluster,
        }
    }

    fn header(&self, chunk: ChunkId, index: u8, fragment: &Fragment) -> WriteFragment {
        WriteFragment {
            disk: DiskId(u32::from(index) + 1),
            fragment: DurableFragment {
                pool: POOL,
                chunk,
                epoch: self.cluster.epoch_of(chunk),
                index: FragmentIndex(index),
                len: fragment.pieces.iter().map(Bytes::len).sum::<usize>() as u32,
                crc: fragment.crc,
            },
        }
    }

    /// Stores all fragments of a chunk, and returns them.
    async fn store(&self, chunk: ChunkId, data: &[u8]) -> Vec<Fragment> {
        let fragments = encode(data);
        for (index, fragment) in (0..).zip(&fragments) {
            let header = self.header(chunk, index, fragment);
            let mac = send(&self.converter, &header, fragment).await.unwrap();
            let key = receipt_key(ServerId(header.disk.0));
            assert_eq!(mac, header.fragment.sign(&key, header.disk));
        }
        fragments
    }

    fn has(&self, disk: u32, chunk: ChunkId, index: u8) -> bool {
        let found = self
            .cluster
            .disk(disk)
            .stat(fragment_pool(POOL, index), chunk);
        found.unwrap().is_some()
    }

    /// Deletes a fragment with an even index, and flips a byte in the first cell of any other.
    fn damage(&self, chunk: ChunkId, index: u8) {
        let (server, name) = (
            u32::from(index) + 1,
            ChunkName::of_fragment(POOL, chunk, index),
        );
        if index.is_multiple_of(2) {
            let deleted = self.cluster.disk(server).delete(name.pool, chunk, || true);
            return assert!(deleted.unwrap());
        }
        let path = format!("chunks/{:02x}/{}", name.folder(), name.file_name());
        let path = self.cluster.disk_path(server).join(path);
        let (at, byte) = (70_000, std::fs::read(&path).unwrap()[70_000]);
        let file = std::fs::File::options().write(true).open(path).unwrap();
        file.write_all_at(&[!byte], at).unwrap();
    }
}

async fn send(client: &Client, header: &WriteFragment, fragment: &Fragment) -> Result<MemberMac> {
    let peer = client.peer(header.disk).await;
    let (send, recv) = peer.connection.open(StreamType::WriteFragment).await?;
    let (mut writer, mut reader) = (BulkWriter::new(send), BulkReader::new(recv));
    let sending = async {
        writer.write_message(header).await?;
        let mut offset = 0;
        for (piece, crc) in fragment.pieces.iter().zip(&fragment.block_crcs) {
            let prefix = frame::data_prefix(offset, piece.len() as u32, &[*crc]);
            writer.write_pieces(&mut [prefix, piece.clone()]).await?;
            offset += piece.len() as u32;
        }
        writer.finish()
    };
    // A refusal stops the stream, and is in the reply.
    drop(sending.await);
    match reader.read_message("a reply").await?.unwrap() {
        WriteReply::Ack { mut macs, .. } => Ok(macs.remove(0)),
        WriteReply::Failed { error, .. } => Err(error),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_stores_only_the_fragment_of_its_position_and_never_replaces_it() {
    let coded = Coded::start().await;
    let (chunk, data) = (ChunkId(1), pattern(1, 300_001));
    let fragment = &encode(&data)[1];
    let good = coded.header(chunk, 1, fragment);
    assert_code(send(&coded.user, &good, fragment).await, Code::WrongRole);
    type Change = fn(&mut WriteFragment);
    let refusals: [(Change, Code); 6] = [
        (|header| header.disk = DiskId(3), Code::NotMember),
        (
            |header| header.fragment.epoch = before(header.fragment.epoch),
            Code::OldMap,
        ),
        (
            |header| header.fragment.index = FragmentIndex(4),
            Code::Malformed,
        ),
        (
            |header| header.fragment.index = FragmentIndex(255),
            Code::Malformed,
        ),
        (|header| header.fragment.len = u32::MAX, Code::Malformed),
        (|header| header.fragment.crc = Crc(7), Code::Malformed),
    ];
    for (change, code) in refusals {
        let mut header = good.clone();
        change(&mut header);
        assert_code(send(&coded.converter, &header, fragment).await, code);
    }
    let is_clean = || !coded.has(2, chunk, 1) && !coded.has(3, chunk, 1);
    until_within(Duration::from_secs(60), is_clean).await;

    coded.store(chunk, &data).await;
    coded.store(chunk, &data).await;
    let other = &encode(&pattern(2, data.len()))[1];
    let header = coded.header(chunk, 1, other);
    assert_code(
        send(&coded.converter, &header, other).await,
        Code::ChunkUsed,
    );
    let kept = coded.cluster.disk(2).stat(fragment_pool(POOL, 1), chunk);
    assert_eq!(kept.unwrap().unwrap().crc, fragment.crc);

    let (user, small) = (&coded.user, Bytes::from(pattern(3, 100)));
    let target = user.target(ChunkId(2));
    assert_code(user.write(ChunkId(2), &data.into()).await, Code::Malformed);
    let refusal = assert_code(
        user.write_small(target.clone(), small.clone()).await,
        Code::Malformed,
    );
    assert!(refusal.contains("erasure pool"), "{refusal}");
    let chunks = vec![NewChunk {
        pool: POOL,
        chunk: target.chunk,
        pg_epoch: target.pg_epoch,
        capability: target.capability,
        crc: Crc::of(&small),
        data: small,
    }];
    let disk = target.disk;
    match user
        .ask(disk, &DataRequest::Batch(Batch::Write { disk, chunks }))
        .await
    {
        Ok(DataReply::Batch(BatchReply::Written(mut written))) => {
            assert_code(written.remove(0), Code::Malformed)
        }
        other => panic!("{other:?}"),
    };
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_request_that_names_a_fragment_gets_its_cells() {
    let coded = Coded::start().await;
    let (user, chunk, data) = (&coded.user, ChunkId(1), pattern(1, 2_300_001));
    let fragments = coded.store(chunk, &data).await;
    let len = data.len() as u32;
    let right = || capability(&user.hash, Access::Read);
    for disk in (1..=4).map(DiskId) {
        let wanted = |offset, len| user.wanted(disk, chunk, offset, len);
        assert!(user.read(wanted(0, len)).await.unwrap() == data);
        assert!(user.read_small(wanted(65_000, 70_000)).await.unwrap() == data[65_000..135_000]);
        assert_eq!(
            user.read_small(wanted(len - 1, 1)).await.unwrap(),
            data[data.len() - 1..]
        );
        assert_code(user.read(wanted(0, len + 1)).await, Code::ChunkMissing);
        assert_code(
            user.read_small(wanted(u32::MAX, 2)).await,
            Code::ChunkMissing,
        );
        let info = user.stat(disk, chunk).await.unwrap().unwrap();
        assert_eq!((info.len, info.crc), (len, Crc::of(&data)));
        let ticket = DataRequest::FileTicket {
            disk,
            pool: POOL,
            chunk,
            capability: right(),
        };
        assert_eq!(
            user.ask(disk, &ticket).await,
            Ok(DataReply::FileTicket(None))
        );
        let chunks = vec![WantedChunk {
            pool: POOL,
            chunk,
            len: 65_536,
            capability: right(),
        }];
        let batch = user
            .ask(disk, &DataRequest::Batch(Batch::Read { disk, chunks }))
            .await;
        assert_eq!(batch, Ok(DataReply::Batch(BatchReply::Read(vec![None]))));
    }

    let (disk, cells) = (DiskId(1), fragments[0].pieces.concat());
    for encrypted in [true, false] {
        coded.cluster.servers[&1]
            .node()
            .tcp
            .set_encrypted(encrypted);
        let mut connection = tcp::connect(user).await;
        let whole = tcp::read(&mut connection, user.wanted(disk, chunk, 0, len)).await;
        assert!(whole.unwrap() == data);
        let header = ReadHeader {
            read: user.wanted(disk, chunk, 0, cells.len() as u32),
            fragment: Some(FragmentIndex(0)),
        };
        assert!(tcp::read(&mut connection, header).await.unwrap() == cells);
    }

    let read = |reader: &Client, index| {
        let wanted = reader.wanted(disk, chunk, 0, 1);
        DataRequest::Fragment(FragmentRequest::Read(wanted, FragmentIndex(index)))
    };
    assert_code(user.ask(disk, &read(user, 1)).await, Code::NotYet);
    assert_code(user.ask(disk, &read(user, 4)).await, Code::Malformed);
    assert_code(
        user.ask(disk, &read(&coded.converter, 0)).await,
        Code::BadCapability,
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_decode_around_two_bad_fragments_and_refuse_with_three() {
    let mut coded = Coded::start().await;
    let data = pattern(1, 300_001);
    let len = data.len() as u32;
    for lost in (0..16u64).filter(|lost| matches!(lost.count_ones(), 2 | 3)) {
        let chunk = ChunkId(lost);
        coded.store(chunk, &data).await;
        for index in (0..4).filter(|index| lost & (1 << index) != 0) {
            coded.damage(chunk, index);
        }
        for disk in (1..=4).map(DiskId) {
            let read = coded
                .user
                .read(coded.user.wanted(disk, chunk, 0, len))
                .await;
            match lost.count_ones() {
                2 => assert!(read.unwrap() == data, "{lost:04b}"),
                _ => drop(assert_code(read.map(drop), Code::ChunkMissing)),
            }
        }
    }

    // A position does not imply which fragment a disk has: the first two members swap places, and both must backfill.
    let chunk = ChunkId(100);
    coded.store(chunk, &data).await;
    let (filling, complete) = (MemberState::Filling, MemberState::Complete);
    let traded = [(2, filling), (1, filling), (3, complete), (4, complete)];
    let state = &coded.cluster.meta.state;
    state.keep_filling.store(true, Ordering::SeqCst);
    coded.cluster.place_as(&traded).await;
    coded.cluster.stop_server(4).await;
    let read = coded
        .user
        .read(coded.user.wanted(DiskId(3), chunk, 0, len))
        .await;
    assert!(read.unwrap() == data);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_collection_deletes_every_fragment_of_a_chunk() {
    let coded = Coded::start().await;
    let (due, unknown, kept) = (ChunkId(1), ChunkId(2), ChunkId(3));
    for chunk in [due, unknown, kept] {
        coded.store(chunk, &pattern(chunk.0, 200_000)).await;
    }
    // As if disk 1 had been at position 3 before.
    let former = Bytes::from(pattern(9, 70_000));
    let crcs = frame::compute_crcs(0, std::slice::from_ref(&former));
    let writer = coded
        .cluster
        .disk(1)
        .create_copy(fragment_pool(POOL, 3), due, 70_000);
    let mut writer = writer.unwrap();
    writer.append(vec![former.clone()], &crcs).await.unwrap();
    writer.seal(70_000, Crc::of(&former)).await.unwrap();

    let state = &coded.cluster.meta.state;
    state.due.lock().unwrap().insert(due);
    state.unwanted.lock().unwrap().insert(unknown);
    let any_has = |chunk| (0..4).any(|index| coded.has(u32::from(index) + 1, chunk, index));
    let is_collected = || state.gone.lock().unwrap().len() == 4 && !any_has(unknown);
    until_within(Duration::from_secs(60), is_collected).await;
    assert!(!any_has(due) && !coded.has(1, due, 3));
    assert!((0..4).all(|index| coded.has(u32::from(index) + 1, kept, index)));
}
