//! Space is reclaimed ahead of the default grace and undelete periods: on full disks, and under endless overwrites.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use quarry_client::{Client, ClientFile, OpenOptions, Options, PublishOptions, VolumeAccess};
use quarry_common::Code;
use quarry_common::limits::{CHUNK_LEN_MAX, kept_from_clients};
use quarry_common::wire::meta::{FileKind, Read, ReadReply};
use quarry_tests::mounts::Mount;
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::Processes;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::{Duration, Instant};

const MIB: usize = 1 << 20;

/// The size of an overwritten file. Smaller ones are allowed as much dead space as this.
const SIZE: usize = 64 * MIB;

/// One dataserver on a disk of its own, and a second shard with the directory `/far`.
struct Site {
    client: Client,
    cluster: Processes<'static>,
    disk: LoopDisk,
    _place: LoopDisk,
    scratch: tempfile::TempDir,
}

impl Site {
    async fn start(disk_len: u64) -> Result<Site> {
        let scratch = tempfile::tempdir()?;
        let disk = LoopDisk::new(scratch.path(), "disk", disk_len)?;
        let place = LoopDisk::new(scratch.path(), "place", 4 << 30)?;
        let addresses = Processes::free_addresses(2)?;
        let mut cluster = Processes::init(&place.path().join("cluster"), &addresses, None)?;
        cluster.set("QUARRY_SESSION_LEASE_SECONDS", "12");
        let config = cluster.folder("dataserver-1").join("dataserver.toml");
        let path = disk.path().join("quarry");
        let text = fs::read_to_string(&config)?.replace("disk-1", path.to_str().context("utf-8")?);
        fs::write(&config, text)?;
        cluster.start_all(1)?;
        cluster.ok(["shard", "add", "--on", "1"])?;
        cluster.ok(["mkdir", "--shard", "1", "/far"])?;
        // An open chunk file would stay readable after its deletion.
        let options = Options {
            same_host_reads: false,
            ..Options::default()
        };
        let client =
            Client::connect_with(ClientFile::load(&cluster.client_file())?, options).await?;
        Ok(Site {
            client,
            cluster,
            disk,
            _place: place,
            scratch,
        })
    }

    async fn put(&self, path: &str, byte: u8) -> quarry_common::Result<()> {
        let contents = vec![byte; 8 * MIB];
        let put = self
            .client
            .publish(path.as_bytes(), &contents[..], PublishOptions::default());
        Box::pin(put).await.map(drop)
    }

    /// The number of deleted files in a directory that can be restored.
    async fn restorable(&self, path: &str) -> Result<usize> {
        let dir = self.client.stat(path.as_bytes()).await?.inode;
        match self.client.read(Read::Removed { dir, after: None }).await? {
            ReadReply::Removed(names) => Ok(names.len()),
            other => anyhow::bail!("unexpected reply: {other:?}"),
        }
    }

    /// Overwrites random blocks of a file of ones with five times its size. Checks the space, and returns the contents.
    async fn overwrite(
        &self,
        block_len: usize,
        write: impl AsyncFn(u64, Bytes) -> Result<()>,
    ) -> Result<Vec<u8>> {
        let (mut random, mut contents, mut peak) = (SmallRng::seed_from_u64(1), vec![1; SIZE], 0);
        for _ in 0..5 * SIZE / MIB {
            for _ in 0..MIB / block_len {
                let at = random.random_range(0..SIZE / block_len) * block_len;
                let block = &mut contents[at..at + block_len];
                random.fill_bytes(block);
                write(at as u64, Bytes::copy_from_slice(block)).await?;
            }
            peak = peak.max(chunk_bytes(self.disk.path()));
        }
        let dead = peak as f64 / SIZE as f64 - 1.0;
        println!("blocks of {block_len} bytes: the peak of dead space is {dead:.2} times the size");
        ensure!(dead > 0.0 && dead <= 3.0, "dead space: {dead:.2}");
        Ok(contents)
    }
}

/// The length of a long file without the preallocated space at its end.
fn written_len(path: &Path) -> Result<u64> {
    let hole = rustix::fs::SeekFrom::Hole(MIB as u64);
    Ok(rustix::fs::seek(fs::File::open(path)?, hole)?)
}

/// The space of the files below `dir`, without the trash and the index. Files may vanish meanwhile.
fn chunk_bytes(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name() != "trash" && entry.file_name() != "index")
        .map(|entry| match entry.metadata() {
            Ok(found) if found.is_dir() => chunk_bytes(&entry.path()),
            Ok(found) if found.len() >= SIZE as u64 => written_len(&entry.path()).unwrap_or(0),
            found => found.map_or(0, |found| found.blocks() * 512),
        })
        .sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_writer_waits_for_purges_and_open_files_keep_their_data() -> Result<()> {
    let site = Box::pin(Site::start(256 << 20)).await?;
    site.put("/far/key", 99).await?;
    let mut open = site
        .client
        .open(b"/far/key", OpenOptions::reading())
        .await?;
    // More than the disk holds.
    for number in 1..=28 {
        site.put("/far/key", number)
            .await
            .with_context(|| format!("put {number}"))?;
    }
    let kept = site.restorable("/far").await?;
    ensure!((8..28).contains(&kept), "{kept} versions are left");
    ensure!(open.read_at(0, 8 * MIB).await? == vec![99; 8 * MIB]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn early_purges_follow_the_order_of_deletion_across_shards() -> Result<()> {
    let site = Box::pin(Site::start(256 << 20)).await?;
    // Shard 0 has the oldest and the newest deleted entry, and shard 1 has enough bytes between them.
    site.put("/oldest", 1).await?;
    site.cluster.ok(["rm", "/oldest"])?;
    for number in 1..=11 {
        site.put("/far/key", number).await?;
    }
    site.cluster.ok(["rm", "/far/key"])?;
    site.cluster.ok(["mkdir", "--shard", "0", "/far/key"])?;
    site.cluster.ok(["rm", "-r", "/far/key"])?;
    // Stop just below the watermark, so that one purge is enough.
    for number in 1.. {
        let space = rustix::fs::statvfs(site.disk.path())?;
        let watermark =
            kept_from_clients(space.f_blocks * space.f_frsize) + u64::from(CHUNK_LEN_MAX);
        if space.f_bavail * space.f_frsize + (MIB as u64) < watermark {
            break;
        }
        site.put(&format!("/{number}"), number).await?;
    }
    let deadline = Instant::now() + Duration::from_secs(180);
    while site.restorable("/").await? > 0 {
        ensure!(Instant::now() < deadline, "nothing was purged");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    site.cluster.ok(["undelete", "/far/key"])?;
    let kind = site.client.stat(b"/far/key").await?.kind;
    ensure!(kind == FileKind::Directory, "an older version was restored");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_files_stay_if_purging_them_would_not_let_a_write_succeed() -> Result<()> {
    let site = Box::pin(Site::start(512 << 20)).await?;
    site.put("/far/precious", 1).await?;
    site.cluster.ok(["rm", "/far/precious"])?;
    // Another program takes most of the disk's reserve.
    let space = rustix::fs::statvfs(site.disk.path())?;
    let len = space.f_bavail * space.f_frsize - 4 * MIB as u64;
    let other = fs::File::create(site.disk.path().join("other"))?;
    rustix::fs::fallocate(&other, rustix::fs::FallocateFlags::empty(), 0, len)?;
    let refusal = site
        .put("/new", 2)
        .await
        .err()
        .context("the disk is not full")?;
    ensure!(refusal.code == Code::ClusterFull, "{refusal}");
    ensure!(site.restorable("/far").await? == 1, "the file was purged");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_goes_before_deleted_files() -> Result<()> {
    let site = Box::pin(Site::start(256 << 20)).await?;
    site.cluster.ok(["policy", "set", "/far", "undelete=0"])?;
    site.put("/precious", 1).await?;
    site.cluster.ok(["rm", "/precious"])?;
    for number in 1..=28 {
        site.put("/far/key", number)
            .await
            .with_context(|| format!("put {number}"))?;
    }
    ensure!(
        site.restorable("/").await? == 1,
        "the deleted file was purged"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_writes_to_a_volume_leave_bounded_dead_space() -> Result<()> {
    let site = Box::pin(Site::start(4 << 30)).await?;
    let (client, path) = (&site.client, b"/far/volume");
    client
        .create_volume(path, SIZE as u64, 0o600.into())
        .await?;
    let volume = client.open_volume(path, VolumeAccess::Write).await?;
    for at in (0..SIZE).step_by(MIB) {
        volume.write(at as u64, vec![1; MIB].into()).await?;
    }
    volume.flush().await?;
    // A checkpoint must not retain the merged chunks of a file that keeps changing.
    let dir = site.scratch.path().join("checkpoints");
    site.cluster
        .ok(["metaserver", "checkpoint", dir.to_str().context("utf-8")?])?;
    let write = async |at: u64, bytes: Bytes| -> Result<()> {
        volume.write(at, bytes).await?;
        // These reads race with the deletion of merged chunks.
        if at.is_multiple_of(4 << 20) {
            volume.read(at, MIB).await?;
        }
        Ok(())
    };
    let contents = Box::pin(site.overwrite(16 << 10, write)).await?;
    volume.close().await?;
    ensure!(site.cluster.ok(["cat", "/far/volume"])?.stdout == contents);
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn random_writes_on_a_mount_leave_bounded_dead_space_and_spare_snapshots() -> Result<()> {
        let site = Box::pin(Site::start(4 << 30)).await?;
        let mount = Mount::new(
            site.cluster.quarry(["mount"]),
            &site.scratch.path().join("mount"),
        )?;
        let file = fs::File::create_new(mount.at("file"))?;
        file.write_all_at(&vec![2; MIB], 0)?;
        file.sync_all()?;
        site.cluster.ok(["snapshot", "create", "/", "before"])?;
        file.write_all_at(&vec![1; SIZE], 0)?;
        file.sync_all()?;
        let write =
            async |at: u64, bytes: Bytes| -> Result<()> { Ok(file.write_all_at(&bytes, at)?) };
        let contents = Box::pin(site.overwrite(128 << 10, write)).await?;
        file.sync_all()?;
        ensure!(site.cluster.ok(["cat", "/file"])?.stdout == contents);
        ensure!(site.cluster.ok(["cat", "/.snapshot/before/file"])?.stdout == vec![2; MIB]);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_full_cluster_refuses_writes_until_files_are_deleted() -> Result<()> {
        let site = Box::pin(Site::start(256 << 20)).await?;
        let mut count = 0;
        let refusal = loop {
            match site.put(&format!("/{count}"), 1).await {
                Ok(()) => count += 1,
                Err(error) => break error,
            }
        };
        ensure!(
            refusal.code == Code::ClusterFull,
            "after {count} files: {refusal}"
        );
        for number in 0..count {
            site.cluster.ok(["rm", &format!("/{number}")])?;
        }
        let local = site.scratch.path().join("local");
        fs::write(&local, vec![2; 20 * MIB])?;
        site.cluster
            .ok(["put", local.to_str().context("utf-8")?, "/again"])?;
        Ok(())
    }
}
