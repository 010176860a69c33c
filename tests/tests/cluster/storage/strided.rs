//! Interleaved records of one file take few chunks, and reading them fetches little else.

use crate::operations::monitoring::total;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use quarry_client::{Client, ClientFile, OpenOptions, Options, Place};
use quarry_tests::processes::Processes;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use std::collections::BTreeSet;
use std::fs;
use std::io::SeekFrom;
use std::ops::Range;
use std::path::Path;
use tokio::io::{AsyncReadExt, AsyncSeekExt};

const PATH: &[u8] = b"/records";
const RECORD: usize = 47_008;
const RANKS: usize = 4;
const STEPS: usize = 60;
const PAGE: usize = 4_096;

/// A test has its own network namespace, so this port is free.
const METRICS_PORT: u16 = 9421;

fn record(rank: usize, step: usize) -> Range<usize> {
    let start = (step * RANKS + rank) * RECORD;
    start..start + RECORD
}

/// Starts a cluster with the file, whose ranks are written one after the other. Also returns its contents.
async fn start(dir: &Path) -> Result<(Processes<'static>, Client, Bytes)> {
    let mut cluster = Processes::init(&dir.join("cluster"), &Processes::free_addresses(2)?, None)?;
    let path = cluster.folder("dataserver-1").join("dataserver.toml");
    let config = fs::read_to_string(&path)?;
    fs::write(
        &path,
        format!("metrics_listen = '127.0.0.1:{METRICS_PORT}'\n{config}"),
    )?;
    cluster.start_all(1)?;
    let options = Options {
        same_host_reads: false,
        ..Options::default()
    };
    let client = Client::connect_with(ClientFile::load(&cluster.client_file())?, options).await?;
    let mut contents = vec![0; STEPS * RANKS * RECORD];
    SmallRng::seed_from_u64(1).fill_bytes(&mut contents);
    let contents = Bytes::from(contents);
    let inode = client.create(PATH, 0o644, true).await?.inode;
    let (file, _) = client.open_shared(inode).await?;
    for rank in 0..RANKS {
        for range in (0..STEPS).map(|step| record(rank, step)) {
            file.write_at(range.start as u64, contents.slice(range))
                .await?;
        }
        file.sync().await?;
    }
    Ok((cluster, client, contents))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interleaved_records_share_chunks_and_are_read_without_their_neighbours() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let (_cluster, client, contents) = Box::pin(start(scratch.path())).await?;
    let extents = client.locate(PATH).await?;
    let chunks = extents.iter().filter_map(|extent| match &extent.at {
        Place::Chunk { chunk, .. } => Some(chunk.0),
        _ => None,
    });
    let chunks = chunks.collect::<BTreeSet<u64>>().len();
    ensure!(chunks < STEPS, "{chunks} chunks");

    let mut before = 0.0;
    let mut check_fetched = |what: &str, wanted: usize| -> Result<()> {
        let now = total(METRICS_PORT, "quarry_dataserver_read_bytes_total", &[])?;
        let now = now.context("no metric")?;
        let ratio = (now - std::mem::replace(&mut before, now)) / wanted as f64;
        println!("{what}: fetched {ratio:.2} times the bytes");
        // A prefetch that times out on a slow machine is repeated.
        ensure!(ratio < 2.2, "{what}: {ratio:.2}");
        Ok(())
    };
    let forward: Vec<usize> = (0..STEPS).collect();
    let backward: Vec<usize> = (0..STEPS).rev().collect();
    let mut random = forward.clone();
    random.shuffle(&mut SmallRng::seed_from_u64(1));
    let mut file = client.open(PATH, OpenOptions::reading()).await?;
    for (what, steps) in [
        ("forward", &forward),
        ("backward", &backward),
        ("random", &random),
    ] {
        for Range { start, end } in steps.iter().map(|step| record(1, *step)) {
            // The kernel reads whole pages.
            let pages = start - start % PAGE..end.next_multiple_of(PAGE);
            let found = file.read_at(pages.start as u64, pages.len()).await?;
            ensure!(found == contents[pages], "{what}: wrong bytes at {start}");
        }
        check_fetched(what, STEPS * RECORD)?;
    }
    let mut found = vec![0; RECORD];
    for range in random.iter().map(|step| record(2, *step)) {
        file.seek(SeekFrom::Start(range.start as u64)).await?;
        file.read_exact(&mut found).await?;
        ensure!(found == contents[range]);
    }
    check_fetched("after seeks", STEPS * RECORD)?;
    found.clear();
    client.read_to(PATH, &mut found, None, None).await?;
    ensure!(found == contents);
    check_fetched("sequential", contents.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefetched_records_do_not_hide_writes_or_truncation() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let (cluster, client, contents) = Box::pin(start(scratch.path())).await?;
    let mut expected = contents.to_vec();
    let inode = client.stat(PATH).await?.inode;
    let other = Client::connect(ClientFile::load(&cluster.client_file())?).await?;
    let (file, _) = client.open_shared(inode).await?;
    let (theirs, _) = other.open_shared(inode).await?;
    for step in 0..STEPS {
        let Range { start, end } = record(1, step);
        match step {
            15 => {
                file.write_at(start as u64, vec![7; RECORD].into()).await?;
                file.sync().await?;
                expected[start..end].fill(7);
            }
            30 => {
                theirs.punch(start as u64..end as u64, true).await?;
                file.attr().await?;
                expected[start..end].fill(0);
            }
            45 => {
                file.set_len(start as u64 + 9).await?;
                expected.truncate(start + 9);
            }
            _ => {}
        }
        let found = file.read_at(start as u64, RECORD).await?.concat();
        let len = expected.len();
        ensure!(
            found == expected[start.min(len)..end.min(len)],
            "step {step}"
        );
    }
    Ok(())
}
