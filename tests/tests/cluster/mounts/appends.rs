//! The size of a shared file while an append cannot be committed.

use anyhow::{Result, ensure};
use quarry_tests::mounts::Mount;
use quarry_tests::processes::Processes;
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Write;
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
