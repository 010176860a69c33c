//! Tests of members that join, leave and catch up.

use super::*;
use crate::harness::until;

#[test]
fn a_new_member_gets_everything_and_the_one_that_left_deletes_it() {
    simulate(async || {
        let mut cluster = Cluster::bare().await;
        for server in 1..=4 {
            cluster.start_server(server).await;
        }
        cluster.place(&[1, 2, 3]).await;
        let client = cluster.client("anna");
        let mut written = Written::new();
        fill(&client, 100, &mut written).await;
        // An open chunk is copied up to its last flush.
        let open = Bytes::from(pattern(7, 400_000));
        let mut writing = client.open(client.target(ChunkId(7))).await;
        writing.data(&open).await.unwrap();
        writing.point(false).await.unwrap();
        writing.receipt().await.unwrap();
        written.insert(7, open);
        refer(&cluster, &written);
        // The leaving disk must keep a chunk that no other disk has, since it is not pending delete.
        let own = Bytes::from(pattern(8, 1_000));
        let crc = Crc::of(&own);
        let mut copy = cluster
            .disk(3)
            .create_copy(POOL, ChunkId(8), 1_000)
            .unwrap();
        copy.append(vec![own.clone()], &[crc]).await.unwrap();
        copy.seal(1_000, crc).await.unwrap();

        let epoch = cluster.exchange(&[1, 2, 4]).await;
        // During the backfill, new writes go to all three members.
        fill(&client, 200, &mut written).await;
        writing
            .data(&Bytes::from_static(b"more"))
            .await
            .unwrap_or_default();
        writing.point(true).await.unwrap_or_default();
        assert_code(writing.receipt().await, Code::OldMap);
        clean(&cluster).await;
        assert_eq!(cluster.epoch_of(ChunkId(7)), epoch);
        for server in [1, 2, 4] {
            check(&cluster, server, &written);
        }
        // The former member deletes exactly the chunks that every member has.
        let left = cluster.disk(3);
        until(|| left.counts().files + left.counts().small <= 1).await;
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        assert!(has(left, 8, &own));
        assert_eq!(left.chunks().count(), 1);
        for server in [1, 2, 4] {
            check(&cluster, server, &written);
        }
    });
}

#[test]
fn an_emptied_member_and_one_that_was_away_catch_up() {
    simulate(async || {
        let mut cluster = Cluster::start(3).await;
        let client = cluster.client("anna");
        let mut written = Written::new();
        fill(&client, 100, &mut written).await;
        // Disk 3 is down while the others take writes.
        cluster.stop_server(3).await;
        cluster.exchange(&[1, 2]).await;
        fill(&client, 200, &mut written).await;
        refer(&cluster, &written);
        cluster.start_server(3).await;
        assert_eq!(
            cluster.disk(3).counts().files + cluster.disk(3).counts().small,
            24
        );
        cluster.exchange(&[1, 2, 3]).await;
        clean(&cluster).await;
        check(&cluster, 3, &written);
        // Disk 2 is wiped.
        cluster.stop_server(2).await;
        std::fs::remove_dir_all(cluster.disk_path(2)).unwrap();
        cluster.exchange(&[1, 3]).await;
        for row in cluster
            .meta
            .map
            .lock()
            .unwrap()
            .rows
            .get_mut(&POOL)
            .unwrap()
        {
            row.holders.clear();
        }
        cluster.start_with_replaced_disk(2).await;
        assert_eq!(cluster.disk(2).chunks().count(), 0);
        cluster.exchange(&[1, 2, 3]).await;
        clean(&cluster).await;
        for server in 1..=3 {
            check(&cluster, server, &written);
        }
        // The backfilled chunks survive a restart.
        cluster.stop_server(2).await;
        cluster.start_server(2).await;
        check(&cluster, 2, &written);
    });
}

#[test]
fn a_former_member_keeps_a_chunk_that_is_truncated_on_the_members() {
    simulate(async || {
        let mut cluster = Cluster::bare().await;
        for server in 1..=4 {
            cluster.start_server(server).await;
        }
        cluster.place(&[1, 2, 3]).await;
        let client = cluster.client("anna");
        let mut written = Written::new();
        fill(&client, 100, &mut written).await;
        refer(&cluster, &written);
        let data = write_flushed(&cluster, &client, 7, 2_500_001).await;
        // Disk 3 returns after the others have lost the end of the chunk.
        cluster.stop_server(3).await;
        cluster.exchange(&[1, 2, 4]).await;
        clean(&cluster).await;
        assert!(has_whole(cluster.disk(4), 7, &data));
        for server in [1, 2, 4] {
            let path = chunk_file(&cluster, server, 7);
            let mut bytes = std::fs::read(&path).unwrap();
            bytes[65_536 + 1_000_000] ^= 4;
            std::fs::write(&path, bytes).unwrap();
            assert!(!cluster.disk(server).verify(POOL, ChunkId(7)).unwrap());
        }
        cluster.start_server(3).await;
        let left = cluster.disk(3);
        until(|| left.counts().files + left.counts().small == 1).await;
        assert!(has_whole(left, 7, &data));
    });
}
