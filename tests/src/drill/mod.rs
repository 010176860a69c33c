//! Runs a drill: a cluster of processes in separate network namespaces, a load, faults during the load, and a final
//! check of everything that was acknowledged.
//!
//! `QUARRY_DRILL_SEED` chooses the seed, and `QUARRY_DRILLS=long` enables all fault shapes and durations.
//! `scripts/drills.sh` sets both.

mod drives;
mod fault;
mod status;

pub use drives::{Disks, fill};
pub use fault::{Fault, Injected};

use crate::hosts::Hosts;
use crate::load::{Figures, Kind, Load, Plan};
use crate::power::LoopDisk;
use crate::processes::{CLIENTS, Net, Processes};
use crate::run::quarry;
use anyhow::{Context, Result, bail, ensure};
use drives::Drives;
use quarry_client::ClientFile;
use quarry_common::telemetry;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The longest stall allowed while the cluster should be available, or after it has become so. A failover takes less
/// than 3 s, and a failed write finds other members within seconds. The rest allows for a busy machine.
pub const GAP_MAX: Duration = Duration::from_secs(30);

/// A slower operation is printed.
const SLOW: Duration = Duration::from_secs(5);

/// The length of the system disk; the image is sparse.
const DISK_LEN: u64 = 24 << 30;

/// With the default grace period, the garbage from hours of load would fill the disk.
const DOOM_GRACE_SECONDS: &str = "20";

/// The hosts for dataservers that a drill adds.
const SPARE_HOSTS: usize = 3;

/// The initial cluster and load of a drill.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// The drill's name, for the summary.
    pub name: &'static str,
    /// The number of metaservers.
    pub metaservers: usize,
    /// The number of dataservers.
    pub dataservers: usize,
    /// The load.
    pub plan: Plan,
    /// Settings of all servers, by their environment variables.
    pub settings: &'static [(&'static str, &'static str)],
}

/// A running drill.
pub struct Drill {
    /// The servers.
    pub cluster: Processes<'static>,
    /// The load.
    pub load: Load,
    /// The hosts of the servers and of the load.
    pub hosts: Arc<Hosts>,
    /// The system disk of all servers.
    disk: LoopDisk,
    drives: Drives,
    disks: Disks,
    /// The seeded source of the drill's choices.
    pub random: SmallRng,
    /// See [`is_long`].
    pub is_long: bool,
    setup: Setup,
    seed: u64,
    begun: Instant,
    longest: BTreeMap<Kind, Duration>,
    /// The directory of the disk's image, which must be dropped last.
    _scratch: tempfile::TempDir,
}

/// Runs a drill: starts the cluster and the load, calls `body`, stops the load and verifies the data.
///
/// # Errors
/// The first failure, after the ends of the servers' logs were printed.
pub fn run(setup: Setup, body: impl FnOnce(&mut Drill) -> Result<()>) -> Result<()> {
    run_with(quarry(), Disks::default(), setup, body)
}

/// Like [`run`], on a cluster with these disks that `program` creates and starts.
///
/// # Errors
/// As [`run`].
pub fn run_with(
    program: PathBuf,
    disks: Disks,
    setup: Setup,
    body: impl FnOnce(&mut Drill) -> Result<()>,
) -> Result<()> {
    // Drills measure time, and each needs the whole machine.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _one = ONE_AT_A_TIME.lock();
    let seed = seed()?;
    // The logs of the load's clients are optional.
    if std::env::var_os(telemetry::LOG_VARIABLE).is_some() {
        telemetry::init(false);
    }
    let Setup { name, .. } = setup;
    println!("{name}: seed {seed} (QUARRY_DRILL_SEED={seed} scripts/drills.sh {name})");
    let mut drill = Drill::start(program, disks, setup, seed)?;
    let done = body(&mut drill).and_then(|()| drill.finish());
    if done.is_err() {
        eprintln!("{}", drill.logs());
    }
    done
}

impl Drill {
    fn start(program: PathBuf, disks: Disks, setup: Setup, seed: u64) -> Result<Drill> {
        let begun = Instant::now();
        let scratch = tempfile::tempdir()?;
        let servers = |role: &str, count| {
            (1..=count)
                .map(|number| format!("{role}-{number}"))
                .collect()
        };
        let metaservers: Vec<String> = servers("metaserver", setup.metaservers);
        let dataservers: Vec<String> = servers("dataserver", setup.dataservers);
        let with_spares: Vec<String> = servers("dataserver", setup.dataservers + SPARE_HOSTS);
        let names = metaservers.iter().chain(&with_spares).map(String::as_str);
        let hosts = Arc::new(Hosts::new(names.chain([CLIENTS]))?);
        let disk = LoopDisk::new(scratch.path(), "disk", DISK_LEN)?;
        let at = |servers: &[String], port: u16| -> Result<Vec<String>> {
            let address = |server: &String| Ok(format!("{}:{port}", hosts.address(server)?));
            servers.iter().map(address).collect()
        };
        let mut drives = Drives::new(scratch.path(), disks);
        let mut cluster = Processes::open(&disk.path().join("cluster"), Net::Hosts(hosts.clone()));
        cluster.set_program(program);
        let names: Vec<String> = servers("disk", disks.count());
        let flags: Vec<&str> = names.iter().flat_map(|name| ["--disk", name]).collect();
        cluster.create(&at(&metaservers, 7410)?, &at(&dataservers, 7420)?, &flags)?;
        if disks != Disks::OneDirectory {
            for server in &dataservers {
                for name in &names {
                    drives.install(&cluster.folder(server).join(name))?;
                }
            }
        }
        cluster.keep_logs();
        cluster.set("QUARRY_CACHE_MIB", "32");
        cluster.set("QUARRY_DOOM_GRACE_SECONDS", DOOM_GRACE_SECONDS);
        if !is_long() {
            // A drill fails the same disk repeatedly, and would spend most of its time waiting for it.
            cluster.set("QUARRY_FLAP_WAIT_SECONDS", "1");
        }
        for (variable, value) in setup.settings {
            cluster.set(variable, value);
        }
        cluster.start_several(&metaservers)?;
        cluster.start_several(&dataservers)?;
        if let Ok(setting) = std::env::var("QUARRY_DRILL_READ_ENCRYPTION") {
            cluster.ok(["cluster", "read-encryption", &setting])?;
        }
        let local = scratch.path().join("local");
        fs::create_dir(&local)?;
        let file = ClientFile::load(&cluster.client_file())?;
        let load = Load::start(hosts.file(CLIENTS), file, seed, setup.plan, &local)?;
        let drill = Drill {
            cluster,
            load,
            hosts,
            disk,
            drives,
            disks,
            random: SmallRng::seed_from_u64(seed),
            is_long: is_long(),
            setup,
            seed,
            begun,
            longest: BTreeMap::new(),
            _scratch: scratch,
        };
        drill.say(&format!(
            "{} metaservers, {} dataservers, {} clients",
            setup.metaservers,
            setup.dataservers,
            setup.plan.clients()
        ));
        drill.load.wait_for_progress(3, GAP_MAX)?;
        Ok(drill)
    }

    /// Prints a line with the time since the start.
    pub fn say(&self, line: &str) {
        println!("  {:6.1} s  {line}", self.begun.elapsed().as_secs_f64());
    }

    /// The names of all metaservers.
    pub fn metaservers(&self) -> Vec<String> {
        (1..=self.setup.metaservers)
            .map(|number| format!("metaserver-{number}"))
            .collect()
    }

    /// The names of all dataservers.
    pub fn dataservers(&self) -> Vec<String> {
        (1..=self.setup.dataservers)
            .map(|number| format!("dataserver-{number}"))
            .collect()
    }

    /// Starts a new dataserver with this many disks on a host of its own, and returns its name.
    pub fn add_dataserver(&mut self, disks: usize) -> Result<String> {
        let server = format!("dataserver-{}", self.setup.dataservers + 1);
        let folder = self.cluster.folder(&server);
        fs::create_dir(&folder)?;
        let token = self.cluster.ok(["cluster", "join-token"])?.stdout;
        let mut args = vec![format!("--join={}", String::from_utf8(token)?.trim())];
        for number in 1..=disks {
            let disk = folder.join(format!("disk-{number}"));
            self.install_drive(&disk)?;
            args.push(format!("--disk={}", disk.display()));
        }
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        self.cluster.start_with(&server, &args)?;
        self.setup.dataservers += 1;
        Ok(server)
    }

    /// The directories of the disks that one of the first dataservers started with.
    pub fn disks_of(&self, server: &str) -> Vec<PathBuf> {
        let disk = |number| self.cluster.folder(server).join(format!("disk-{number}"));
        (1..=self.disks.count()).map(disk).collect()
    }

    /// Adds or replaces the drive behind the directory `disk`.
    pub fn install_drive(&mut self, disk: &Path) -> Result<()> {
        self.drives.install(disk)
    }

    /// A local directory for the drill's own files.
    pub fn local(&self) -> PathBuf {
        self._scratch.path().join("local")
    }

    /// Injects a fault and logs it.
    pub fn inject(&mut self, fault: &Fault) -> Result<Injected> {
        self.say(&fault.to_string());
        fault.inject(&mut self.cluster, &self.hosts)
    }

    /// Heals a fault and logs the evidence of its effect.
    pub fn heal(&mut self, fault: &Fault, injected: Injected) -> Result<()> {
        let proof = injected.heal(&mut self.cluster, &self.hosts)?;
        self.say(&format!("healed: {fault}: {proof}"));
        Ok(())
    }

    /// Pauses a client in the middle of its work. Fails if it had already finished.
    pub fn pause_client(&self, client: &mut Child, lasting: Duration) -> Result<()> {
        let pid = Pid::from_child(client);
        kill_process(pid, Signal::STOP)?;
        std::thread::sleep(lasting);
        let ended = client.try_wait()?;
        ensure!(
            ended.is_none(),
            "the client was over before it was stopped: {ended:?}"
        );
        ensure!(
            fault::state(client.id()) == Some('T'),
            "the client was not stopped"
        );
        kill_process(pid, Signal::CONT)?;
        self.say(&format!("a client was in state T for {lasting:?}"));
        Ok(())
    }

    /// Injects a fault for `lasting`. The cluster must serve during it and afterwards.
    pub fn strike(&mut self, fault: &Fault, lasting: Duration) -> Result<()> {
        self.strike_and(fault, |_| {
            std::thread::sleep(lasting);
            Ok(GAP_MAX)
        })
    }

    /// Injects a fault while `during` runs, which returns the longest stall allowed.
    pub fn strike_and(
        &mut self,
        fault: &Fault,
        during: impl FnOnce(&mut Drill) -> Result<Duration>,
    ) -> Result<()> {
        self.load.begin_period();
        let injected = self.inject(fault)?;
        let gap_max = during(self)?;
        self.heal(fault, injected)?;
        self.load.wait_for_progress(3, GAP_MAX)?;
        self.end_period(gap_max)
    }

    /// Kills all servers and drops unsynced writes. Then starts all servers, including those that were down.
    pub fn cut_power(&mut self) -> Result<()> {
        let begun = Instant::now();
        self.load.begin_period();
        let running = self.cluster.running();
        self.cluster.kill_all(&running)?;
        // This fails unless an unsynced write was lost.
        self.drives.cut_power(&self.disk)?;
        self.say("power cut of everything: a file that was not synced is gone");
        self.cluster.start_several(&self.metaservers())?;
        self.cluster.start_several(&self.dataservers())?;
        let off = begun.elapsed();
        self.say(&format!("all is on again after {:.1} s", off.as_secs_f64()));
        self.load.wait_for_progress(3, GAP_MAX)?;
        self.end_period(off + GAP_MAX)
    }

    /// Returns the free space of all drives to this machine's disk.
    pub fn trim_drives(&self) -> Result<()> {
        self.drives.trim(&self.disk)
    }

    /// Prints the longest stalls, and fails if one exceeds `gap_max`.
    pub fn end_period(&mut self, gap_max: Duration) -> Result<()> {
        let figures = self.load.figures();
        let gap = |(kind, figures): (&Kind, &Figures)| {
            let (gap, slowest) = (figures.gap.as_secs_f64(), figures.slowest.as_secs_f64());
            format!("{kind:?} {gap:.1} ({slowest:.1})")
        };
        let gaps: Vec<String> = figures.iter().map(gap).collect();
        self.say(&format!(
            "longest gap (slowest operation), in s: {}",
            gaps.join(", ")
        ));
        for (kind, figures) in &figures {
            if figures.slowest > SLOW {
                let (took, what) = (figures.slowest.as_secs_f64(), &figures.slowest_what);
                self.say(&format!("{what} took {took:.1} s"));
            }
            let longest = self.longest.entry(*kind).or_default();
            *longest = (*longest).max(figures.gap);
            ensure!(
                figures.gap <= gap_max,
                "{kind:?} stood still for {:.1} s",
                figures.gap.as_secs_f64()
            );
        }
        match self.load.failures().first() {
            Some(first) => bail!("{first}"),
            None => Ok(()),
        }
    }

    /// The ends of the servers' logs.
    fn logs(&self) -> String {
        let servers = self.metaservers().into_iter().chain(self.dataservers());
        let logs: Vec<String> = servers
            .map(|server| self.cluster.end_of_log(&server))
            .collect();
        logs.join("\n")
    }

    fn finish(&mut self) -> Result<()> {
        let report = self.load.finish()?;
        self.say(&format!("compared: {}", report.compared));
        for (kind, figures) in &report.figures {
            let Figures {
                done,
                again,
                unknown,
                ..
            } = figures;
            self.say(&format!(
                "{kind:?}: {done} acknowledged, {again} begun again, {unknown} unknown"
            ));
        }
        let done: u64 = report.figures.values().map(|figures| figures.done).sum();
        let gaps = self.longest.iter();
        let gaps: Vec<String> = gaps
            .map(|(kind, gap)| format!("{kind:?} {:.1}", gap.as_secs_f64()))
            .collect();
        // scripts/drills.sh builds its table from these lines.
        println!(
            "drill | {} | {} | {:.0} s | {done} operations | {} faults | {}",
            self.setup.name,
            self.seed,
            self.begun.elapsed().as_secs_f64(),
            report.faults.len(),
            gaps.join(", ")
        );
        let shown = &report.faults[..report.faults.len().min(20)];
        ensure!(
            shown.is_empty(),
            "{} faults: {shown:#?}",
            report.faults.len()
        );
        Ok(())
    }
}

/// Omits the scratch directory.
impl std::fmt::Debug for Drill {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Drill")
            .field("setup", &self.setup)
            .finish_non_exhaustive()
    }
}

/// The seed of this run.
pub fn seed() -> Result<u64> {
    std::env::var("QUARRY_DRILL_SEED").map_or(Ok(1), |seed| {
        seed.parse().context("QUARRY_DRILL_SEED is not a number")
    })
}

/// Whether to run all durations and fault shapes, rather than those that fit into a few minutes.
pub fn is_long() -> bool {
    std::env::var("QUARRY_DRILLS").is_ok_and(|which| which == "long")
}

/// The durations of pauses: one below and one above the time to detect a failure. A long drill adds one above every
/// timeout.
pub fn pauses() -> Vec<Duration> {
    let seconds: &[u64] = if is_long() { &[1, 10, 75] } else { &[1, 8] };
    seconds.iter().copied().map(Duration::from_secs).collect()
}
