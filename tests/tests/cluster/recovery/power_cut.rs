//! Acknowledged data survives a simultaneous power cut of all servers.

use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::Dev;
use quarry_tests::compare::assert_same;
use quarry_tests::generator::{Scale, make};
use quarry_tests::mounts::Mount;
use quarry_tests::power::LoopDisk;
use quarry_tests::run::wait_until;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::env;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Uploads files in sequence until a command fails, and records the acknowledged ones.
fn upload_until_cut(
    dev: &Dev,
    scratch: &Path,
    seed: u64,
    stored: &Mutex<BTreeMap<String, Vec<u8>>>,
    unreported: &AtomicU32,
    over: &AtomicBool,
) -> Result<()> {
    let mut random = SmallRng::seed_from_u64(seed);
    for number in 0.. {
        if over.load(Ordering::Acquire) {
            return Ok(());
        }
        // Inline, small, around a block, several frames.
        let len = [100, 4_096, 65_537, 3 << 20][number % 4];
        let mut bytes = vec![0; len];
        random.fill_bytes(&mut bytes);
        let local = scratch.join(format!("upload-{seed}"));
        fs::write(&local, &bytes)?;
        let name = format!("/cut/{seed}-{number}");
        let mut command = dev.quarry(["put", local.to_str().context("utf-8")?, &name]);
        let mut child = command
            .stderr(Stdio::null())
            .stdout(Stdio::null())
            .spawn()?;
        loop {
            if let Some(status) = child.try_wait()? {
                if status.success() {
                    stored.lock().expect("no thread panics").insert(name, bytes);
                }
                break;
            }
            if over.load(Ordering::Acquire) {
                child.kill()?;
                child.wait()?;
                unreported.fetch_add(1, Ordering::AcqRel);
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    Ok(())
}

#[test]
fn acknowledged_files_survive_a_power_cut() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 24 << 30)?;
    make(&scratch.path().join("tree"), 99, Scale::Small)?;
    let tree = scratch.path().join("tree");
    let mut dev = Dev::start(&disk.path().join("cluster"), 3)?;
    dev.ok(["put", "-r", tree.to_str().context("utf-8")?, "/"])?;
    dev.ok(["mkdir", "/cut"])?;

    let stored = Arc::new(Mutex::new(BTreeMap::new()));
    for round in 0..3u64 {
        let unreported = AtomicU32::new(0);
        let over = AtomicBool::new(false);
        std::thread::scope(|threads| -> Result<()> {
            let mut uploads = Vec::new();
            for seed in 0..3 {
                let (dev, stored, unreported, over, scratch) =
                    (&dev, &stored, &unreported, &over, scratch.path());
                let seed = round * 10 + seed;
                uploads.push(
                    threads.spawn(move || {
                        upload_until_cut(dev, scratch, seed, stored, unreported, over)
                    }),
                );
            }
            // In the middle of the uploads, however slow the machine is today.
            let enough = stored.lock().expect("no thread panics").len() + 12;
            let until = Instant::now() + Duration::from_secs(60);
            while stored.lock().expect("no thread panics").len() < enough && Instant::now() < until
            {
                std::thread::sleep(Duration::from_millis(1));
            }
            // Kill the servers and cut the power together, so that no cleanup runs.
            rustix::process::kill_process(
                rustix::process::Pid::from_raw(dev.pid().context("running")? as i32)
                    .context("a pid")?,
                rustix::process::Signal::KILL,
            )?;
            over.store(true, Ordering::Release);
            for upload in uploads {
                upload.join().expect("an upload panicked")?;
            }
            Ok(())
        })?;
        dev.kill()?;
        disk.cut_power()?;
        dev.start_again()?;

        let stored = stored.lock().expect("no thread panics");
        println!(
            "round {round}: {} files reported as stored, {} not",
            stored.len(),
            unreported.load(Ordering::Acquire)
        );
        ensure!(
            stored.len() > 10,
            "hardly anything was stored: nothing was tested"
        );
        for (name, bytes) in stored.iter() {
            let back = dev.ok(["cat", name])?.stdout;
            ensure!(&back == bytes, "{name} came back with other bytes");
        }
        let back = scratch.path().join(format!("back-{round}"));
        fs::create_dir(&back)?;
        dev.ok(["get", "-r", "/tree", back.to_str().context("utf-8")?])?;
        assert_same(&tree, &back.join("tree"))?;
        fs::remove_dir_all(&back)?;
    }
    drop(dev);
    std::io::stdout().flush()?;
    Ok(())
}

/// Passes a directory to [`programs_write_on_a_mount`]. It holds the mount and, on a local disk, the list of
/// acknowledged files and the stop flag.
const FOLDER: &str = "QUARRY_TEST_FOLDER";
const MOUNT: &str = "mount";
const ACKNOWLEDGED: &str = "acknowledged";
const OVER: &str = "over";

/// The number of concurrent writers, and of files that they write between two cuts.
const WRITERS: u64 = 3;
const FILES: usize = 30;

/// The contents of a file on the mount: inline, small, around a block, several frames.
fn bytes_of(writer: u64, number: u64) -> Vec<u8> {
    let lens = [100, 4_096, 65_537, 1 << 20, 3 << 20];
    let mut bytes = vec![0; lens[number as usize % lens.len()]];
    SmallRng::seed_from_u64((writer << 32) + number).fill_bytes(&mut bytes);
    bytes
}

/// A file's line in the log that stays open.
fn line_of(number: u64) -> String {
    format!("{number:07}\n")
}

/// Writes files until it is stopped. Reports each one after it was synced or closed, and its line in the log was
/// synced.
fn write_on_a_mount(folder: &Path, writer: u64) -> Result<()> {
    let dir = folder.join(MOUNT).join("written");
    let mut lines = File::create_new(dir.join(format!("lines-{writer}")))?;
    let acknowledged = folder.join(ACKNOWLEDGED);
    let mut acknowledged = File::options()
        .create(true)
        .append(true)
        .open(acknowledged)?;
    let mut tell = || acknowledged.write_all(format!("{writer}\n").as_bytes());
    for number in 0.. {
        if folder.join(OVER).exists() {
            break;
        }
        lines.write_all(line_of(number).as_bytes())?;
        lines.sync_all()?;
        let mut file = File::create_new(dir.join(format!("{writer}-{number}")))?;
        file.write_all(&bytes_of(writer, number))?;
        // Test each guarantee alone: a synced file is reported before it is closed.
        if number % 2 == 0 {
            file.sync_all()?;
            tell()?;
        } else {
            drop(file);
            tell()?;
        }
    }
    Ok(())
}

/// Part of [`acknowledged_writes_on_a_mount_survive_power_cuts`], in a separate process. Otherwise restarted servers
/// would inherit files on the mount, and deadlock when they close them before they serve.
#[test]
#[ignore = "another test starts it"]
fn programs_write_on_a_mount() -> Result<()> {
    let Some(folder) = env::var_os(FOLDER).map(PathBuf::from) else {
        return Ok(());
    };
    std::thread::scope(|threads| {
        let folder = &folder;
        let write = |writer| threads.spawn(move || write_on_a_mount(folder, writer));
        let writers: Vec<_> = (0..WRITERS).map(write).collect();
        writers
            .into_iter()
            .try_for_each(|writer| writer.join().expect("it returns errors"))
    })
}

/// The process that writes; killed when dropped.
struct Programs {
    folder: PathBuf,
    process: Child,
}

impl Programs {
    fn start(folder: &Path) -> Result<Programs> {
        let mut command = Command::new(env::current_exe()?);
        command
            .args(["--exact", "recovery::power_cut::programs_write_on_a_mount"])
            .args(["--ignored", "--nocapture"])
            .env(FOLDER, folder)
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        Ok(Programs {
            folder: folder.to_owned(),
            process: command.spawn()?,
        })
    }

    /// The writer of each file that was acknowledged, a line each.
    fn acknowledged(&self) -> String {
        // The file is missing until the first acknowledgement.
        fs::read_to_string(self.folder.join(ACKNOWLEDGED)).unwrap_or_default()
    }

    fn wait_for_more(&mut self) -> Result<()> {
        let enough = self.acknowledged().lines().count() + FILES;
        wait_until("more files are acknowledged", || {
            let ended = self.process.try_wait()?;
            ensure!(ended.is_none(), "writing has failed: {ended:?}");
            Ok(self.acknowledged().lines().count() >= enough)
        })
    }

    /// Stops the writers, and returns the number of acknowledged files of each.
    fn end(mut self) -> Result<Vec<u64>> {
        File::create(self.folder.join(OVER))?;
        wait_until("writing ends", || Ok(self.process.try_wait()?.is_some()))?;
        let status = self.process.wait()?;
        ensure!(status.success(), "writing has failed: {status}");
        let acknowledged = self.acknowledged();
        let count = |writer: u64| {
            let of_one = writer.to_string();
            acknowledged.lines().filter(|line| *line == of_one).count() as u64
        };
        Ok((0..WRITERS).map(count).collect())
    }
}

impl Drop for Programs {
    fn drop(&mut self) {
        // Do not wait: if the cluster is down, the process exits only with the mount.
        self.process.kill().ok();
    }
}

/// Programs on a mount continue after a power cut of the servers, and no acknowledged write is lost. The mount survives
/// here, and other tests kill it.
#[test]
fn acknowledged_writes_on_a_mount_survive_power_cuts() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 16 << 30)?;
    let mut dev = Dev::start(&disk.path().join("cluster"), 3)?;
    dev.ok(["mkdir", "/written"])?;
    let mount = Mount::new(dev.quarry(["mount"]), &scratch.path().join(MOUNT))?;
    let mut programs = Programs::start(scratch.path())?;
    for _ in 0..2 {
        programs.wait_for_more()?;
        dev.kill()?;
        disk.cut_power()?;
        dev.start_again()?;
    }
    programs.wait_for_more()?;
    let counts = programs.end()?;
    mount.end()?;

    // A new client, with empty caches.
    let back = scratch.path().join("back");
    fs::create_dir(&back)?;
    dev.ok(["get", "-r", "/written", back.to_str().context("utf-8")?])?;
    let back = back.join("written");
    for (writer, count) in (0..).zip(counts) {
        println!("writer {writer}: {count} files acknowledged");
        for number in 0..count {
            let name = format!("{writer}-{number}");
            let found = fs::read(back.join(&name))?;
            ensure!(found == bytes_of(writer, number), "{name} has other bytes");
        }
        let lines = fs::read_to_string(back.join(format!("lines-{writer}")))?;
        let expected: String = (0..count).map(line_of).collect();
        ensure!(lines == expected, "lines-{writer} has other lines");
    }
    Ok(())
}
