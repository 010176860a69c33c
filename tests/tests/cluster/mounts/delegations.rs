//! Other clients access a tree that a write-back mount holds: recalls, failover, and a holder that hangs or dies.

use crate::mounts::mounted;
use anyhow::{Context, Result, ensure};
use quarry_common::wire::meta::delegation::RECALL_READ_WAIT;
use quarry_tests::cluster::Dev;
use quarry_tests::mounts::Mount;
use quarry_tests::run::wait_until;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::process::{Command, Output, Stdio};

/// The holder sends nothing by itself during a test.
const HOLDS: [&str; 2] = ["-o", "writeback=60"];

/// An inline file and one with a chunk.
const FILES: [(&str, &[u8]); 2] = [("small", b"text"), ("sub/large", &[7; 5_000])];

/// Creates a directory and [`FILES`] in it.
fn fill(dir: &Path) -> Result<()> {
    fs::create_dir(dir)?;
    fs::create_dir(dir.join("sub"))?;
    for (name, bytes) in FILES {
        fs::write(dir.join(name), bytes)?;
    }
    Ok(())
}

fn is_filled(dir: &Path) -> bool {
    let matches =
        |(name, bytes): (&str, &[u8])| fs::read(dir.join(name)).is_ok_and(|it| it == bytes);
    FILES.into_iter().all(matches)
}

fn signal(mount: &Mount, signal: Signal) -> Result<()> {
    let pid = mount.pid().and_then(|pid| Pid::from_raw(pid as i32));
    Ok(kill_process(pid.context("the mount runs")?, signal)?)
}

/// Starts the commands while a holder is stopped, and checks that they wait for it. Returns their outputs.
fn outputs_after_pause<const N: usize>(
    holder: &Mount,
    commands: [Command; N],
) -> Result<Vec<Output>> {
    signal(holder, Signal::STOP)?;
    let spawn = |mut command: Command| {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn()
    };
    let children: std::io::Result<Vec<_>> = commands.into_iter().map(spawn).collect();
    let mut children = children?;
    // Longer than the leader holds one attempt.
    std::thread::sleep(2 * RECALL_READ_WAIT);
    let have_waited = children
        .iter_mut()
        .all(|it| matches!(it.try_wait(), Ok(None)));
    signal(holder, Signal::CONT)?;
    ensure!(have_waited, "a command has passed over a live holder");
    let outputs = children.into_iter().map(|it| Ok(it.wait_with_output()?));
    outputs.collect()
}

fn has(output: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(output).contains(text)
}

/// Three metaservers and an ordinary mount. The fields are dropped in this order if a test fails.
struct Cluster {
    other: Mount,
    dev: Dev,
    scratch: tempfile::TempDir,
}

impl Cluster {
    fn start() -> Result<Cluster> {
        let scratch = tempfile::tempdir()?;
        let shape = ["--metaservers", "3", "--processes"];
        let dev = Dev::start_with(&scratch.path().join("cluster"), 1, &shape)?;
        let other = mounted(&dev, &scratch.path().join("other"), &[])?;
        Ok(Cluster {
            other,
            dev,
            scratch,
        })
    }

    /// A new write-back mount that has filled `dir`. A mount that was just recalled would not ask for a delegation.
    fn holder_of(&self, dir: &str) -> Result<Mount> {
        let holder = mounted(&self.dev, &self.scratch.path().join("holder"), &HOLDS)?;
        fill(&holder.at(dir))?;
        Ok(holder)
    }

    fn end(mut self) -> Result<()> {
        self.other.end()?;
        self.dev.stop()
    }
}

fn read(it: &Cluster) -> Result<()> {
    let holder = it.holder_of("read")?;
    let dir = it.other.at("read");
    ensure!(is_filled(&dir));
    fs::write(dir.join("small"), "changed")?;
    ensure!(fs::read(holder.at("read/small"))? == b"changed");
    holder.end()
}

fn snapshot(it: &Cluster) -> Result<()> {
    fs::create_dir(it.other.at("kept"))?;
    let holder = it.holder_of("kept/tree")?;
    it.dev.ok(["snapshot", "create", "/kept", "now"])?;
    ensure!(is_filled(&it.other.at("kept/.snapshot/now/tree")));
    holder.end()
}

fn rename_above(it: &Cluster) -> Result<()> {
    fs::create_dir(it.other.at("staging"))?;
    let holder = it.holder_of("staging/tree")?;
    fs::rename(it.other.at("staging"), it.other.at("final"))?;
    // The holder can add nothing after the rename.
    holder.kill()?;
    ensure!(is_filled(&it.other.at("final/tree")));
    Ok(())
}

fn frozen(it: &Cluster) -> Result<()> {
    fs::create_dir(it.other.at("frozen"))?;
    it.dev.ok(["snapshot", "create", "/frozen", "before"])?;
    let holder = it.holder_of("frozen/tree")?;
    let commands = [
        it.dev.quarry(["ls", "/frozen/tree"]),
        it.dev.quarry(["snapshot", "diff", "/frozen", "before"]),
        it.dev.quarry(["mkdir", "/frozen/tree/sub"]),
        it.dev.quarry(["snapshot", "create", "/frozen", "now"]),
    ];
    let said = outputs_after_pause(&holder, commands)?;
    ensure!(
        has(&said[0].stdout, "small") && has(&said[1].stdout, "small"),
        "{said:?}"
    );
    ensure!(has(&said[2].stderr, "exists"), "{said:?}");
    ensure!(is_filled(&it.other.at("frozen/.snapshot/now/tree")));
    holder.end()
}

fn failover(it: &Cluster) -> Result<()> {
    let holder = it.holder_of("failover")?;
    let members = it.dev.ok(["metaserver", "status", "--json"])?.stdout;
    let members: Vec<Value> = serde_json::from_slice(&members)?;
    let leader = members.iter().find(|one| one["leads"] == true);
    let leader = format!("meta-{}", leader.context("one leads")?["server"]);
    it.dev.dev(&["kill", &leader])?;
    fs::write(holder.at("failover/during"), "during")?;
    let made = fs::create_dir(it.other.at("failover/sub")).map_err(|error| error.kind());
    ensure!(made == Err(ErrorKind::AlreadyExists), "{made:?}");
    holder.end()?;
    ensure!(is_filled(&it.other.at("failover")));
    ensure!(fs::read(it.other.at("failover/during"))? == b"during");
    Ok(())
}

#[test]
fn other_clients_recall_a_tree_and_outlast_its_holder() -> Result<()> {
    let it = Cluster::start()?;
    read(&it).context("a read recalls a tree")?;
    snapshot(&it).context("a snapshot above a tree contains its closed files")?;
    rename_above(&it).context("a rename above a tree publishes all of it")?;
    frozen(&it).context("a frozen holder blocks changes, but not reads or snapshots")?;
    failover(&it).context("a delegation survives a failover")?;
    it.end()
}

mod long {
    use super::*;
    use quarry_tests::processes::Processes;
    use quarry_tests::releases::Release;

    fn start(dir: &Path, lease_seconds: &str) -> Result<Processes<'static>> {
        let mut servers = Processes::init(dir, &Processes::free_addresses(2)?, None)?;
        servers.start_with("metaserver-1", &["--session-lease-seconds", lease_seconds])?;
        servers.start("dataserver-1")?;
        Ok(servers)
    }

    fn holder(servers: &Processes<'_>, place: &Path) -> Result<Mount> {
        Mount::new(servers.quarry(["mount", HOLDS[0], HOLDS[1]]), place)
    }

    #[test]
    fn a_killed_holder_loses_only_what_was_not_synced_and_blocks_nobody_for_a_lease() -> Result<()>
    {
        let scratch = tempfile::tempdir()?;
        let servers = start(&scratch.path().join("servers"), "600")?;
        let holder = holder(&servers, &scratch.path().join("holder"))?;
        fill(&holder.at("tree"))?;
        fs::File::open(holder.at("tree"))?.sync_all()?;
        fill(&holder.at("tree/lost"))?;
        holder.kill()?;
        // The command gives up long before the lease expires.
        servers.ok(["mkdir", "/tree/lost"])?;
        for (name, bytes) in FILES {
            ensure!(servers.ok(["cat", &format!("/tree/{name}")])?.stdout == bytes);
        }
        servers.ok(["fsck"]).map(drop)
    }

    #[test]
    fn a_holder_that_wakes_after_its_lease_changes_nothing_and_reports_the_loss() -> Result<()> {
        let scratch = tempfile::tempdir()?;
        let servers = start(&scratch.path().join("servers"), "10")?;
        let holder = holder(&servers, &scratch.path().join("holder"))?;
        fill(&holder.at("tree"))?;
        signal(&holder, Signal::STOP)?;
        ensure!(servers.ok(["ls", "/tree"])?.stdout.is_empty());
        servers.ok(["mkdir", "/tree/small"])?;
        signal(&holder, Signal::CONT)?;
        wait_until("the holder shows the other client's directory", || {
            Ok(holder.at("tree/small").is_dir() && !holder.at("tree/sub").exists())
        })?;
        ensure!(holder.end().is_err(), "the loss was not reported");
        ensure!(
            servers
                .ok(["ls", "/tree"])?
                .stdout
                .trim_ascii()
                .starts_with(b"small")
        );
        ensure!(servers.ok(["stat", "/tree/sub"]).is_err());
        servers.ok(["fsck"]).map(drop)
    }

    #[test]
    fn clients_of_the_first_release_recall_a_tree_and_wait_for_it() -> Result<()> {
        let scratch = tempfile::tempdir()?;
        let servers = start(&scratch.path().join("servers"), "60")?;
        let program = Release::V0_1.binary()?;
        let old = |args: &[&str]| {
            let mut command = Command::new(&program);
            command.arg("--cluster").arg(servers.client_file());
            command.args(args);
            command
        };
        let mount = Mount::new(old(&["mount"]), &scratch.path().join("old"))?;
        let first = holder(&servers, &scratch.path().join("first"))?;
        fill(&first.at("read"))?;
        ensure!(is_filled(&mount.at("read")));
        first.end()?;

        let holder = holder(&servers, &scratch.path().join("holder"))?;
        fill(&holder.at("changed"))?;
        let said = outputs_after_pause(&holder, [old(&["ls", "/changed"])])?;
        ensure!(has(&said[0].stdout, "small"), "{said:?}");
        holder.end()?;

        let holder = self::holder(&servers, &scratch.path().join("holder"))?;
        fill(&holder.at("created"))?;
        signal(&holder, Signal::STOP)?;
        let dir = mount.at("created/sub");
        let mkdir = std::thread::spawn(move || fs::create_dir(dir).map_err(|error| error.kind()));
        // Longer than the leader holds one attempt.
        std::thread::sleep(4 * RECALL_READ_WAIT);
        let has_waited = !mkdir.is_finished();
        signal(&holder, Signal::CONT)?;
        let made = mkdir.join().expect("it returns errors");
        ensure!(
            has_waited && made == Err(ErrorKind::AlreadyExists),
            "{made:?}"
        );
        holder.end()?;
        ensure!(is_filled(&mount.at("created")));
        mount.end()
    }
}
