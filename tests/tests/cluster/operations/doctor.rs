//! `quarry doctor` passes a healthy cluster, and names each fault that is injected into it.

use anyhow::{Context, Result, ensure};
use quarry_tests::clocks::FalseClock;
use quarry_tests::network::{Cable, SERVERS};
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::Processes;
use quarry_tests::run::{ok, wait_until};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::Command;

/// A check, its status, and a part of the line `SUBJECT: MESSAGE; REMEDY`.
type Expected<'a> = (&'a str, &'a str, &'a str);

/// A metaserver on port 7410 and dataservers on 7421 and 7422, across a cable from the clients.
struct Site<'a> {
    cluster: Processes<'a>,
    cable: &'a Cable,
    _disk: LoopDisk,
    scratch: tempfile::TempDir,
}

impl<'a> Site<'a> {
    fn start(cable: &'a Cable) -> Result<Site<'a>> {
        let scratch = tempfile::tempdir()?;
        let disk = LoopDisk::new(scratch.path(), "disk", 4 << 30)?;
        let addresses = [7410, 7421, 7422].map(|port| format!("{SERVERS}:{port}"));
        let mut cluster = Processes::init(&disk.path().join("cluster"), &addresses, Some(cable))?;
        cluster.start_all(2)?;
        Ok(Site {
            cluster,
            cable,
            _disk: disk,
            scratch,
        })
    }

    fn doctor(&self, args: &[&str]) -> Command {
        let mut command = self.cluster.quarry(["doctor", "--json"]);
        command.args(args);
        command
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.scratch.path().display())
    }

    /// Replaces the firewall rules for packets that arrive at the servers from the clients.
    fn filter(&self, rules: &[&str]) -> Result<()> {
        let rules: Vec<String> = rules
            .iter()
            .map(|rule| format!("iifname wire {rule}"))
            .collect();
        let ruleset = format!(
            "flush ruleset\ntable inet quarry {{ chain arriving {{ type filter hook input priority 0\n{}\n}}\n}}",
            rules.join("\n")
        );
        ok(self.cable.on_servers(Path::new("nft")).arg(ruleset)).map(drop)
    }
}

/// Repeats the command until one run has all the expected findings. Every run must have a remedy for each finding, and
/// an exit code that matches its problems.
fn expect(command: &mut Command, expected: &[Expected<'_>]) -> Result<()> {
    let mut report = Value::Null;
    let waited = wait_until("the findings appear", || {
        let output = command.output()?;
        report = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
        let findings = report["findings"].as_array().context("no findings")?;
        let has_problems = findings.iter().any(|one| one["status"] == "problem");
        ensure!(
            output.status.code() == Some(i32::from(has_problems)),
            "{output:?}"
        );
        let has_remedy = |one: &Value| one["remedy"].is_string() == (one["status"] != "ok");
        ensure!(findings.iter().all(has_remedy));
        let is_found = |(check, status, part): &Expected<'_>| {
            findings.iter().any(|one| {
                let [subject, message, remedy] =
                    ["subject", "message", "remedy"].map(|key| one[key].as_str().unwrap_or(""));
                let line = format!("{subject}: {message}; {remedy}");
                one["check"] == *check && one["status"] == *status && line.contains(*part)
            })
        };
        Ok(expected.iter().all(is_found))
    });
    waited.with_context(|| format!("expected {expected:?} in {report:#}"))
}

#[test]
fn faults_are_named_with_their_remedies() -> Result<()> {
    let cable = Cable::new()?;
    let mut site = Site::start(&cable)?;
    let healthy = [
        ("cluster", "ok", "metaserver 1 leads"),
        ("udp", "ok", "reached 3 servers"),
        ("tcp", "ok", "reached 2 dataservers"),
        ("path-mtu", "ok", "packets of 1500 bytes arrive"),
        ("clocks", "ok", "3 servers"),
        ("versions", "ok", ""),
        ("certificates", "ok", "3 servers"),
        ("checkpoints", "warning", "no checkpoints are scheduled"),
        ("backups", "ok", "no files"),
    ];
    expect(&mut site.doctor(&[]), &healthy)?;
    backups_are_reported_until_they_are_drilled(&site)?;

    let server = Pid::from_raw(site.cluster.pid("dataserver-1")? as i32).context("no pid")?;
    let (current, maximum) = (Some(1_000), Some(1_000));
    prlimit(Some(server), Resource::Nofile, Rlimit { current, maximum })?;
    site.filter(&[
        "tcp dport 7421 reject with tcp reset",
        "udp dport 7422 reject",
        "udp dport 7421 meta length > 1490 drop",
    ])?;
    let clock = FalseClock::new(&site.scratch.path().join("clock"))?;
    clock.set(5 * 3_600)?;
    let faults = [
        (
            "udp",
            "problem",
            "7422): its UDP port is closed, although the leader hears",
        ),
        ("tcp", "warning", "allow 7421/tcp"),
        (
            "path-mtu",
            "problem",
            "MTU is 1500, but packets above 1490 bytes",
        ),
        (
            "file-limits",
            "warning",
            "7421): it may open only 1,000 files",
        ),
        (
            "clocks",
            "problem",
            "this machine: its clock is 5 hours ahead",
        ),
    ];
    expect(site.doctor(&[]).envs(clock.variables()), &faults)?;

    site.cluster.kill("metaserver-1")?;
    let leaderless = [
        ("cluster", "problem", "unreachable"),
        (
            "udp",
            "problem",
            "7410): its UDP port is closed; start the server",
        ),
        ("clocks", "skipped", ""),
    ];
    expect(&mut site.doctor(&[]), &leaderless)?;
    ok(&mut site.doctor(&["--local"])).map(drop)
}

fn backups_are_reported_until_they_are_drilled(site: &Site<'_>) -> Result<()> {
    let (file, target) = (site.path("file"), site.path("repository"));
    fs::write(&file, "contents")?;
    site.cluster.ok(["mkdir", "/data"])?;
    site.cluster.ok(["put", &file, "/data"])?;
    expect(
        &mut site.doctor(&[]),
        &[("backups", "warning", "no schedule")],
    )?;
    let mut named = site.doctor(&["--backup", &target]);
    expect(&mut named, &[("backups", "problem", "no repository")])?;

    site.cluster.ok(["backup", "init", &target])?;
    site.cluster.ok(["backup", "create", "/data", &target])?;
    site.cluster.ok([
        "schedule", "add", "/data", "--every", "1d", "--backup", &target,
    ])?;
    expect(
        &mut site.doctor(&[]),
        &[("backups", "warning", "never drilled")],
    )?;
    site.cluster
        .ok(["backup", "drill", "--scratch", &site.path(""), &target])?;
    expect(&mut site.doctor(&[]), &[("backups", "ok", "was drilled")])
}

mod long {
    use super::*;

    #[test]
    fn silent_faults_are_told_apart() -> Result<()> {
        let cable = Cable::new()?;
        let mut site = Site::start(&cable)?;
        site.filter(&["udp dport 7422 drop", "tcp dport 7421 drop"])?;
        let firewall = [
            (
                "udp",
                "problem",
                "7422): no reply over UDP, although the leader hears",
            ),
            ("tcp", "warning", "no answer within"),
        ];
        expect(&mut site.doctor(&[]), &firewall)?;

        site.cluster.kill("dataserver-2")?;
        let down = [
            ("udp", "problem", "the leader does not hear from it either"),
            ("cluster", "problem", "quarry status"),
        ];
        expect(&mut site.doctor(&[]), &down)?;

        site.filter(&["meta length > 1280 drop"])?;
        let narrow = [(
            "path-mtu",
            "problem",
            "7410): the route's MTU is 1500, but packets above 1280",
        )];
        expect(&mut site.doctor(&[]), &narrow)
    }
}
