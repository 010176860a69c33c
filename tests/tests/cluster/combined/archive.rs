//! The metadata archive brings back the changes after a checkpoint, and its failures delay no commit.

use anyhow::{Context, Result, ensure};
use quarry_common::time::Nanos;
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::Processes;
use quarry_tests::run::{feed, tool, wait_until};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The files that move from shard to shard.
const FILES: [&str; 2] = ["a", "b"];

/// A cluster, and the directory of its checkpoints.
struct Site {
    cluster: Processes<'static>,
    checkpoints: String,
}

/// Long enough to be stored in a chunk.
fn contents(name: &str) -> String {
    name.repeat(20_000)
}

/// Runs `body` on a new cluster, and prints the archive's files and the logs if that fails.
fn with_site(metaservers: usize, body: impl FnOnce(&mut Site) -> Result<()>) -> Result<()> {
    let mut cluster = Processes::temporary(metaservers, 3, &[])?;
    cluster.keep_logs();
    cluster.set("QUARRY_CACHE_MIB", "16");
    cluster.start_metaservers()?;
    cluster.start_dataservers()?;
    cluster.wait_until_all_vote()?;
    let checkpoints = cluster.scratch().join("checkpoints").display().to_string();
    let mut site = Site {
        cluster,
        checkpoints,
    };
    body(&mut site).inspect_err(|_| {
        eprintln!("{:?}", tool("ls", ["-lR", site.checkpoints.as_str()]));
        for name in site.metaservers() {
            eprintln!("{}", site.cluster.end_of_log(&name));
        }
    })
}

impl Site {
    fn schedule(&self, flags: &str) -> Result<()> {
        let line = format!(
            "metaserver checkpoint {} --every 1h {flags}",
            self.checkpoints
        );
        self.cluster.run(&line).map(drop)
    }

    fn archive(&self) -> Result<Value> {
        Ok(self.cluster.report("status")?["checkpoints"]["archive"].clone())
    }

    /// Waits until the archive has every change so far, and returns the time of the call.
    fn wait_until_archived(&self) -> Result<Nanos> {
        let (now, mut archive) = (Nanos::now(), Value::Null);
        let waited = wait_until("the archive has caught up", || {
            std::thread::sleep(Duration::from_millis(100));
            archive = self.archive()?;
            let reaches = archive["reaches"]
                .as_str()
                .and_then(|text| text.parse().ok());
            Ok(Some(now.timestamp()).le(&reaches))
        });
        waited.with_context(|| archive.to_string()).map(|()| now)
    }

    fn metaservers(&self) -> Vec<String> {
        let mut running = self.cluster.running();
        running.retain(|name| name.starts_with("metaserver"));
        running
    }

    fn destroy_metaservers(&mut self) -> Result<()> {
        let names = self.metaservers();
        self.cluster.kill_all(&names)?;
        for name in names {
            fs::remove_dir_all(self.cluster.folder(&name))?;
        }
        Ok(())
    }

    fn restore(&mut self, flags: &str) -> Result<()> {
        let out = self.cluster.folder("metaserver-restored");
        let report = self.cluster.run(&format!(
            "metaserver restore {} --address {} --out {} {flags}",
            self.checkpoints,
            self.cluster.metaserver_addresses()[0],
            out.display()
        ))?;
        eprintln!("{report}");
        self.cluster.start("metaserver-restored")
    }
}

/// The path of a file after `step` renames.
fn place(name: &str, step: usize) -> String {
    format!("/{}/{name}-{step}", step % 3)
}

/// Renames a file from shard to shard, and returns the time at which each rename was acknowledged.
fn keep_moving(client_file: &Path, name: &str, is_done: &AtomicBool) -> Result<Vec<Nanos>> {
    let mut acknowledged = Vec::new();
    loop {
        let step = acknowledged.len();
        let mut child = Command::new(quarry_tests::run::quarry())
            .env("QUARRY_CLUSTER", client_file)
            .arg("mv")
            .args([place(name, step), place(name, step + 1)])
            .stdin(Stdio::null())
            .spawn()?;
        while child.try_wait()?.is_none() {
            if is_done.load(Ordering::Relaxed) {
                child.kill()?;
                child.wait()?;
                return Ok(acknowledged);
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        ensure!(child.wait()?.success(), "rename {step} of {name} failed");
        acknowledged.push(Nanos::now());
    }
}

/// Destroys all metaservers as soon as `meanwhile` returns the time up to which no rename may be lost.
fn destroy_during_renames(
    site: &mut Site,
    meanwhile: impl FnOnce(&mut Site) -> Result<Nanos>,
) -> Result<()> {
    // The checkpoint has one shard, so the archive must supply the others from their first entries.
    site.schedule("")?;
    site.cluster.run("shard add")?;
    site.cluster.run("shard add")?;
    for shard in 0..3 {
        site.cluster
            .run(&format!("mkdir --shard {shard} /{shard}"))?;
    }
    for name in FILES {
        feed(
            &mut site.cluster.quarry(["put", "-", &place(name, 0)]),
            &contents(name),
        )?;
    }
    let (client_file, is_done) = (&site.cluster.client_file(), &AtomicBool::new(false));
    let (safe, moves) = std::thread::scope(|scope| {
        let movers = FILES.map(|name| scope.spawn(move || keep_moving(client_file, name, is_done)));
        let moving = wait_until("the files are moving", || {
            Ok(!site.cluster.run("ls /0")?.contains("-0"))
        });
        let safe = moving.and_then(|()| meanwhile(site));
        let safe = safe.and_then(|safe| site.destroy_metaservers().map(|()| safe));
        is_done.store(true, Ordering::Relaxed);
        (
            safe,
            movers.map(|mover| mover.join().expect("it returns errors")),
        )
    });
    let safe = safe?;

    site.restore("")?;
    let status = site.cluster.report("metaserver restore-status --wait")?;
    let repairs = status["reconciliation"]["repair_count"].as_u64();
    ensure!(
        repairs.unwrap_or(0) == 0,
        "the cut was inconsistent: {status}"
    );
    site.cluster.run("metaserver confirm-restore")?;
    wait_until("no transaction is in doubt", || {
        Ok(site.cluster.report("txn list")? == json!([]))
    })?;
    let listing = [
        site.cluster.run("ls /0")?,
        site.cluster.run("ls /1")?,
        site.cluster.run("ls /2")?,
    ]
    .concat();
    ensure!(listing.lines().count() == FILES.len(), "{listing}");
    for (name, times) in FILES.into_iter().zip(moves) {
        let (times, prefix) = (times?, format!("{name}-"));
        let step = listing.lines().find_map(|line| line.strip_prefix(&prefix));
        let step: usize = step.with_context(|| listing.clone())?.parse()?;
        let required = times.partition_point(|time| *time < safe);
        let lost = times.get(step).zip(times.last());
        eprintln!(
            "{name}: {step} of {} renames are back, {required} are required; the lost ones span {:?}",
            times.len(),
            lost.map(|(first, last)| last.since(*first))
        );
        ensure!(required > 0 && (required..=times.len() + 1).contains(&step));
        ensure!(site.cluster.run(&format!("cat {}", place(name, step)))? == contents(name));
    }
    site.cluster.run("fsck").map(drop)
}

#[test]
fn archived_renames_across_shards_survive_the_loss_of_all_metaservers() -> Result<()> {
    with_site(3, |site| {
        destroy_during_renames(site, |site| {
            site.wait_until_archived()?;
            wait_until("another metaserver leads", || {
                Ok(site.cluster.run("metaserver transfer-leader").is_ok())
            })?;
            site.wait_until_archived()
        })
    })
}

#[test]
fn an_encrypted_archive_restores_a_point_in_time_and_continues_after_it() -> Result<()> {
    with_site(1, |site| {
        let file = site.cluster.scratch().join("password");
        fs::write(&file, "correct horse battery staple\n")?;
        let password = format!("--password-file {}", file.display());
        site.schedule(&password)?;
        site.cluster.run("mkdir /precious")?;
        site.wait_until_archived()?;
        let before = Nanos::now().timestamp();
        site.cluster.run("mv /precious /mistake")?;
        site.wait_until_archived()?;
        site.destroy_metaservers()?;
        ensure!(tool("grep", ["-r", "precious", site.checkpoints.as_str()]).is_err());

        let dry_run = format!("metaserver restore {} --dry-run", site.checkpoints);
        site.cluster.refuses(&dry_run, "password")?;
        site.cluster.refuses(
            &format!("{dry_run} {password} --until 1d"),
            "has no checkpoint",
        )?;
        site.restore(&format!("{password} --until {before}"))?;
        ensure!(site.cluster.run("ls /")? == "home\nprecious\n");

        site.wait_until_archived()?;
        site.cluster.run("mkdir /second")?;
        site.wait_until_archived()?;
        site.destroy_metaservers()?;
        site.restore(&password)?;
        ensure!(site.cluster.run("ls /")? == "home\nprecious\nsecond\n");
        Ok(())
    })
}

mod long {
    use super::*;

    #[test]
    fn at_most_five_seconds_are_lost() -> Result<()> {
        with_site(3, |site| {
            destroy_during_renames(site, |site| {
                site.wait_until_archived()?;
                let members = site.cluster.report("metaserver status")?;
                let mut members = members.as_array().context("no metaservers")?.iter();
                let leader = members
                    .find(|one| one["leads"] == true)
                    .context("no leader")?;
                site.cluster
                    .kill(&format!("metaserver-{}", leader["server"]))?;
                site.cluster.run("mkdir /after-the-election")?;
                let safe = Nanos::now();
                std::thread::sleep(Duration::from_secs(5));
                Ok(safe)
            })
        })
    }

    #[test]
    fn a_full_or_hung_directory_is_reported_and_delays_no_commit() -> Result<()> {
        let scratch = tempfile::tempdir()?;
        let disk = LoopDisk::new(scratch.path(), "small", 16 << 20)?;
        with_site(1, |site| {
            let small = disk.path().join("checkpoints");
            let spare = std::mem::replace(&mut site.checkpoints, small.display().to_string());
            site.schedule("")?;
            site.wait_until_archived()?;
            let mut count = 0;
            let mut commit_until = |site: &Site, cause: &str| {
                wait_until(cause, || {
                    count += 1;
                    site.cluster.run(&format!("mkdir /{count:0200}"))?;
                    std::thread::sleep(Duration::from_millis(100));
                    let problems = site.cluster.report("status")?["problems"].to_string();
                    Ok(problems.contains("metadata archive") && problems.contains(cause))
                })
            };

            let filler = disk.path().join("filler");
            let target = format!("of={}", filler.display());
            ensure!(tool("dd", ["if=/dev/zero", "bs=1k", target.as_str()]).is_err());
            commit_until(site, "No space")?;
            fs::remove_file(filler)?;
            site.wait_until_archived()?;
            site.cluster.run(&format!(
                "metaserver restore {} --dry-run",
                site.checkpoints
            ))?;

            // Opening a pipe without a reader blocks forever.
            for entry in Vec::from_iter(fs::read_dir(small.join("archive"))?) {
                let pipe = disk.path().join("pipe");
                tool("mkfifo", [&pipe])?;
                fs::rename(pipe, entry?.path().with_extension("end"))?;
            }
            commit_until(site, "responds on the leader")?;
            site.checkpoints = spare;
            site.schedule("")?;
            site.wait_until_archived()?;
            site.cluster.stop("metaserver-1")?;
            site.restore("")?;
            ensure!(
                site.cluster
                    .run("ls /")?
                    .lines()
                    .filter(|name| *name != "home")
                    .count()
                    == count
            );
            Ok(())
        })
    }
}
