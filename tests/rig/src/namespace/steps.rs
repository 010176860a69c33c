//! The steps of a run. Each starts the servers that it needs, so that it can be repeated after an interruption.

use super::load::{Load, look_up};
use super::{MEMBERS, Run, Step, seed, state_dir};
use crate::process::{Process, Usage};
use crate::site::{TIMEOUT, wait_for};
use anyhow::{Context, Result, bail, ensure};
use quarry_client::Client;
use quarry_common::ids::ServerId;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The member that is rebuilt, and then deleted to make space for the checkpoint.
const REBUILT: u32 = 3;

/// The number in the name of the restored metaserver's directory.
const RESTORED: u32 = 4;

const CHECKPOINT_LEN_PER_FILE_MAX: u64 = 70;

/// Memory has levelled off when it grows by less than 2 % in this many rounds of lookups.
const LEVEL_ROUNDS: usize = 3;
const ROUNDS_MAX: usize = 100;
const ROUND_LOOKUPS: u64 = 25_000;

const POLL_EVERY: Duration = Duration::from_millis(250);

fn megabytes(len: u64) -> u64 {
    len / 1_000_000
}

fn remove(dir: &Path) -> Result<()> {
    if dir.exists() {
        fs::remove_dir_all(dir)?;
    }
    Ok(())
}

async fn leader(client: &Client) -> Result<u32> {
    let mut found = None;
    wait_for("a leader", async || {
        found = client
            .metaservers()
            .await?
            .into_iter()
            .find(|member| member.leads);
        Ok(found.is_some())
    })
    .await?;
    Ok(found.context("no metaserver leads")?.id.0)
}

/// Returns when the cluster has acknowledged a change.
async fn change(client: &Client) -> Result<()> {
    let path = format!("/probe-{:x}", rand::random::<u64>());
    client.mkdir(path.as_bytes(), 0o755).await?;
    Ok(())
}

impl Run {
    pub(super) async fn step(&mut self, step: Step) -> Result<()> {
        match step {
            Step::Generate => self.generate().await,
            Step::Memory => self.under_load(&MEMBERS, Run::memory).await,
            Step::Restart => self.under_load(&MEMBERS, Run::restart).await,
            Step::Failover => self.under_load(&MEMBERS, Run::failover).await,
            Step::Rebuild => self.under_load(&MEMBERS, Run::rebuild).await,
            Step::Checkpoint => {
                self.destroy(REBUILT)?;
                self.under_load(&MEMBERS[..2], Run::checkpoint).await?;
                // The checkpoint lacks the writes that were made meanwhile.
                self.progress.ledger.pop();
                Ok(())
            }
            Step::Restore => self.restore().await,
        }
    }

    async fn under_load(
        &mut self,
        members: &[u32],
        work: impl AsyncFnOnce(&mut Run, &Client) -> Result<()>,
    ) -> Result<()> {
        self.start(members)?;
        let client = self.site.client().await?;
        self.catch_up(&client).await?;
        let load = Load::start(client.clone(), self.progress.files).await?;
        Box::pin(work(self, &client)).await?;
        let written = load.stop().await?;
        written.verify(&client).await?;
        let peak = self.servers()?.iter().map(|usage| usage.peak_memory).max();
        println!(
            "  {} writes verified, the slowest took {:.1?}; the largest server peaked at {} MB",
            written.count,
            written.longest,
            megabytes(peak.unwrap_or(0))
        );
        self.progress.ledger.push(written);
        Ok(client.close().await?)
    }

    fn start(&mut self, members: &[u32]) -> Result<()> {
        let running = self.site.running();
        members
            .iter()
            .filter(|id| !running.contains(id))
            .try_for_each(|id| self.site.start_metaserver(*id))
    }

    fn kill_all(&mut self) {
        for id in self.site.running() {
            self.site.kill_metaserver(id);
        }
    }

    fn destroy(&mut self, id: u32) -> Result<()> {
        self.site.kill_metaserver(id);
        remove(&state_dir(&self.site, id))
    }

    /// Waits until all running members may vote, and have applied as much as any had at the previous poll.
    async fn catch_up(&self, client: &Client) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT + Duration::from_micros(20 * self.progress.files);
        let mut goal = Some(u64::MAX);
        while Instant::now() < deadline {
            let members = client.metaservers().await?.into_iter();
            let ready = members
                .filter_map(|member| member.standing)
                .filter(|standing| !standing.is_new);
            let applied: Vec<_> = ready.map(|standing| standing.applied).collect();
            if applied.iter().filter(|applied| **applied >= goal).count() == self.servers()?.len() {
                return Ok(());
            }
            goal = applied.into_iter().max().unwrap_or(goal);
            sleep(POLL_EVERY).await;
        }
        bail!("a metaserver has not caught up")
    }

    async fn verify(&self, client: &Client) -> Result<()> {
        for written in &self.progress.ledger {
            written.verify(client).await?;
        }
        look_up(client, self.progress.files, 2_000).await?;
        let count: u64 = self
            .progress
            .ledger
            .iter()
            .map(|written| written.count)
            .sum();
        println!("  it serves the generated files, and all {count} writes of the earlier steps");
        Ok(())
    }

    async fn generate(&mut self) -> Result<()> {
        self.start(&MEMBERS)?;
        let client = self.site.client().await?;
        change(&client).await?;
        self.catch_up(&client).await?;
        client.close().await?;
        self.kill_all();
        let len = Box::pin(seed::seed(&self.site, self.progress.files)).await?;
        println!(
            "  the state has {} MB, {} bytes per file",
            megabytes(len),
            len / self.progress.files
        );
        Ok(())
    }

    async fn memory(&mut self, client: &Client) -> Result<()> {
        let (files, mut sizes) = (self.progress.files, Vec::<u64>::new());
        let lookups = ROUND_LOOKUPS.min(files / 200);
        for round in 1..=ROUNDS_MAX {
            look_up(client, files, lookups).await?;
            let server = self.site.metaserver(leader(client).await?)?;
            let (memory, open) = (
                server.usage()?.memory,
                fs::read_dir(format!("/proc/{}/fd", server.pid()))?.count(),
            );
            println!(
                "  after {} lookups the leader has {} MB and {open} open files",
                round as u64 * lookups,
                megabytes(memory)
            );
            sizes.push(memory);
            if sizes
                .iter()
                .nth_back(LEVEL_ROUNDS)
                .is_some_and(|before| before.abs_diff(memory) < memory / 50)
            {
                return Ok(());
            }
        }
        bail!("the leader's memory does not level off")
    }

    async fn restart(&mut self, client: &Client) -> Result<()> {
        self.kill_all();
        let began = Instant::now();
        self.start(&MEMBERS)?;
        change(client).await?;
        let cpu = self
            .servers()?
            .iter()
            .map(|usage| usage.cpu)
            .max()
            .unwrap_or_default();
        println!(
            "  all were killed, and served {:.1?} after their start, with up to {cpu:.1?} of CPU each",
            began.elapsed()
        );
        Ok(())
    }

    async fn failover(&mut self, client: &Client) -> Result<()> {
        let (old, began) = (leader(client).await?, Instant::now());
        self.site.kill_metaserver(old);
        change(client).await?;
        println!(
            "  the leader was killed, and another served after {:.1?}",
            began.elapsed()
        );
        self.start(&MEMBERS)?;
        self.catch_up(client).await
    }

    async fn rebuild(&mut self, client: &Client) -> Result<()> {
        self.destroy(REBUILT)?;
        let began = Instant::now();
        self.start(&MEMBERS)?;
        self.catch_up(client).await?;
        let usage = self.site.metaserver(REBUILT)?.usage()?;
        println!(
            "  an emptied member caught up after {:.1?}, with {:.1?} of CPU and {} MB",
            began.elapsed(),
            usage.cpu,
            megabytes(usage.peak_memory)
        );
        // A transfer fails if another member wins the election.
        wait_for("the rebuilt member to lead", async || {
            Ok(client.transfer_leader(Some(ServerId(REBUILT))).await == Ok(ServerId(REBUILT)))
        })
        .await?;
        self.verify(client).await
    }

    fn checkpoints(&self) -> PathBuf {
        self.site.dir().join("checkpoints")
    }

    async fn checkpoint(&mut self, _: &Client) -> Result<()> {
        let (dir, files) = (self.checkpoints(), self.progress.files);
        remove(&dir)?;
        self.measure(
            self.site
                .quarry()
                .args(["metaserver", "checkpoint"])
                .arg(&dir),
        )
        .await?;
        let len = fs::read_dir(&dir)?
            .next()
            .context("no checkpoint was written")??
            .metadata()?
            .len();
        println!(
            "  the checkpoint has {} MB, {:.1} bytes per file",
            megabytes(len),
            len as f64 / files as f64
        );
        // The allowance is for the records of an empty cluster, and for the load's files.
        ensure!(
            len <= files * CHECKPOINT_LEN_PER_FILE_MAX + 100_000,
            "the checkpoint is too large"
        );
        Ok(())
    }

    async fn restore(&mut self) -> Result<()> {
        self.kill_all();
        MEMBERS.into_iter().try_for_each(|id| self.destroy(id))?;
        let out = self.site.dir().join(format!("metaserver-{RESTORED}"));
        remove(&out)?;
        let mut command = self.site.quarry();
        command.args([
            "metaserver",
            "restore",
            "--address",
            self.progress.address.as_str(),
            "--out",
        ]);
        self.measure(command.arg(out).arg(self.checkpoints()))
            .await?;
        self.start(&[RESTORED])?;
        let client = self.site.client().await?;
        change(&client).await?;
        self.verify(&client).await
    }

    /// Runs a command to its end, and prints its use of resources at the last poll.
    async fn measure(&self, command: &mut Command) -> Result<()> {
        let (log, began) = (self.site.dir().join("commands.log"), Instant::now());
        let (mut process, mut usage) = (Process::spawn(command, &log)?, Usage::default());
        let status = loop {
            // A process that has just ended shows no usage.
            usage = process.usage().unwrap_or(usage);
            match process.try_wait()? {
                Some(status) => break status,
                None => sleep(POLL_EVERY).await,
            }
        };
        ensure!(
            status.success(),
            "the command failed ({status}): {}",
            fs::read_to_string(&log)?
        );
        println!(
            "  the command took {:.1?}, with {:.1?} of CPU and {} MB",
            began.elapsed(),
            usage.cpu,
            megabytes(usage.peak_memory)
        );
        Ok(())
    }
}
