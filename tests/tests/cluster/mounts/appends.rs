//! Appends that are long, asynchronous, or cannot be committed.

use super::mounted;
use anyhow::{Result, ensure};
use quarry_tests::aio;
use quarry_tests::cluster::Sandbox;
use quarry_tests::mounts::Mount;
use quarry_tests::processes::Processes;
use quarry_tests::run::feed;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::thread;
use std::time::Duration;

#[test]
fn a_shared_file_gets_no_estimated_size_during_an_outage() -> Result<()> {
    let (scratch, addresses) = (tempfile::tempdir()?, Processes::free_addresses(2)?);
    let mut cluster = Processes::init(&scratch.path().join("cluster"), &addresses, None)?;
    cluster.start_all(1)?;
    // A strict mount treats every file as shared.
    let command = cluster.quarry(["mount", "-o", "strict"]);
    let mount = Mount::new(command, &scratch.path().join("mount"))?;
    let (path, record) = (mount.at("log"), vec![1; 100_000]);
    fs::write(&path, &record)?;
    let mut log = File::options().append(true).open(&path)?;
    cluster.signal("dataserver-1", Signal::STOP)?;
    log.write_all(&record)?;
    let stat = thread::spawn(move || (log.metadata(), log));
    thread::sleep(Duration::from_secs(2));
    let is_estimate = stat.is_finished();
    cluster.signal("dataserver-1", Signal::CONT)?;
    ensure!(!is_estimate, "the size includes a record without an offset");
    let (metadata, log) = stat.join().unwrap();
    ensure!(metadata?.len() == 200_000);
    drop(log);
    mount.end()
}

#[test]
fn the_pieces_of_an_asynchronous_append_keep_their_order() -> Result<()> {
    let it = Sandbox::start(1)?;
    let mount = mounted(&it.dev, &it.scratch.path().join("mount"), &[])?;
    let mut options = File::options();
    options
        .append(true)
        .create(true)
        .custom_flags(libc::O_DIRECT);
    let log = options.open(mount.at("log"))?;
    let mut random = SmallRng::seed_from_u64(1);
    let mut source = vec![0u8; 3 << 20];
    random.fill(&mut source[..]);
    let mut expected = Vec::new();
    for _ in 0..30 {
        // A short last piece overtakes the others most easily.
        let len = (random.random_range(1..=2) << 20) + random.random_range(1..10_000);
        aio::write_at(&log, &source[..len], 0)?;
        expected.extend_from_slice(&source[..len]);
    }
    drop(log);
    ensure!(it.dev.ok(["cat", "/log"])?.stdout == expected);
    mount.end()?;
    it.end()
}

#[test]
fn a_failed_asynchronous_write_cuts_off_no_other_record() -> Result<()> {
    let it = Sandbox::start(1)?;
    it.dev.ok(["quota", "set", "/", "--bytes", "100K"])?;
    // With these options, the kernel's size is certain to be behind.
    for option in ["ttl=60", "strict"] {
        let mount = mounted(&it.dev, &it.scratch.path().join(option), &["-o", option])?;
        for is_append in [true, false] {
            let name = format!("{option}-{is_append}");
            let path = format!("/{name}");
            let mut options = File::options();
            options.write(true).append(is_append).create(true);
            let log = options
                .custom_flags(libc::O_DIRECT | libc::O_DSYNC)
                .open(mount.at(&name))?;
            aio::write_at(&log, b"own\n", 0)?;
            feed(&mut it.dev.quarry(["append", &path]), "other\n")?;
            ensure!(aio::write_at(&log, &vec![1; 500_000], 100).is_err());
            let stored = it.dev.ok(["cat", &path])?.stdout;
            ensure!(
                stored == b"own\nother\n",
                "{name}: {}",
                stored.escape_ascii()
            );
        }
        mount.kill()?;
    }
    it.end()
}
