//! The commands keep their promises while leaders die and clients are cut off.

use super::cluster::{Cluster, METASERVERS, kill};
use anyhow::{Context, Result, ensure};
use quarry_tests::drill::Fault;
use quarry_tests::processes::CLIENTS;
use quarry_tests::run::{feed, ok, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

const ADDERS: i64 = 16;

/// A `quarry lock /l` whose command runs until its input is closed. It is killed when dropped.
struct Holder {
    process: Child,
    command: u32,
    fence: u64,
}

impl Holder {
    /// The command ignores SIGTERM, so only the lease's deadline can stop it.
    fn start(cluster: &Cluster) -> Result<Holder> {
        let started = cluster.scratch.path().join("started");
        let script = r#"trap "" TERM; echo $$ $QUARRY_FENCE >"$0.new"; mv "$0.new" "$0"; exec cat"#;
        let mut command = cluster
            .processes
            .quarry(["lock", "/l", "--", "sh", "-c", script]);
        let process = command.arg(&started).stdin(Stdio::piped()).spawn()?;
        wait_until("the command has started", || Ok(started.exists()))?;
        let text = fs::read_to_string(&started)?;
        fs::remove_file(started)?;
        let (command, fence) = text.trim().split_once(' ').context("two numbers")?;
        Ok(Holder {
            process,
            command: command.parse()?,
            fence: fence.parse()?,
        })
    }

    fn is_running(&self) -> bool {
        let stat = fs::read_to_string(Path::new("/proc").join(format!("{}/stat", self.command)));
        stat.is_ok_and(|stat| !stat.contains(") Z "))
    }

    /// Waits for the exit code, without closing the command's input.
    fn exit_code(&mut self) -> Result<Option<i32>> {
        wait_until("the holder has ended", || {
            Ok(self.process.try_wait()?.is_some())
        })?;
        Ok(self.process.wait()?.code())
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // It may have ended.
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

fn number(output: &[u8]) -> Result<i64> {
    Ok(String::from_utf8_lossy(output).trim().parse()?)
}

/// Runs `add` again and again, and returns the values that it has printed.
fn keep_adding(mut add: Command, done: &AtomicUsize, stop: &AtomicBool) -> Result<Vec<i64>> {
    let mut values = Vec::new();
    while !stop.load(Relaxed) {
        values.push(number(&ok(&mut add)?.stdout)?);
        done.fetch_add(1, Relaxed);
    }
    Ok(values)
}

/// Publishes generations of a directory. One that was applied twice, or in part, would make the next one fail.
fn keep_publishing(mut txn: Command, file: &Path, stop: &AtomicBool) -> Result<i64> {
    let (file, mut generation) = (file.display(), 0);
    feed(&mut txn, &format!("mkdir /g0\nput {file} /g0/new"))?;
    while !stop.load(Relaxed) {
        let (old, new) = (format!("/g{generation}"), format!("/g{}", generation + 1));
        let script = format!(
            "mkdir {new}\nput {file} {new}/new\nmv {old}/new {new}/old\nrm -r {old}\ncounter add /generation 1"
        );
        generation += 1;
        ensure!(number(feed(&mut txn, &script)?.as_bytes())? == generation);
    }
    Ok(generation)
}

fn add_through_leader_kills(kills: usize) -> Result<()> {
    let mut cluster = Cluster::start(&[])?;
    cluster.start_dataservers()?;
    let file = cluster.scratch.path().join("file");
    fs::write(&file, vec![7; 100_000])?;
    let mut holder = Holder::start(&cluster)?;
    let (done, stop) = (&AtomicUsize::new(0), &AtomicBool::new(false));
    let progress = || {
        let goal = done.load(Relaxed) + ADDERS as usize;
        wait_until("the adders go on", || Ok(done.load(Relaxed) >= goal))
    };
    let (mut added, generation) = std::thread::scope(|scope| {
        let adder = |amount: i64| {
            let add = cluster
                .processes
                .quarry(["counter", "add", "/n", &amount.to_string()]);
            (amount, scope.spawn(move || keep_adding(add, done, stop)))
        };
        let adders: Vec<_> = (1..=ADDERS).map(adder).collect();
        let txn = cluster.processes.quarry(["txn", "-"]);
        let publisher = scope.spawn(|| keep_publishing(txn, &file, stop));
        let struck =
            (0..kills).try_for_each(|_| progress().and_then(|()| cluster.depose(kill, progress)));
        stop.store(true, Relaxed);
        let mut added = Vec::new();
        for (amount, adder) in adders {
            let values = adder.join().expect("it returns errors")?;
            added.extend(values.into_iter().map(|value| (value, amount)));
        }
        let generation = publisher.join().expect("it returns errors")?;
        struck.map(|()| (added, generation))
    })?;

    // Each value is its predecessor plus its own amount: none was lost, applied twice or returned twice.
    added.sort_unstable();
    let mut sum = 0;
    for (value, amount) in &added {
        sum += amount;
        ensure!(
            *value == sum,
            "adding {amount} gave {value}, expected {sum}"
        );
    }
    ensure!(number(&cluster.processes.ok(["counter", "get", "/n"])?.stdout)? == sum);
    ensure!(generation > 0, "nothing was published");
    let published = cluster
        .processes
        .ok(["cat", &format!("/g{generation}/old")])?;
    ensure!(published.stdout == fs::read(&file)?);
    println!(
        "{} additions and {generation} transactions through {kills} leader kills",
        added.len()
    );

    let rival = cluster
        .processes
        .quarry(["lock", "-n", "-E", "9", "/l", "true"])
        .output()?;
    ensure!(
        rival.status.code() == Some(9) && holder.is_running(),
        "the lock did not survive"
    );
    holder.process.stdin.take();
    ensure!(holder.exit_code()? == Some(0));
    Ok(())
}

#[test]
fn a_command_is_stopped_before_its_lease_ends() -> Result<()> {
    let mut cluster = Cluster::start(&[("QUARRY_SESSION_LEASE_SECONDS", "6")])?;
    let mut paused = Holder::start(&cluster)?;
    let pid = Pid::from_child(&paused.process);
    kill_process(pid, Signal::STOP)?;
    let mut cut_off = Holder::start(&cluster)?;
    ensure!(!paused.is_running(), "two commands ran at once");
    ensure!(cut_off.fence > paused.fence);
    kill_process(pid, Signal::CONT)?;
    ensure!(paused.exit_code()? == Some(75));

    ensure!(cut_off.is_running());
    cluster.strike(&Fault::cut(&[CLIENTS], &METASERVERS), |_| {
        ensure!(cut_off.exit_code()? == Some(75) && !cut_off.is_running());
        Ok(())
    })?;
    ensure!(Holder::start(&cluster)?.fence > cut_off.fence);
    Ok(())
}

mod long {
    #[test]
    fn sixteen_adders_reach_the_exact_sum_through_twenty_leader_kills() -> anyhow::Result<()> {
        super::add_through_leader_kills(20)
    }
}
