//! A policy converts large files of short chunks, with their clones and snapshots, and reports what it skips.

use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile, OpenOptions};
use quarry_tests::erasure::{self, Admin, coded, content, poll_until};
use quarry_tests::processes::Processes;
use serde_json::{Value, json};
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

/// A test has its own network namespace, so this port is free.
const METRICS: &str = "127.0.0.1:9411";

/// Writes `bytes[from..]` at `from`, and closes the file after every `record_len` bytes, which ends a chunk.
fn write(
    cluster: &Processes<'_>,
    path: &str,
    bytes: &[u8],
    from: usize,
    record_len: usize,
) -> Result<()> {
    let client_file = ClientFile::load(&cluster.client_file())?;
    tokio::runtime::Runtime::new()?.block_on(Box::pin(async {
        let client = Client::connect(client_file).await?;
        let options = OpenOptions {
            write: true,
            create: true,
            ..OpenOptions::default()
        };
        for (at, record) in (from..)
            .step_by(record_len)
            .zip(bytes[from..].chunks(record_len))
        {
            let mut file = client.open(path.as_bytes(), options).await?;
            file.write_at(at as u64, record.to_vec().into()).await?;
            file.close().await?;
        }
        client.close().await
    }))?;
    Ok(())
}

fn start(dir: &std::path::Path) -> Result<Processes<'static>> {
    let mut cluster = Processes::init(dir, &Processes::free_addresses(5)?, None)?;
    cluster.set("QUARRY_DOOM_GRACE_SECONDS", "1");
    let path = cluster.folder("metaserver-1").join("metaserver.toml");
    let config = fs::read_to_string(&path)?;
    fs::write(&path, format!("metrics_listen = '{METRICS}'\n{config}"))?;
    cluster.start_all(4)?;
    cluster.ok(["shard", "add", "--on", "1"])?;
    cluster.ok(["mkdir", "/cold"])?;
    cluster.ok(["mkdir", "--shard", "1", "/cold/other"])?;
    erasure::create_pool(&cluster, "2+2")?;
    Ok(cluster)
}

fn scrape() -> Result<String> {
    let (mut stream, mut text) = (TcpStream::connect(METRICS)?, String::new());
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    stream.read_to_string(&mut text)?;
    Ok(text)
}

#[test]
fn short_chunks_are_converted_without_duplicates_and_the_rest_is_reported() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let cluster = &start(&scratch.path().join("cluster"))?;
    let (log, image) = (content(1, 72 * 60_000), content(2, (4 << 20) + 9_000));
    let early = &log[..log.len() / 2];
    write(cluster, "/cold/other/log", early, 0, 60_000)?;
    cluster.ok(["snapshot", "create", "/cold", "early"])?;
    write(cluster, "/cold/other/log", &log, early.len(), 60_000)?;
    write(cluster, "/cold/other/small", &log[..20_000], 0, 20_000)?;
    write(cluster, "/cold/image", &image, 0, 512 << 10)?;
    cluster.ok(["cp", "/cold/image", "/clone"])?;
    let check_files = || -> Result<()> {
        for (path, bytes) in [
            ("/cold/other/log", &log[..]),
            ("/cold/.snapshot/early/other/log", early),
            ("/cold/image", &image[..]),
            ("/clone", &image[..]),
        ] {
            ensure!(cluster.ok(["cat", path])?.stdout == bytes, "{path} differs");
        }
        cluster.ok(["fsck"]).map(drop)
    };

    erasure::set_policy(cluster, "/cold", "2+2")?;
    let skipped = json!({ "small_files": 20_000, "shared_chunks": 9_000, "isolated_chunks": 0 });
    let mut status = Value::Null;
    let waited = poll_until("both files are converted", || {
        status = cluster.quarry_json(&["convert", "status"])?;
        Ok(status["converted_bytes"] == log.len() + (4 << 20) && status["skipped"] == skipped)
    });
    waited.with_context(|| status.to_string())?;
    ensure!(status["skipped_bytes"] == 29_000, "{status}");
    ensure!(coded(cluster, "/cold/other/log")?.len() == 1, "{status}");
    ensure!(coded(cluster, "/clone")?.len() == 8, "{status}");
    let mut disks = Value::Null;
    let waited = poll_until("only fragments and the two skipped chunks are left", || {
        disks = cluster.quarry_json(&["disk", "list"])?;
        let all = disks.as_array().context("a list of disks")?.iter();
        Ok(all.filter_map(|disk| disk["chunks"].as_u64()).sum::<u64>() == 9 * 4 + 2 * 3)
    });
    waited.with_context(|| disks.to_string())?;
    check_files()?;

    let text = String::from_utf8(cluster.ok(["convert", "status"])?.stdout)?;
    ensure!(text.matches("\nskipped ").count() == 2, "{text}");
    let metrics = scrape()?;
    for series in [
        r#"{shard="0",reason="shared_chunks"} 9000"#,
        r#"{shard="1",reason="small_files"} 20000"#,
    ] {
        let line = format!("quarry_cluster_conversion_skipped_bytes{series}");
        let found: Vec<_> = metrics
            .lines()
            .filter(|line| line.contains("_conversion_"))
            .collect();
        ensure!(metrics.contains(&line), "{line} is not in {found:#?}");
    }

    cluster.ok(["convert", "/cold", "--to", "replicas", "--wait"])?;
    ensure!(coded(cluster, "/clone")?.is_empty());
    check_files()
}
