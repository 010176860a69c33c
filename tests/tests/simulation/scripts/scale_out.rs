//! Large files on a cluster whose servers are slower than the client.

use super::{SECOND, check_contents, chunks_of, open, put, random_bytes, script, shape};
use anyhow::ensure;
use bytes::Bytes;
use quarry_client::Options;
use quarry_simulator::Crash;
use tokio::time::sleep;

const MIB: usize = 1 << 20;

#[test]
fn a_fast_writer_spreads_its_chunks_through_a_crash_and_a_slow_one_keeps_its_chunk() {
    script(shape(1, 6), async |world| {
        let (machine, client) = world.cluster.add_client("client", Options::default()).await;
        for server in world.cluster.dataservers() {
            machine.host.degrade(server.host, 0.0, Some(8_000_000));
        }
        let work = machine.spawn(async move {
            let bytes = Bytes::from(random_bytes(28 * MIB));
            put(&client, "/fast", &bytes).await?;
            ensure!(chunks_of(&client, "/fast").await?.len() >= 5);
            check_contents(&client, "/fast", &bytes).await?;
            sleep(20 * SECOND).await;
            let mut file = open(&client, "/slow").await?;
            for at in (0..10 * MIB).step_by(MIB / 4) {
                file.write_at(at as u64, bytes.slice(at..at + MIB / 4))
                    .await?;
                file.sync().await?;
                sleep(SECOND / 2).await;
            }
            file.close().await?;
            // The first commit seals its chunk, and a chunk takes 16 commits.
            let chunks = chunks_of(&client, "/slow").await?.len();
            ensure!(chunks <= 4, "{chunks} chunks");
            check_contents(&client, "/slow", &bytes[..10 * MIB]).await
        });
        sleep(SECOND / 4).await;
        world.cluster.dataservers()[0].host.crash(Crash::Kill);
        work.await?
    });
}

#[test]
fn data_that_was_read_ahead_is_not_served_after_an_overwrite_or_a_truncation() {
    script(shape(1, 3), async |world| {
        let (client, step) = (world.cluster.admin(), MIB / 8);
        let mut bytes = random_bytes(12 * MIB);
        put(client, "/file", &bytes).await?;
        let mut file = open(client, "/file").await?;
        for at in (0..10 * MIB).step_by(step) {
            if at == 4 * MIB {
                sleep(SECOND / 2).await;
                // It starts a chunk, as the old data of the file does.
                let new = random_bytes(6 * MIB);
                bytes[..new.len()].copy_from_slice(&new);
                file.write_at(0, new.into()).await?;
                file.sync().await?;
            } else if at == 8 * MIB {
                bytes[at + 100..].fill(0);
                file.set_len(at as u64 + 100).await?;
                file.set_len(bytes.len() as u64).await?;
            }
            ensure!(
                file.read_at(at as u64, step).await? == bytes[at..at + step],
                "wrong bytes at {at}"
            );
        }
        Ok(())
    });
}
