//! Killed mounts, and mounts whose cluster is unreachable.

use crate::mounts::locks::program::Program;
use crate::mounts::mounted;
use anyhow::{Context, Result, ensure};
use quarry_tests::aio;
use quarry_tests::cluster::Dev;
use quarry_tests::mounts::Mount;
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::Processes;
use quarry_tests::run::wait_until;
use serde_json::Value;
use std::fs::{self, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// A timeout for quick operations that allows for a busy machine.
const LONG: Duration = Duration::from_secs(20);

pub fn synced_writes_outlive_the_mount(dev: &Dev, place: &Path) -> Result<()> {
    let mount = mounted(dev, place, &[])?;
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    let mut synced = options.open(mount.at("synced"))?;
    let bytes: Vec<u8> = (0..3_000_000u32).flat_map(u32::to_le_bytes).collect();
    synced.write_all(&bytes)?;
    synced.set_permissions(Permissions::from_mode(0o640))?;
    synced.sync_all()?;
    synced.write_all(b"not synced")?;
    fs::write(mount.at("closed"), "closed")?;
    // With these flags, a write returns only once it is durable.
    options.custom_flags(libc::O_DIRECT | libc::O_DSYNC);
    let direct = options.open(mount.at("direct"))?;
    aio::write_at(&direct, &bytes[..1 << 16], 0)?;
    let mut log = OpenOptions::new();
    log.append(true).create_new(true);
    let mut log = log
        .custom_flags(libc::O_DSYNC)
        .open(mount.at("synced log"))?;
    log.write_all(b"a line")?;
    mount.kill()?;
    drop((synced, direct, log));
    let mount = mounted(dev, place, &[])?;
    let found = fs::read(mount.at("synced"))?;
    ensure!(
        found.len() >= bytes.len() && found[..bytes.len()] == bytes,
        "{} bytes",
        found.len()
    );
    let mode = mount.at("synced").metadata()?.permissions().mode();
    ensure!(mode & 0o777 == 0o640, "{mode:o}");
    ensure!(fs::read(mount.at("closed"))? == b"closed");
    ensure!(fs::read(mount.at("direct"))? == bytes[..1 << 16]);
    ensure!(fs::read(mount.at("synced log"))? == b"a line");
    mount.end()
}

/// A file's data is unavailable, a read of it is waiting, and another client changes it.
pub fn a_mount_whose_reads_wait_is_umounted(dir: &Path) -> Result<()> {
    let addresses = Processes::free_addresses(2)?;
    let mut servers = Processes::init(&dir.join("servers"), &addresses, None)?;
    servers.start_all(1)?;
    let big = dir.join("big");
    fs::write(&big, vec![7; 8 << 20])?;
    servers.ok(["put", big.to_str().context("utf-8")?, "/big"])?;
    let mount = Mount::new(servers.quarry(["mount"]), &dir.join("mount"))?;
    servers.kill("dataserver-1")?;
    for len in ["7000000", "6000000"] {
        let mut reader = Command::new("cat")
            .arg(mount.at("big"))
            .stdout(Stdio::null())
            .spawn()?;
        std::thread::sleep(Duration::from_millis(500));
        ensure!(reader.try_wait()?.is_none(), "it waits");
        reader.kill()?;
        reader.wait()?;
        servers.ok(["truncate", "-s", len, "/big"])?;
        ensure!(mount.at("big").metadata()?.len().to_string() == len);
    }
    let ending = std::thread::spawn(move || mount.end());
    let begun = Instant::now();
    while !ending.is_finished() {
        ensure!(begun.elapsed() < LONG, "it is not umounted");
        std::thread::sleep(Duration::from_millis(10));
    }
    ending.join().expect("it returns errors")
}

/// Files that are written between two faults.
const FILES: usize = 24;

/// Inline, small, around a block, several frames.
fn bytes_of(number: usize) -> Vec<u8> {
    vec![number as u8; [100, 4_096, 65_537, 3 << 20][number % 4]]
}

/// A dataserver and then the leader fail, with files open and unsynced. All reads and writes succeed.
pub fn programs_continue_while_servers_fail(dir: &Path) -> Result<()> {
    let disk = LoopDisk::new(dir, "disk", 16 << 30)?;
    let shape = ["--processes", "--metaservers", "3"];
    let mut dev = Dev::start_with(&disk.path().join("cluster"), 4, &shape)?;
    let mount = mounted(&dev, &dir.join("mount"), &[])?;
    let mut program = Program::start(mount.path())?;
    program.says("log = opened('log')", "None")?;
    let mut count = 0;
    let mut work = || -> Result<()> {
        for number in count..count + FILES {
            fs::write(mount.at(number.to_string()), bytes_of(number))?;
            program.says("os.write(log, b'x' * 100_000)", "100000")?;
        }
        count += FILES;
        Ok(())
    };
    work()?;
    dev.dev(&["kill", "data-2"])?;
    work()?;
    let members = dev.ok(["metaserver", "status", "--json"])?.stdout;
    let members: Vec<Value> = serde_json::from_slice(&members)?;
    let leader = members.iter().find(|one| one["leads"] == true);
    let leader = format!("meta-{}", leader.context("one leads")?["server"]);
    dev.dev(&["kill", &leader])?;
    work()?;
    wait_until("the disk is rebuilt", || {
        fs::write(mount.at("meanwhile"), bytes_of(2))?;
        let groups = dev.ok(["pg", "list", "--unclean", "--json"])?.stdout;
        Ok(serde_json::from_slice::<Vec<Value>>(&groups)?.is_empty())
    })?;
    program.says("os.close(log)", "None")?;
    drop(program);
    mount.end()?;
    let mount = mounted(&dev, &dir.join("mount"), &[])?;
    for number in 0..count {
        let found = fs::read(mount.at(number.to_string()))?;
        ensure!(found == bytes_of(number), "file {number}");
    }
    ensure!(fs::read(mount.at("log"))? == vec![b'x'; count * 100_000]);
    mount.end()?;
    dev.stop()
}

/// During an outage programs wait. They can be killed, continue afterwards, and fail only if a timeout is configured.
pub fn an_outage_is_waited_for_and_can_be_killed(
    dev: &mut Dev,
    mount: &Mount,
    place: &Path,
) -> Result<()> {
    let hasty = mounted(dev, place, &["-o", "timeout=3"])?;
    let at = place.with_file_name("patient");
    let patient = mounted(dev, &at, &[])?;
    ensure!(patient.at("").is_dir());
    fs::write(mount.at("file"), "before")?;
    let mut writer = Program::start(hasty.path())?;
    writer.says("lost = opened('lost')", "None")?;
    writer.says("os.write(lost, b'stored')", "6")?;
    writer.says("os.fsync(lost)", "None")?;
    let strict = place.with_file_name("strict");
    let strict = mounted(dev, &strict, &["-o", "strict,timeout=1"])?;
    let mut reader = Program::start(strict.path())?;
    reader.says("file = opened('file')", "None")?;
    reader.says("os.pread(file, 9, 0)", "b'before'")?;
    dev.kill()?;
    // The strict mount has cached no data.
    reader.says("os.pread(file, 9, 0)", "errno 5")?;
    drop((reader, strict));
    // The cache stays valid for 0.8 s.
    std::thread::sleep(Duration::from_secs(1));

    let mut waiting = Command::new("cat")
        .arg(mount.at("file"))
        .stdout(Stdio::piped())
        .spawn()?;
    let mut killed = Command::new("stat").arg(mount.at("file")).spawn()?;
    std::thread::sleep(Duration::from_secs(1));
    ensure!(
        killed.try_wait()?.is_none() && waiting.try_wait()?.is_none(),
        "they wait"
    );
    killed.kill()?;
    let begun = Instant::now();
    killed.wait()?;
    ensure!(begun.elapsed() < LONG, "killed after {:?}", begun.elapsed());

    let begun = Instant::now();
    let failed = fs::metadata(hasty.at("file")).map_err(|error| error.raw_os_error());
    ensure!(
        failed.as_ref().is_err_and(|errno| *errno == Some(5)),
        "EIO: {failed:?}"
    );
    ensure!(begun.elapsed() < LONG, "failed after {:?}", begun.elapsed());
    // The write is only buffered, and the close reports the failure.
    writer.says("os.write(lost, b'not stored')", "10")?;
    writer.says("os.close(lost)", "errno 5")?;
    drop(writer);
    for place in [place, &at] {
        let begun = Instant::now();
        dev.ok(["umount", place.to_str().context("utf-8")?])?;
        ensure!(
            begun.elapsed() < LONG,
            "umounted after {:?}",
            begun.elapsed()
        );
    }
    drop((hasty, patient));

    dev.start_again()?;
    let output = waiting.wait_with_output()?;
    ensure!(output.stdout == b"before", "{output:?}");
    fs::write(mount.at("file"), "after")?;
    ensure!(fs::read(mount.at("file"))? == b"after");
    Ok(())
}
