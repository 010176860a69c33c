//! Tests of data directories and mounts. They need root, a loop device and mkfs.btrfs.

use super::*;
use crate::node::disks::Disks;
use rustix::thread::{UnshareFlags, unshare_unsafe};
use std::process::Command;

/// A scratch directory in a mount namespace that only the calling thread and its children see.
pub(crate) struct Host(TempDir);

impl Host {
    /// Starts with an empty `/etc/fstab`.
    pub(crate) fn new() -> Host {
        // SAFETY: The table of file descriptors stays shared with the other threads.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS | UnshareFlags::FS) }.unwrap();
        let host = Host(tempfile::tempdir().unwrap());
        host.run("mount --make-rprivate / && mount -t tmpfs none $PWD");
        host.run("touch fstab && mount --bind fstab /etc/fstab");
        host
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Runs a shell script in the directory.
    pub(crate) fn run(&self, script: &str) {
        let mut shell = Command::new("sh");
        let status = shell
            .args(["-ec", script])
            .current_dir(self.0.path())
            .status();
        assert!(status.unwrap().success(), "{script}");
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        rustix::mount::unmount(self.0.path(), rustix::mount::UnmountFlags::DETACH).ok();
    }
}

#[test]
#[ignore = "needs root: scripts/test.sh --cluster"]
fn a_directory_at_or_below_an_unmounted_mount_point_is_not_new() {
    let host = Host::new();
    host.run(
        "mkdir data real && ln -s data link && echo \"$PWD/real $PWD/data/ none bind\" >fstab",
    );
    let paths = ["data", "data/quarry/disk", "link/disk"].map(|name| host.path(name));
    for path in &paths {
        let error = check_new_directory(path).unwrap_err();
        assert_eq!(error.code, Code::Configuration);
        assert!(error.text.contains("/etc/fstab lists"), "{error}");
    }
    assert_eq!(check_new_directory(&host.path("data-2/data")), Ok(()));
    // A bind mount has the device number of its parent.
    host.run("mount --bind real data");
    for path in &paths {
        assert_eq!(check_new_directory(path), Ok(()));
    }
    assert_eq!(fs::read_dir(host.path("real")).unwrap().count(), 0);
}

#[test]
#[ignore = "needs root: scripts/test.sh --cluster"]
fn a_link_into_an_unmounted_file_system_is_not_new() {
    let host = Host::new();
    host.run("ln -s unmounted/quarry link");
    for name in ["link", "link/", "link/disk"] {
        let error = check_new_directory(&host.path(name)).unwrap_err();
        assert!(error.text.contains("unmounted/quarry"), "{error}");
    }
}

#[test]
#[ignore = "needs root: scripts/test.sh --cluster"]
fn a_used_or_read_only_directory_is_not_new() {
    let host = Host::new();
    host.run("mkdir used read-only && touch used/file && mount -t tmpfs -o ro none read-only");
    let code = |name| check_new_directory(&host.path(name)).unwrap_err().code;
    assert_eq!(code("used"), Code::NotEmpty);
    assert_eq!(code("used/file"), Code::NotDirectory);
    assert_eq!(code("read-only/disk"), Code::ReadOnly);
}

#[test]
#[ignore = "needs root: scripts/test.sh --cluster"]
fn the_servers_own_directory_is_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join(SERVER_DIRECTORY).join("identity.pem");
    fs::create_dir(file.parent().unwrap()).unwrap();
    fs::write(&file, "key").unwrap();
    assert_eq!(check_new_directory(dir.path()), Ok(()));
    Disk::format(dir.path(), IDENTITY).unwrap();
    for _ in 0..2 {
        let disk = open(&dir);
        disk.tidy().unwrap();
        disk.stop().unwrap();
    }
    assert_eq!(fs::read(&file).unwrap(), b"key");
}

#[tokio::test]
#[ignore = "needs root: scripts/test.sh --cluster"]
async fn a_disk_fails_when_a_file_system_is_mounted_over_it() {
    let host = Host::new();
    host.run("mkdir real");
    for name in ["data", "real"] {
        Disk::format(&host.path(name), IDENTITY).unwrap();
    }
    let disk = Disk::open(&host.path("data"), CLUSTER, OPTIONS).unwrap();
    write_small(&disk, 1, &bytes(1, 100)).await.unwrap();
    host.run("mount --bind real data");
    let refused = write(&disk, 2, &bytes(2, 100_000)).await.unwrap_err();
    assert_eq!(refused.code, Code::DiskFailed);
    assert!(disk.failure().unwrap().contains("mounted over it"));
    assert!(write_small(&disk, 3, &bytes(3, 100)).await.is_err());
    host.run("test -z \"$(find real/chunks real/segments -type f)\" && umount data");
}

#[test]
#[ignore = "needs root: scripts/test.sh --cluster"]
fn subvolumes_of_a_real_btrfs_count_its_space_once() {
    let host = Host::new();
    host.run(
        "truncate -s 256M image && mkfs.btrfs -q image >/dev/null && mkdir top two && mount -o loop image top
        btrfs -q subvolume create top/one && btrfs -q subvolume create top/two && mount --bind top/two two",
    );
    let open = |(number, name)| {
        let identity = DiskIdentity {
            disk: DiskId(number),
            ..IDENTITY
        };
        Disk::format(&host.path(name), identity).unwrap();
        Disk::open(&host.path(name), CLUSTER, OPTIONS).unwrap()
    };
    let disks = [(1, "top/one"), (2, "two"), (3, "top/plain")].map(open);
    let reports = Disks::new(disks.into(), Vec::new()).reports();
    let whole = Space::of(&host.path("top")).unwrap();
    let totals: Vec<u64> = reports.iter().map(|report| report.total).collect();
    assert_eq!(totals, [whole.total / 3; 3]);
}

#[tokio::test]
#[ignore = "needs root: scripts/test.sh --cluster"]
async fn only_data_counts_as_used_and_a_chunk_grows_until_the_reserve() {
    const FLUSHED: usize = 2 << 20;
    let host = Host::new();
    host.run("mkdir small && mount -t tmpfs -o size=48m none small");
    let path = host.path("small");
    Disk::format(&path, IDENTITY).unwrap();
    let disk = Disk::open(&path, CLUSTER, DiskOptions::default()).unwrap();
    let (data, preallocated) = (bytes(1, 48 << 20), &disk.0.shared.preallocated);
    let writer = disk.create_chunk(POOL, ChunkId(1), CHUNK_LEN_MAX).unwrap();
    let before = disk.space().unwrap().free;
    append(&writer, 0, data.slice(..FLUSHED)).await.unwrap();
    writer
        .flush(FLUSHED as u32, Crc::of(&data[..FLUSHED]))
        .await
        .unwrap();
    assert!(preallocated.len() > 200_000);
    let used = before.saturating_sub(disk.space().unwrap().free);
    assert!(used < FLUSHED as u64 + 100_000, "{used}");

    let rest = async {
        append(&writer, FLUSHED, data.slice(FLUSHED..)).await?;
        writer.flush(data.len() as u32, Crc::of(&data)).await
    };
    let error = rest.await.unwrap_err();
    assert_eq!(error.code, Code::DiskFull);
    assert!(error.text.contains("5 % are reserved"), "{error}");
    settled(&disk).await;
    assert_eq!(preallocated.len(), 0);
    same(read(&disk, 1).unwrap(), &data[..FLUSHED]);
}

#[tokio::test]
#[ignore = "needs root: scripts/test.sh --cluster"]
async fn the_trash_goes_only_if_that_lets_a_write_succeed_and_never_during_a_hold() {
    let host = Host::new();
    host.run("mkdir small && mount -t tmpfs -o size=400m none small");
    let path = host.path("small");
    Disk::format(&path, IDENTITY).unwrap();
    let open = || Disk::open(&path, CLUSTER, DiskOptions::default()).unwrap();
    let leave_free = |name: &str, mebibytes: u64| {
        let len = Space::of(&path).unwrap().free - (mebibytes << 20);
        host.run(&format!("fallocate -l {len} small/{name}"));
    };
    let disk = open();
    write(&disk, 1, &bytes(1, 1 << 20)).await.unwrap();
    settled(&disk).await;
    assert!(disk.delete(POOL, ChunkId(1), || true).unwrap());
    // Clients leave 20 MiB free.
    leave_free("other", 18);
    assert_eq!(
        disk.0.shared.check_space(1).unwrap_err().code,
        Code::DiskFull
    );
    disk.tidy().unwrap();
    assert!(disk.trash_len() > 0);

    host.run("rm small/other");
    leave_free("other", 20);
    disk.hold().set_restore(true);
    assert!(disk.0.shared.check_space(500_000).is_err());
    disk.hold().set_searched(true);
    disk.tidy().unwrap();
    assert!(disk.trash_len() > 0);
    disk.0.shared.check_space(500_000).unwrap();
    assert_eq!(disk.trash_len(), 0);

    // Without any trash or free block, the disk still starts and deletes.
    host.run("rm small/other");
    write(&disk, 2, &bytes(2, 1 << 20)).await.unwrap();
    disk.tidy().unwrap();
    disk.stop().unwrap();
    drop(disk);
    leave_free("other", 0);
    assert!(open().delete(POOL, ChunkId(2), || true).unwrap());
}

#[tokio::test]
#[ignore = "needs root: scripts/test.sh --cluster"]
async fn the_trash_is_emptied_before_clients_of_another_disk_run_out_of_space() {
    let host = Host::new();
    host.run("mkdir small && mount -t tmpfs -o size=400m none small");
    let path = host.path("small");
    Disk::format(&path, IDENTITY).unwrap();
    let disk = Disk::open(&path, CLUSTER, DiskOptions::default()).unwrap();
    write(&disk, 1, &bytes(1, 1 << 20)).await.unwrap();
    settled(&disk).await;
    assert!(disk.delete(POOL, ChunkId(1), || true).unwrap());
    disk.tidy().unwrap();
    assert!(disk.trash_len() > 0);
    // Clients leave 20 MiB free, and the margin is as large.
    let len = Space::of(&path).unwrap().free - (30 << 20);
    host.run(&format!("fallocate -l {len} small/other"));
    disk.tidy().unwrap();
    assert_eq!(disk.trash_len(), 0);
}
