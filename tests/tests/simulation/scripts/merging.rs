//! Files written in many small pieces are merged, even if the writer and the metaserver are killed.

use super::{
    SECOND, check_contents, chunks_of, collecting, open, random_bytes, script, wait_for_chunks,
};
use anyhow::{Result, ensure};
use quarry_client::{Client, Options};
use quarry_common::limits::STAGED_COMMIT_LEN_MAX;
use quarry_simulator::{Crash, now};
use tokio::time::sleep;

/// Too long to be staged, so each write makes a chunk.
const PAGE: usize = STAGED_COMMIT_LEN_MAX + 1;

/// A file with more extents is merged.
const MANY: usize = 256;

/// A merged file has at most this many.
const FEW: usize = 4;

/// Overwrites pages of a database and appends to a log, with a sync each time. Returns their paths and contents.
async fn write(client: Client) -> Result<[(&'static str, Vec<u8>); 2]> {
    let (mut database, mut log) = (
        open(&client, "/database").await?,
        open(&client, "/log").await?,
    );
    let (mut pages, mut records) = (random_bytes(300 * PAGE), Vec::new());
    database.write_at(0, pages.clone().into()).await?;
    database.sync().await?;
    for (number, page) in pages.chunks_mut(PAGE).enumerate().take(MANY + 10) {
        if number % 2 == 1 {
            rand::fill(page);
            database
                .write_at((number * PAGE) as u64, page.to_vec().into())
                .await?;
            database.sync().await?;
        }
        let record = format!("{number:0199}\n");
        records.extend(record.bytes());
        log.append(record.into()).await?;
    }
    Ok([("/database", pages), ("/log", records)])
}

#[test]
fn fragmented_files_are_merged_and_old_chunks_deleted() {
    script(collecting(3), async |world| {
        let (cluster, client) = (&world.cluster, world.cluster.admin());
        let (machine, writer) = cluster.add_client("writer", Options::default()).await;
        let files = machine.spawn(write(writer.clone())).await??;
        machine.host.crash(Crash::Kill);
        std::mem::forget(writer);
        let mut before = Vec::new();
        for (path, _) in &files {
            ensure!(client.locate(path.as_bytes()).await?.len() > MANY);
            before.push(client.stat(path.as_bytes()).await?);
        }
        // Merging starts about now.
        sleep(5 * SECOND).await;
        let metaserver = cluster.metaservers()[0];
        metaserver.host.crash(Crash::Kill);
        cluster.boot(metaserver);

        let (deadline, mut kept) = (now() + 90 * SECOND, Vec::new());
        for ((path, contents), before) in files.iter().zip(before) {
            while client.locate(path.as_bytes()).await?.len() > FEW {
                ensure!(now() < deadline, "{path} was not merged");
                check_contents(client, path, contents).await?;
                sleep(5 * SECOND).await;
            }
            assert_eq!(client.stat(path.as_bytes()).await?, before);
            kept.extend(chunks_of(client, path).await?);
        }
        wait_for_chunks(world, kept.len()).await;
        for (path, contents) in &files {
            check_contents(client, path, contents).await?;
        }
        Ok(())
    });
}
