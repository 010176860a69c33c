//! Fills the disks, and inspects them directly.

use super::super::{MINUTE, SECOND};
use crate::cluster::Server;
use crate::world::{World, eventually};
use anyhow::{Context, Result, ensure};
use quarry_client::FsckOptions;
use quarry_common::limits::kept_from_clients;
use quarry_common::wire::capacity::Capacity;
use quarry_metaserver::recovery::{self, NewCheckpoint, RestorePlan, Source};
use quarry_simulator::{Crash, Host};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

pub const MIB: i64 = 1 << 20;
const SIZE: u64 = 400 << 20;

/// The header and the table of checksums in each chunk file, which `df` counts as `other`.
const HEADER_LEN: i64 = 68 << 10;

fn files_below(path: &Path) -> Vec<PathBuf> {
    fs::read_dir(path).map_or_else(
        |_| vec![path.to_owned()],
        |entries| {
            entries
                .flat_map(|entry| files_below(&entry.unwrap().path()))
                .collect()
        },
    )
}

fn len_of(server: Server, folder: &str) -> i64 {
    let files = files_below(&server.dir().join(folder));
    files
        .iter()
        .flat_map(fs::metadata)
        .map(|found| found.len() as i64)
        .sum()
}

/// The bytes that clients may still write to a disk. Negative if they have used the reserve.
fn writable_bytes_on(server: Server) -> i64 {
    let space = rustix::fs::statvfs(server.dir()).unwrap();
    (space.f_bavail * space.f_frsize) as i64 + len_of(server, "trash")
        - kept_from_clients(SIZE) as i64
}

pub fn free_space(world: &World) -> i64 {
    world
        .cluster
        .dataservers()
        .into_iter()
        .map(writable_bytes_on)
        .min()
        .unwrap()
}

/// Fills the disks with foreign data until clients can write only `free` bytes.
pub fn leave(world: &World, free: i64) -> Result<()> {
    for server in world.cluster.dataservers() {
        server.host.set_disk_size(SIZE);
        let other = File::create(server.host.disk().join("other"))?;
        other.set_len((writable_bytes_on(server) - free) as u64)?;
        other.sync_all()?;
    }
    Ok(())
}

/// Replaces the metaserver by one from a new checkpoint, and leaves the restore unconfirmed.
pub async fn restore(world: &World) -> Result<()> {
    let (admin, server) = (world.cluster.admin(), world.cluster.metaservers()[0]);
    let (first, mut next) = admin.checkpoint_frame(None).await?;
    let mut file = NewCheckpoint::begin(&Host::TEST.disk().join("checkpoints"), &first, false)?;
    while next.is_some() {
        let payload;
        (payload, next) = admin.checkpoint_frame(next).await?;
        file.append(&payload)?;
    }
    let source = Source::checkpoint(&file.finish()?.path)?;
    server.host.crash(Crash::Kill);
    fs::remove_dir_all(server.dir())?;
    let plan = RestorePlan {
        server: Some(server.id),
        address: server.address().to_string(),
    };
    Box::pin(recovery::restore(&source, &plan, &server.dir())).await?;
    // This gives the directory a path that RocksDB has not opened.
    server.host.crash(Crash::Kill);
    world.cluster.boot(server);
    eventually(5 * MINUTE, || async {
        let status = admin
            .recovery_status()
            .await?
            .restore
            .context("no restore")?;
        ensure!(
            status.unsearched.is_empty() && !status.searching,
            "{status:?}"
        );
        world.cluster.check_health().await
    })
    .await;
    tokio::time::sleep(3 * SECOND).await;
    Ok(())
}

/// Damages a replica of the file with these contents, and waits for its replacement.
pub async fn check_repair(world: &World, contents: &[u8]) -> Result<()> {
    let server = world.pick(&world.cluster.dataservers()).unwrap();
    let find = || {
        files_below(&server.dir().join("chunks"))
            .into_iter()
            .find_map(|path| {
                let mut start = vec![0; 2 * HEADER_LEN as usize];
                File::open(&path).ok()?.read_at(&mut start, 0).ok()?;
                Some((
                    path,
                    start.windows(16).position(|some| some == &contents[..16])?,
                ))
            })
            .context("the replica is not intact")
    };
    let (path, at) = find()?;
    File::options()
        .write(true)
        .open(path)?
        .write_all_at(b"damage", at as u64)?;
    let mut options = FsckOptions::default();
    (options.deep, options.repair) = (true, true);
    Box::pin(world.cluster.admin().fsck(&options, |_| ())).await?;
    eventually(2 * MINUTE, || async { find() }).await;
    Ok(())
}

/// Compares the classes of `quarry df` with the `live` bytes of the model, and with the files on the disks.
pub async fn check_classes(world: &World, live: u64) -> Result<()> {
    let (admin, servers) = (world.cluster.admin(), world.cluster.dataservers());
    let status = admin.status().await?;
    let topology = &admin.map_for(&status).await?.topology;
    let kinds = Capacity::of(&status, topology, &admin.chunk_usage().await?).kinds();
    let [
        in_files,
        undelete,
        snapshots,
        overwritten,
        garbage,
        other,
        trash,
    ] = kinds.map(|(_, bytes)| bytes as i64);
    let sum = |folder| {
        servers
            .iter()
            .map(|server| len_of(*server, folder))
            .sum::<i64>()
    };
    let used: i64 = servers
        .iter()
        .map(|server| (SIZE - kept_from_clients(SIZE)) as i64 - writable_bytes_on(*server))
        .sum();
    let stored = in_files + undelete + snapshots + overwritten + garbage;
    let files: usize = servers
        .iter()
        .map(|server| files_below(&server.dir().join("chunks")).len())
        .sum();
    // Less than the replicas of the smallest file.
    let is_near = |one: i64, other: i64| (one - other).abs() < MIB / 2;
    ensure!(
        is_near(in_files, live as i64 * servers.len() as i64),
        "{live} bytes are live: {kinds:?}"
    );
    ensure!(
        is_near(stored + files as i64 * HEADER_LEN, sum("chunks")),
        "chunks take {}: {kinds:?}",
        sum("chunks")
    );
    ensure!(
        is_near(trash, sum("trash")),
        "the trash takes {}: {kinds:?}",
        sum("trash")
    );
    ensure!(
        is_near(stored + other, used),
        "{used} bytes are used: {kinds:?}"
    );
    Ok(())
}
