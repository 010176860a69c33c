//! The soak: some processes run through all rounds, and must not leak memory, descriptors, threads or metadata.

use crate::frontends::Frontends;
use crate::rounds::Round;
use crate::{Thrasher, admin};
use anyhow::{Context, Result, ensure};
use quarry_tests::drill::{Drill, Fault};
use quarry_tests::run::ok;
use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

/// The mounts that are never restarted.
const MOUNTS: [&str; 2] = ["mount", "writeback"];

/// The growth that counts as level, beyond a tenth: caches and write buffers fill and empty.
const SLACK: [(&str, u64); 3] = [("MiB", 24), ("descriptors", 24), ("threads", 8)];

/// The metadata that may stay without a file, such as the rows of split placement groups and rotated keys.
const METADATA_SLACK: u64 = 256 << 10;

/// One value for each entry of [`SLACK`].
type Usage = [u64; 3];

pub struct Soak {
    /// A metaserver and a dataserver, which are paused instead of killed.
    servers: [String; 2],
    processes: BTreeMap<String, Process>,
    initial_metadata: u64,
}

struct Process {
    pid: u32,
    /// The usage after each round.
    samples: Vec<Usage>,
}

impl Soak {
    /// Starts a soak if `QUARRY_THRASH_SOAK` is set.
    pub fn start(drill: &Drill, frontends: &Frontends) -> Result<Option<Soak>> {
        if std::env::var_os("QUARRY_THRASH_SOAK").is_none() {
            return Ok(None);
        }
        let servers = [drill.metaservers().remove(0), drill.dataservers().remove(0)];
        let mut pids = frontends.gateway_pids();
        for server in &servers {
            pids.push((server.clone(), drill.cluster.pid(server)?));
        }
        for mount in MOUNTS {
            pids.push((mount.to_owned(), frontends.mount_pid(mount)?));
        }
        let watch = |(name, pid)| {
            let samples = Vec::new();
            (name, Process { pid, samples })
        };
        Ok(Some(Soak {
            servers,
            processes: pids.into_iter().map(watch).collect(),
            initial_metadata: metadata_len(drill)?,
        }))
    }

    /// Records the usage of each process. Fails if one has ended.
    pub fn sample(&mut self, drill: &Drill) -> Result<()> {
        let mut line = "usage:".to_owned();
        for (name, process) in &mut self.processes {
            let usage = usage(process.pid).with_context(|| format!("{name} has ended"))?;
            line.push_str(&format!(" {name} {usage:?}"));
            process.samples.push(usage);
        }
        drill.say(&line);
        Ok(())
    }

    /// Checks the run, after its files have been purged.
    pub fn check(&self, drill: &Drill) -> Result<()> {
        let mut growing = Vec::new();
        for (name, process) in &self.processes {
            for (index, (resource, slack)) in SLACK.into_iter().enumerate() {
                let values = Vec::from_iter(process.samples.iter().map(|usage| usage[index]));
                let medians = medians_of_thirds(&values)?;
                let line = format!("{name}: {medians:?} {resource} in the thirds of the soak");
                drill.say(&line);
                growing.extend((!is_level(medians, slack)).then_some(line));
            }
        }
        admin::eventually(|| {
            let now = metadata_len(drill)?;
            let initial = self.initial_metadata;
            let line = format!("a checkpoint has {now} bytes, and had {initial} at the start");
            ensure!(now <= initial + METADATA_SLACK, line);
            drill.say(&line);
            Ok(())
        })?;
        ensure!(growing.is_empty(), "usage still grows: {growing:#?}");
        Ok(())
    }
}

impl Thrasher<'_> {
    /// Whether a server or mount must not be restarted.
    pub fn spares(&self, name: &str) -> bool {
        let is_watched = |soak: &Soak| soak.processes.contains_key(name);
        self.soak.as_ref().is_some_and(is_watched)
    }

    /// Whether a round can spare those processes.
    pub fn can_play(&self, round: Round) -> bool {
        let restarts_all = matches!(round, Round::PowerCut | Round::Frontends | Round::Restore);
        self.soak.is_none() || !restarts_all
    }

    /// Turns a kill that includes a spared server into a pause.
    pub fn soften(&self, fault: &Fault) -> Fault {
        match (fault, &self.soak) {
            (Fault::Killed(names), Some(soak))
                if soak.servers.iter().any(|server| names.contains(server)) =>
            {
                Fault::Paused(names.clone())
            }
            _ => fault.clone(),
        }
    }
}

fn usage(pid: u32) -> Result<Usage> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let field = |name: &str| {
        let value = status.lines().find_map(|line| line.strip_prefix(name));
        let value = value.with_context(|| format!("no {name}"))?;
        anyhow::Ok(value.trim().trim_end_matches(" kB").parse::<u64>()?)
    };
    let memory_kib = field("RssAnon:")? + field("RssShmem:")? + field("VmSwap:")?;
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64;
    Ok([memory_kib >> 10, descriptors, field("Threads:")?])
}

/// The length of a checkpoint. Unlike a database's files, it does not depend on compactions.
fn metadata_len(drill: &Drill) -> Result<u64> {
    let dir = drill.local().join("measured");
    let words = "metaserver checkpoint measured --no-encryption";
    ok(&mut admin::command(drill, "root", words))?;
    let output = ok(Command::new("du").arg("-sb").arg(&dir))?;
    fs::remove_dir_all(&dir)?;
    let output = String::from_utf8(output.stdout)?;
    let total = output.split_whitespace().next().context("no total")?;
    Ok(total.parse()?)
}

fn medians_of_thirds(values: &[u64]) -> Result<[u64; 3]> {
    let len = values.len();
    ensure!(len >= 3, "the soak was too short to judge");
    Ok([0, 1, 2].map(|third| {
        let mut part = values[third * len / 3..(third + 1) * len / 3].to_vec();
        part.sort_unstable();
        part[part.len() / 2]
    }))
}

/// The first third is the warm-up.
fn is_level([_, middle, last]: [u64; 3], slack: u64) -> bool {
    last <= middle + middle / 10 + slack
}

#[test]
fn a_leak_is_told_from_a_warm_up_and_from_spikes() {
    let judge = |usage: fn(u64) -> u64| {
        let values = Vec::from_iter((0..300).map(usage));
        is_level(medians_of_thirds(&values).unwrap(), 8)
    };
    assert!(judge(|round| 20 + round.min(100)));
    assert!(judge(|round| if round % 7 == 0 { round } else { 20 }));
    assert!(!judge(|round| 20 + round / 4));
}
