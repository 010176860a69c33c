//! Files written in thousands of small pieces are merged, even if the writer and the metaserver are killed.

use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile, Place};
use quarry_tests::mounts::Mount;
use quarry_tests::processes::Processes;
use rand::rngs::SmallRng;
use rand::{Rng, RngCore, SeedableRng};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

const DATASERVERS: u32 = 3;
const PAGE: usize = 4 << 10;
const PAGES: usize = 1_024;

/// Pages that are written over, and records that are appended, each with a sync.
const WRITES: usize = 700;

/// As many extents as a file has that was merged, and a few that came of what was written at the end.
const FEW: usize = 4;

/// A database and a log, as their writer knows them.
struct Files {
    database: Vec<u8>,
    log: Vec<u8>,
}

impl Files {
    fn write(mount: &Mount) -> Result<Files> {
        let mut random = SmallRng::seed_from_u64(20_261_218);
        let mut database = vec![0; PAGES * PAGE];
        random.fill_bytes(&mut database);
        let file = File::create_new(mount.at("database"))?;
        file.write_all_at(&database, 0)?;
        file.sync_all()?;
        let (mut log, mut log_file) = (Vec::new(), File::create_new(mount.at("log"))?);
        for number in 0..WRITES {
            let at = random.random_range(0..PAGES) * PAGE;
            random.fill_bytes(&mut database[at..at + PAGE]);
            file.write_all_at(&database[at..at + PAGE], at as u64)?;
            file.sync_data()?;
            let record = format!("{number:099}\n");
            log_file.write_all(record.as_bytes())?;
            log_file.sync_data()?;
            log.extend(record.into_bytes());
        }
        Ok(Files { database, log })
    }

    async fn check(&self, client: &Client) -> Result<()> {
        for (path, written) in [("/database", &self.database), ("/log", &self.log)] {
            let mut found = Vec::new();
            client
                .read_to(path.as_bytes(), &mut found, None, None)
                .await?;
            ensure!(
                found == *written,
                "{path} has other bytes than were written"
            );
        }
        Ok(())
    }
}

/// The chunks of a file, and how many extents it has.
async fn extents(client: &Client, path: &str) -> Result<(BTreeSet<u64>, usize)> {
    let all = client.locate(path.as_bytes()).await?;
    let chunk = |at: &Place| match at {
        Place::Chunk { chunk, .. } => Some(chunk.0),
        _ => None,
    };
    let chunks = all.iter().filter_map(|extent| chunk(&extent.at));
    Ok((chunks.collect(), all.len()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fragmented_files_are_merged_and_old_chunks_deleted() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let addresses = Processes::free_addresses(1 + DATASERVERS as usize)?;
    let mut cluster = Processes::init(&scratch.path().join("cluster"), &addresses, None)?;
    cluster.set("QUARRY_DOOM_GRACE_SECONDS", "2");
    cluster.set("QUARRY_SESSION_LEASE_SECONDS", "10");
    cluster.set("QUARRY_COLLECT_EVERY_SECONDS", "3");
    cluster.set("QUARRY_STAGING_RATE_MIB", "0");
    cluster.start_all(DATASERVERS)?;
    let mount = Mount::new(cluster.quarry(["mount"]), &scratch.path().join("mount"))?;
    let files = Files::write(&mount)?;
    mount.kill()?;

    let client = Client::connect(ClientFile::load(&cluster.client_file())?).await?;
    let before = [
        client.stat(b"/database").await?,
        client.stat(b"/log").await?,
    ];
    let (_, count) = extents(&client, "/database").await?;
    ensure!(count > WRITES, "{count} extents: nothing is to be merged");
    // Some may be merged by then, and some be on the way.
    tokio::time::sleep(Duration::from_secs(5)).await;
    cluster.kill("metaserver-1")?;
    cluster.start("metaserver-1")?;

    let until = Instant::now() + Duration::from_secs(90);
    let mut kept;
    loop {
        files.check(&client).await?;
        let (database, log) = (
            extents(&client, "/database").await?,
            extents(&client, "/log").await?,
        );
        kept = database.0;
        kept.extend(log.0);
        if database.1 <= FEW && log.1 <= FEW {
            break;
        }
        ensure!(
            Instant::now() < until,
            "{} and {} extents are left",
            database.1,
            log.1
        );
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    files.check(&client).await?;
    let after = [
        client.stat(b"/database").await?,
        client.stat(b"/log").await?,
    ];
    ensure!(
        after == before,
        "merging shows: {before:?} became {after:?}"
    );

    // The dead writer's session ends with its lease; then nobody needs what the files were made of.
    let until = Instant::now() + Duration::from_secs(180);
    loop {
        let disks = cluster.ok(["disk", "list", "--json"])?;
        let disks: serde_json::Value = serde_json::from_slice(&disks.stdout)?;
        let counts = disks.as_array().context("a list")?.iter();
        let counts: Vec<u64> = counts.filter_map(|disk| disk["chunks"].as_u64()).collect();
        if counts == [kept.len() as u64; DATASERVERS as usize] {
            break;
        }
        ensure!(
            Instant::now() < until,
            "the disks have {counts:?} chunks, the files {}",
            kept.len()
        );
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    files.check(&client).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn merging_finishes_beside_a_client_that_never_rests() -> Result<()> {
        const RECORD: usize = 47_008;
        let scratch = tempfile::tempdir()?;
        let addresses = Processes::free_addresses(1 + DATASERVERS as usize)?;
        let mut cluster = Processes::init(&scratch.path().join("cluster"), &addresses, None)?;
        cluster.start_all(DATASERVERS)?;
        let mount = Mount::new(cluster.quarry(["mount"]), &scratch.path().join("mount"))?;
        let mut written = vec![0; 600 * RECORD];
        SmallRng::seed_from_u64(1).fill_bytes(&mut written);
        let file = File::create_new(mount.at("records"))?;
        for rank in 0..2 {
            for (number, record) in written.chunks(RECORD).enumerate().skip(rank).step_by(2) {
                file.write_all_at(record, (number * RECORD) as u64)?;
            }
            file.sync_all()?;
        }

        let client = Client::connect(ClientFile::load(&cluster.client_file())?).await?;
        let until = Instant::now() + Duration::from_secs(180);
        while extents(&client, "/records").await?.1 > FEW {
            ensure!(Instant::now() < until, "the file was not merged");
            for _ in 0..50 {
                let mut small = File::create(mount.at("small"))?;
                small.write_all(&written[..PAGE])?;
                small.sync_all()?;
            }
        }
        let mut found = Vec::new();
        client.read_to(b"/records", &mut found, None, None).await?;
        ensure!(found == written, "the merged file has other bytes");
        Ok(())
    }
}
