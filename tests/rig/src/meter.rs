//! Measures the cost of a step, from the metaservers' metrics and from `/proc`.

use crate::process::Usage;
use crate::site::{Site, wait_for};
use anyhow::Result;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Instant;

const REQUESTS: &str = "quarry_metaserver_request_duration_seconds_count{";

/// The counters of one metaserver process.
#[derive(Default)]
struct Counters {
    requests: BTreeMap<String, u64>,
    /// The usage before and after the scrape, whose own cost belongs to no step.
    before: Usage,
    after: Usage,
}

/// All counters at one time.
pub struct Sample {
    pub leader: u32,
    leader_pid: u32,
    at: Instant,
    by_pid: BTreeMap<u32, Counters>,
    loopback_bytes: u64,
    rig: Usage,
}

impl Sample {
    /// Waits until all running metaservers answer and one of them leads.
    pub async fn take(site: &Site) -> Result<Sample> {
        let (mut by_pid, mut leader) = (BTreeMap::new(), 0);
        wait_for("a leader", async || {
            leader = 0;
            for id in site.running() {
                let process = site.metaserver(id)?;
                let before = process.usage()?;
                let Ok(text) = site.metrics(id) else {
                    return Ok(false);
                };
                if text
                    .lines()
                    .any(|line| line.starts_with("quarry_raft_is_leader{") && line.ends_with(" 1"))
                {
                    leader = id;
                }
                let mut requests = BTreeMap::new();
                for (op, count) in text.lines().filter_map(request_count) {
                    *requests.entry(op.to_owned()).or_default() += count;
                }
                by_pid.insert(
                    process.pid(),
                    Counters {
                        requests,
                        before,
                        after: process.usage()?,
                    },
                );
            }
            Ok(leader != 0)
        })
        .await?;
        Ok(Sample {
            leader,
            leader_pid: site.metaserver(leader)?.pid(),
            at: Instant::now(),
            by_pid,
            loopback_bytes: loopback_bytes()?,
            rig: Usage::of(std::process::id())?,
        })
    }

    /// The cost since `earlier`, for the metaserver that leads now.
    pub fn since(&self, earlier: &Sample) -> Cost {
        let (now, new_process) = (&self.by_pid[&self.leader_pid], Counters::default());
        let then = earlier.by_pid.get(&self.leader_pid).unwrap_or(&new_process);
        let mut requests_by_op = now.requests.clone();
        requests_by_op.retain(|op, count| {
            *count -= then.requests.get(op).unwrap_or(&0);
            *count > 0
        });
        Cost {
            seconds: (self.at - earlier.at).as_secs_f64(),
            requests: requests_by_op.values().sum(),
            requests_by_op,
            loopback_bytes: self.loopback_bytes - earlier.loopback_bytes,
            leader_cpu: now.before.cpu.saturating_sub(then.after.cpu).as_secs_f64(),
            leader_memory: now.before.memory,
            leader_peak_memory: now.before.peak_memory,
            rig_cpu: self.rig.cpu.saturating_sub(earlier.rig.cpu).as_secs_f64(),
            rig_memory: self.rig.memory,
            ..Cost::default()
        }
    }
}

fn request_count(line: &str) -> Option<(&str, u64)> {
    let (labels, count) = line.strip_prefix(REQUESTS)?.split_once("} ")?;
    let op = labels.split_once("op=\"")?.1.split_once('"')?.0;
    // A line that does not parse is not a count.
    Some((op, count.parse().ok()?))
}

fn loopback_bytes() -> Result<u64> {
    let devices = std::fs::read_to_string("/proc/net/dev")?;
    let counters = devices
        .lines()
        .find_map(|line| line.trim_start().strip_prefix("lo:"));
    let bytes = counters.and_then(|counters| counters.split_whitespace().next());
    Ok(bytes.unwrap_or("0").parse()?)
}

/// The cost of a step. CPU times are in seconds, and memory is in bytes.
#[derive(Default, serde::Serialize)]
pub struct Cost {
    pub step: &'static str,
    pub seconds: f64,
    pub epochs: u64,
    pub requests: u64,
    pub requests_by_op: BTreeMap<String, u64>,
    /// Between the hollow dataservers and the metaservers.
    pub host_bytes: u64,
    /// All traffic in the network namespace, with Raft and the clients.
    pub loopback_bytes: u64,
    pub leader_cpu: f64,
    /// Without what an idle leader uses in the same time, if that was measured.
    pub leader_cpu_net: Option<f64>,
    pub leader_memory: u64,
    pub leader_peak_memory: u64,
    pub rig_cpu: f64,
    pub rig_memory: u64,
    /// The figures that only this step has.
    pub details: BTreeMap<&'static str, u64>,
}

impl Cost {
    pub const HEADER: &str = "step                 s  epochs  requests  hosts MB    all MB   CPU s   net s  RSS MB  peak MB  rig CPU s  rig MB";
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mb = |bytes: u64| bytes as f64 / 1e6;
        let net = self
            .leader_cpu_net
            .map_or("-".to_owned(), |net| format!("{net:.2}"));
        write!(
            f,
            "{:16}{:6.1}{:8}{:10}",
            self.step, self.seconds, self.epochs, self.requests
        )?;
        write!(
            f,
            "{:10.2}{:10.2}",
            mb(self.host_bytes),
            mb(self.loopback_bytes)
        )?;
        write!(f, "{:8.2}{net:>8}", self.leader_cpu)?;
        write!(
            f,
            "{:8.0}{:9.0}",
            mb(self.leader_memory),
            mb(self.leader_peak_memory)
        )?;
        write!(f, "{:11.1}{:8.0}\n   ", self.rig_cpu, mb(self.rig_memory))?;
        for (op, count) in &self.requests_by_op {
            write!(f, " {op}={count}")?;
        }
        for (name, value) in &self.details {
            write!(f, "\n    {name}: {value}")?;
        }
        Ok(())
    }
}
