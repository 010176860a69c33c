//! Measures three real metaservers with a very large namespace. See `docs/internals/metadata/large-states.md`.

mod generate;
mod load;
mod seed;
mod steps;
mod tree;

use crate::process::Usage;
use crate::site::{Setup, Site, metaserver_address};
use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use quarry_metaserver_store::DiskSpace;
use serde::{Deserialize, Serialize};
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const MEMBERS: [u32; 3] = [1, 2, 3];

/// The file with a run's [`Progress`].
const PROGRESS: &str = "namespace.json";

/// The disk space for one file at the peak, when there are two copies of the state.
const PEAK_LEN_PER_FILE: u64 = 330;

#[derive(clap::Args)]
pub struct Args {
    /// The number of files, such as 20k or 100M
    #[arg(long, default_value = "1M", value_parser = parse_files)]
    files: u64,
    /// Continue in the directory of a run with --keep, after its last complete step
    #[arg(long, value_name = "DIR", conflicts_with = "files")]
    resume: Option<PathBuf>,
    /// Stop after this step
    #[arg(long, value_name = "STEP", default_value = "restore")]
    until: Step,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ValueEnum)]
enum Step {
    Generate,
    Memory,
    Restart,
    Failover,
    Rebuild,
    Checkpoint,
    Restore,
}

#[derive(Serialize, Deserialize)]
struct Progress {
    files: u64,
    /// The address of metaserver 1.
    address: String,
    done: Option<Step>,
    /// The writes from before the checkpoint.
    ledger: Vec<load::Written>,
}

struct Run {
    site: Site,
    progress: Progress,
}

fn parse_files(text: &str) -> Result<u64, String> {
    let number = text
        .to_lowercase()
        .replace(['_', ',', ' '], "")
        .replace('k', "e3")
        .replace('m', "e6");
    match number.parse::<f64>() {
        Ok(count) if (1.0..=1e10).contains(&count) => {
            Ok((count as u64).next_multiple_of(tree::BATCH_FILES))
        }
        _ => Err("expected a number from 1 to 10000M, such as 20k or 100M".into()),
    }
}

fn state_dir(site: &Site, id: u32) -> PathBuf {
    site.dir().join(format!("metaserver-{id}/state"))
}

pub async fn run(setup: &Setup, args: Args) -> Result<()> {
    let mut run = Run::open(setup, &args)?;
    println!("{} files", run.progress.files);
    for &step in Step::value_variants() {
        if Some(step) <= run.progress.done || step > args.until {
            continue;
        }
        println!("{step:?}");
        let (began, cpu) = (Instant::now(), run.cpu()?);
        Box::pin(run.step(step))
            .await
            .with_context(|| format!("the step {step:?} failed"))?;
        println!(
            "  took {:.1?}, and {:.1?} of CPU in all processes",
            began.elapsed(),
            run.cpu()?.saturating_sub(cpu)
        );
        run.progress.done = Some(step);
        fs::write(
            run.site.dir().join(PROGRESS),
            serde_json::to_vec(&run.progress)?,
        )?;
    }
    Ok(())
}

impl Run {
    fn open(setup: &Setup, args: &Args) -> Result<Run> {
        if let Some(dir) = &args.resume {
            let saved = fs::read(dir.join(PROGRESS))
                .with_context(|| format!("{} has no generated namespace", dir.display()))?;
            return Ok(Run {
                site: Site::reopen(setup, dir),
                progress: serde_json::from_slice(&saved)?,
            });
        }
        let site = Site::init(setup, MEMBERS.len() as u32, 3)?;
        let (needed, free) = (
            args.files * PEAK_LEN_PER_FILE,
            DiskSpace::of(site.dir())?.free,
        );
        ensure!(
            needed <= free,
            "the run needs {} MiB, but {} MiB are free: use fewer --files or another --dir",
            needed >> 20,
            free >> 20
        );
        let progress = Progress {
            files: args.files,
            address: metaserver_address(1).to_string(),
            done: None,
            ledger: Vec::new(),
        };
        Ok(Run { site, progress })
    }

    fn servers(&self) -> Result<Vec<Usage>> {
        self.site
            .running()
            .into_iter()
            .map(|id| self.site.metaserver(id)?.usage())
            .collect()
    }

    /// The CPU time of the rig and of all its children, running or ended.
    fn cpu(&self) -> Result<Duration> {
        let stat = fs::read_to_string("/proc/self/stat")?;
        let (_name, fields) = stat.rsplit_once(')').context("invalid process status")?;
        let ticks = fields
            .split_whitespace()
            .skip(11)
            .take(4)
            .map(str::parse::<u64>);
        let running: Duration = self.servers()?.iter().map(|usage| usage.cpu).sum();
        Ok(running + Duration::from_millis(10 * ticks.sum::<Result<u64, _>>()?))
    }
}
