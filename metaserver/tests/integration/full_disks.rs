//! How the leader frees space when disks are full.

use crate::fake::{Cluster, DISK_LEN, Dataserver, POOL, receipt_of_len};
use quarry_common::ids::{ChunkId, FileOffset, InodeId, PgId};
use quarry_common::map::ClusterMap;
use quarry_common::token::Receipt;
use quarry_common::wire::meta::{
    Contents, MetaBody, MetaReply, NewExtent, Op, OpReply, Publish, Read, ReadReply, Removed,
    Source,
};
use std::time::{Duration, Instant};

const DIR: InodeId = InodeId::ROOT;

fn name(number: usize) -> Vec<u8> {
    number.to_string().into_bytes()
}

/// A file of one chunk.
fn publish(number: usize, size: u64, receipt: Receipt) -> Op {
    let extent = NewExtent {
        offset: FileOffset(0),
        len: size,
        source: Source::Chunk {
            receipt: 0,
            chunk_offset: 0,
        },
    };
    Op::Publish(Publish {
        parent: DIR,
        name: name(number),
        mode: 0o644.into(),
        mtime: None,
        replace: true,
        xattrs: Vec::new(),
        contents: Contents::Extents {
            size,
            extents: vec![extent],
            receipts: vec![receipt],
        },
    })
}

fn unlink(number: usize) -> Op {
    let (parent, name) = (DIR, name(number));
    Op::Unlink { parent, name }
}

/// The number of files that can be restored.
async fn removed(cluster: &Cluster) -> usize {
    let (mut count, mut after) = (0, None);
    loop {
        let read = Read::Removed { dir: DIR, after };
        let page: Vec<Removed> = match cluster.client.ask(MetaBody::Read(read)).await {
            Ok(MetaReply::Read(ReadReply::Removed(page))) => page,
            other => panic!("{other:?}"),
        };
        let Some(last) = page.last() else {
            return count;
        };
        count += page.len();
        after = Some((last.name.clone(), last.at));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_as_many_removed_files_are_purged_as_full_disks_need() {
    const FILES: usize = 3_000;
    let mut cluster = Cluster::start(1, 3, 600).await;
    let mut all = Vec::new();
    for server in 1..=3 {
        all.push(Dataserver::start(&cluster, server).await);
    }
    cluster.open_session().await;
    let set = Op::SetUndelete {
        dir: DIR,
        seconds: Some(3_600),
    };
    cluster.mutate(set).await.unwrap();
    // Each disk must free a twentieth of its size, which is two thirds of these files.
    let size = DISK_LEN / 20 * 3 / 2 / FILES as u64;
    let numbers: Vec<usize> = (0..FILES).collect();
    let is_placed = |map: &ClusterMap| {
        let mut rows = map.rows.values().flatten();
        rows.any(|row| row.present() == 3)
    };
    cluster.until("placed", is_placed).await;
    for some in numbers.chunks(50) {
        let (pool, count) = (POOL, 50);
        let OpReply::Range(grant) = cluster
            .mutate(Op::GrantRange { pool, count })
            .await
            .unwrap()
        else {
            panic!("no chunk ids");
        };
        let epoch = cluster.row(PgId(0)).await.epoch;
        let made = some
            .iter()
            .zip(grant.range.first.0..)
            .map(|(number, chunk)| {
                let receipt = receipt_of_len(ChunkId(chunk), size as u32, epoch, &all);
                publish(*number, size, receipt)
            });
        let ops = made.chain(some.iter().copied().map(unlink)).collect();
        let expectations = Vec::new();
        cluster
            .mutate(Op::List { expectations, ops })
            .await
            .unwrap();
    }
    assert_eq!(removed(&cluster).await, FILES);

    // No chunk of 64 MiB fits beside the twentieth that clients leave free.
    all[0].has_free(DISK_LEN / 20 + (60 << 20));
    let begun = Instant::now();
    while removed(&cluster).await > FILES / 3 + 10 {
        assert!(
            begun.elapsed() < Duration::from_secs(20),
            "the disks stay full"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // Purged data stays on the disks for some minutes, and no more is purged meanwhile.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let left = removed(&cluster).await;
    assert!(left > FILES / 3 - 10, "{left} are left");
    cluster.stop().await;
}
