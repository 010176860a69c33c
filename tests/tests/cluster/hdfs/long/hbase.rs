//! A standalone HBase with its default, asynchronous write-ahead log (WAL). The client is in
//! `tests/hdfs/applications/hbase`.

use super::{Background, labelled};
use anyhow::{Result, ensure};
use quarry_tests::hdfs::Site;
use quarry_tests::run::{ok, stdout, utf8};
use std::collections::BTreeSet;
use std::process::Command;

/// The rows that HBase acknowledges between two faults, at least.
const ROWS_PER_STEP: usize = 200;

/// The packages of the JDK whose private members HBase uses.
const OPENED: [&str; 4] = [
    "java.lang.reflect",
    "java.nio",
    "jdk.internal.misc",
    "sun.nio.ch",
];

fn java(site: &Site, class: &str) -> Command {
    let mut command = site.hadoop.application("hbase");
    command.args(OPENED.map(|package| format!("--add-opens=java.base/{package}=ALL-UNNAMED")));
    command.arg(class);
    command
}

/// Starts the master, a region server and ZooKeeper in one process.
///
/// Each `name` has its own local directory. A restart thus depends on Quarry alone, and does not wait for the old
/// ZooKeeper sessions to expire.
fn start_hbase(site: &Site, name: &str) -> Result<Background> {
    let local = site.scratch.path().join(name);
    let settings = [
        ("hbase.rootdir", "hdfs://quarry/hbase"),
        ("hbase.tmp.dir", utf8(&local)?),
        // The test's network has only loopback.
        ("hbase.master.hostname", "localhost"),
        ("hbase.master.ipc.address", "127.0.0.1"),
        ("hbase.unsafe.regionserver.hostname", "localhost"),
        ("hbase.regionserver.ipc.address", "127.0.0.1"),
        // No web pages.
        ("hbase.master.info.port", "-1"),
        ("hbase.regionserver.info.port", "-1"),
        // The defaults are too short for a busy machine.
        ("hbase.master.start.timeout.localHBaseCluster", "300000"),
        ("zookeeper.session.timeout.localHBaseCluster", "120000"),
        // By default, the inputs of a compaction stay for up to two minutes.
        ("hbase.hfile.compaction.discharger.interval", "1000"),
    ];
    site.hadoop.configure("hbase-site.xml", &settings)?;
    let mut command = java(site, "org.apache.hadoop.hbase.master.HMaster");
    command.arg("start").env("HADOOP_LOG_LEVEL", "INFO");
    let mut hbase = Background::start(&mut command, &local.with_extension("log"))?;
    hbase.wait_for("HBase is ready", |hbase| {
        Ok(hbase.output().contains("Master has completed init"))
    })?;
    // HBase falls back to another WAL if it cannot load this one.
    let output = hbase.output();
    let mut providers = output
        .lines()
        .filter(|line| line.contains("Instantiating WALProvider"))
        .peekable();
    ensure!(
        providers.peek().is_some() && providers.all(|line| line.ends_with(".AsyncFSWALProvider")),
        "not the asynchronous WAL:\n{output}"
    );
    Ok(hbase)
}

/// Runs steps of the client, and returns the rows that it reports with this label.
fn rows(site: &Site, steps: &[&str], label: &str) -> Result<BTreeSet<String>> {
    let output = stdout(java(site, "Cells").args(steps))?;
    Ok(labelled(&output, label).into_iter().collect())
}

fn wait_for_rows(writer: &mut Background) -> Result<()> {
    let count = |writer: &Background| writer.reported("acknowledged ").len();
    let goal = count(writer) + ROWS_PER_STEP;
    writer.wait_for("more rows are acknowledged", |writer| {
        Ok(count(writer) >= goal)
    })
}

/// Returns the paths of the table's HFiles.
fn store_files(site: &Site) -> Result<BTreeSet<String>> {
    const TABLE: &str = "/hbase/data/default/cells";
    let entries = site.dev.stdout(&["ls", TABLE])?;
    let mut files = BTreeSet::new();
    for region in entries.lines().filter(|name| !name.starts_with('.')) {
        let family = format!("{TABLE}/{region}/data");
        let names = site.dev.stdout(&["ls", &family])?;
        files.extend(names.lines().map(|name| format!("{family}/{name}")));
    }
    Ok(files)
}

#[test]
fn acknowledged_rows_survive_kills_a_flush_and_a_compaction() -> Result<()> {
    let mut site = Site::start(3)?;
    let mut hbase = start_hbase(&site, "first")?;
    let log = site.scratch.path().join("writer.log");
    let mut writer = Background::start(java(&site, "Cells").args(["create", "write"]), &log)?;
    wait_for_rows(&mut writer)?;

    // The WAL writes to all three gateways, so HBase has to continue in a new file.
    let rolls = |hbase: &Background| hbase.output().matches("Rolled WAL").count();
    let rolls_before = rolls(&hbase);
    site.gateways[0].kill()?;
    wait_for_rows(&mut writer)?;
    ensure!(rolls(&hbase) > rolls_before, "the kill did not hit the WAL");
    site.gateways[0].start_again()?;

    hbase.kill()?;
    writer.kill()?;
    let acknowledged = BTreeSet::from_iter(writer.reported("acknowledged "));
    ensure!(store_files(&site)?.is_empty(), "rows outside the WAL");

    let mut hbase = start_hbase(&site, "second")?;
    let mut expected = rows(&site, &["scan"], "found ")?;
    let lost: Vec<_> = acknowledged.difference(&expected).collect();
    ensure!(lost.is_empty(), "lost or changed rows: {lost:?}");
    // One put was in flight.
    let extra: Vec<_> = expected.difference(&acknowledged).collect();
    ensure!(extra.len() <= 1, "unacknowledged rows: {extra:?}");

    // The replay of the WAL has written one HFile, and the flush adds another.
    expected.extend(rows(&site, &["add", "flush"], "acknowledged ")?);
    let flushed = store_files(&site)?;
    ensure!(flushed.len() == 2, "after the flush: {flushed:?}");
    ok(java(&site, "Cells").arg("compact"))?;
    hbase.wait_for("one new HFile has replaced the others", |_| {
        let files = store_files(&site)?;
        Ok(files.len() == 1 && files.is_disjoint(&flushed))
    })?;
    let found = rows(&site, &["scan"], "found ")?;
    let changed: Vec<_> = found.symmetric_difference(&expected).collect();
    ensure!(changed.is_empty(), "after the compaction: {changed:?}");
    hbase.kill()
}
