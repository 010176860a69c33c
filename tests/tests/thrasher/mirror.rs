//! A mirror of the tree, in a second cluster on the clients' host.

use crate::{Thrasher, admin};
use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::start_and_wait;
use quarry_tests::drill::{Drill, Fault};
use quarry_tests::mounts::Mount;
use quarry_tests::processes::CLIENTS;
use quarry_tests::run::ok;
use std::collections::BTreeSet;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};

const ADMIN: &str = "standby/client";
const RUN: &str = "mirror run /tree /tree --from root.toml --keep 1000";

/// The mirror's group, by which the packet filter tells it from the other clients.
const GROUP: u32 = 4242;

/// A process that is killed when this is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

pub struct Standby {
    mirror: Option<Process>,
    _cluster: Process,
    verified: BTreeSet<String>,
}

fn run(drill: &Drill, user: &str, words: &str) -> Result<()> {
    ok(&mut admin::command(drill, user, words)).map(drop)
}

fn snapshots(drill: &Drill, user: &str) -> Result<BTreeSet<String>> {
    let listed = ok(&mut admin::command(drill, user, "snapshot list /tree"))?;
    let listed = String::from_utf8(listed.stdout)?;
    Ok(listed
        .split_whitespace()
        .filter(|word| word.starts_with("mirror-"))
        .map(Into::into)
        .collect())
}

impl Standby {
    pub fn start(drill: &Drill) -> Result<Standby> {
        let mut dev = admin::command(
            drill,
            ADMIN,
            "dev --dir standby --dataservers 1 --shards 2 --processes --no-dashboard",
        );
        dev.env("XDG_CONFIG_HOME", drill.local().join("standby-config"))
            .stderr(admin::log(drill, "standby")?);
        Ok(Standby {
            mirror: None,
            _cluster: Process(start_and_wait(&mut dev)?),
            verified: BTreeSet::new(),
        })
    }

    /// Kills the mirror, and holds the source's snapshots so that the next run leaves them for the comparison.
    fn kill(&mut self, drill: &Drill) -> Result<()> {
        if self.mirror.take().is_some() {
            // Its last request may still be waiting to take a snapshot. These wait for the same locks.
            run(drill, "root", "snapshot create /tree barrier")?;
            run(drill, "root", "snapshot delete /tree barrier")?;
        }
        let all = snapshots(drill, "root")?;
        all.difference(&self.verified)
            .try_for_each(|name| run(drill, "root", &format!("snapshot hold /tree {name}")))
    }

    fn restart(&mut self, drill: &Drill, flags: &[&str]) -> Result<()> {
        self.kill(drill)?;
        let mut mirror = admin::command(drill, ADMIN, RUN);
        mirror
            .args(flags)
            .gid(GROUP)
            .stdout(admin::log(drill, "mirror")?)
            .stderr(admin::log(drill, "mirror")?);
        self.mirror = Some(Process(mirror.spawn()?));
        Ok(())
    }

    /// Starts a slow round, unless one is running. It may fail.
    pub fn keep_running(&mut self, drill: &Drill) -> Result<()> {
        match self.mirror.as_mut().map(|mirror| mirror.0.try_wait()) {
            Some(Ok(None)) => Ok(()),
            _ => self.restart(drill, &["--bwlimit=1M"]),
        }
    }

    fn complete_a_round(&mut self, drill: &Drill) -> Result<()> {
        self.kill(drill)?;
        run(drill, ADMIN, RUN)
    }

    /// Completes a round, and compares every new snapshot with its source. `mirror verify` must agree.
    pub fn verify(&mut self, drill: &Drill) -> Result<()> {
        self.complete_a_round(drill)?;
        self.kill(drill)?;
        let mount = |user, name| {
            Mount::new(
                admin::command(drill, user, "mount"),
                &drill.local().join(name),
            )
        };
        let _mounts = [mount("root", "mirrored")?, mount(ADMIN, "mirror")?];
        let all = snapshots(drill, ADMIN)?;
        ensure!(all != self.verified, "the standby has no new snapshot");
        for name in all.difference(&self.verified) {
            // The attribute that holds an ETag names the inode.
            let output = ok(Command::new("rsync")
                .args([
                    "-niaHAXc",
                    "--delete",
                    "--modify-window=-1",
                    "-f-x user.s3.object",
                    "-f-x system.*",
                ])
                .args(["mirrored", "mirror"].map(|mount| format!("{mount}/tree/.snapshot/{name}/")))
                .current_dir(drill.local()))?;
            ensure!(
                output.stdout.is_empty(),
                "{name} differs: {}",
                String::from_utf8_lossy(&output.stdout)
            );
            drill.say(&format!("{name} equals its source"));
        }
        run(drill, ADMIN, "mirror verify /tree --from root.toml --deep")?;
        drill.say("mirror verify agrees");
        for name in snapshots(drill, "root")?.difference(&self.verified) {
            run(
                drill,
                "root",
                &format!("snapshot hold /tree {name} --release"),
            )?;
        }
        self.verified = all;
        Ok(())
    }

    pub fn follow_restore(&mut self, drill: &Drill) -> Result<()> {
        let refusal = admin::command(drill, ADMIN, RUN).output()?;
        ensure!(
            String::from_utf8_lossy(&refusal.stderr).contains("was restored"),
            "{refusal:?}"
        );
        run(drill, ADMIN, &format!("{RUN} --resync")).context("resync")
    }
}

impl Thrasher<'_> {
    /// Gives a directory the rounds to leave, return and change. The next `verify` compares their snapshots.
    pub fn cross_the_border(&mut self) -> Result<()> {
        self.standby.complete_a_round(self.drill)?;
        for _ in 0..2 {
            self.border.ask("cross")?;
            self.standby.complete_a_round(self.drill)?;
        }
        Ok(())
    }

    /// `tests/thrasher/failover.py` has the steps of the runbook, which begins by stopping the clients.
    pub fn fail_over_and_back(&mut self) -> Result<()> {
        let drill = &*self.drill;
        let operator = self.workers.start_another(drill, self.shape, "failover")?;
        operator.ask("prepare")?;
        self.workers.ask("pause")?;
        self.standby.verify(drill)?;
        for step in ["fail_over", "fail_back", "check"] {
            drill.say(step);
            operator.ask(step)?;
        }
        // The standby was the source of these, and the primary's copies are gone.
        let reversed = &snapshots(drill, ADMIN)? - &snapshots(drill, "root")?;
        self.standby.verified.extend(reversed);
        self.workers.ask("resume").map(drop)
    }

    /// Kills both leaders, the link and the mirror during its rounds.
    pub fn fail_the_mirror(&mut self) -> Result<()> {
        self.drill.say("round: the mirror");
        self.standby.restart(self.drill, &["--bwlimit=200K"])?;
        self.sleep(0.2..1.0);
        let leader = Fault::Killed(vec![self.drill.leader()?.0]);
        run(self.drill, ADMIN, "dev kill --dir standby meta-1")?;
        self.workers.announce_hidden_fault()?;
        self.inject_for(&leader, 0.5..2.0)?;
        run(self.drill, ADMIN, "dev start --dir standby meta-1")?;
        self.workers.ask("progress")?;

        self.standby.keep_running(self.drill)?;
        self.sleep(0.2..1.0);
        let nft =
            |drill: &Drill, rules: &str| ok(drill.hosts.on(CLIENTS, "nft".as_ref()).arg(rules));
        let rule = format!("meta skgid {GROUP} oifname wire drop");
        nft(
            self.drill,
            &format!(
                "table ip mirror {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}"
            ),
        )?;
        self.sleep(1.0..4.0);
        nft(self.drill, "delete table ip mirror")?;

        for _ in 0..3 {
            self.sleep(0.05..0.8);
            self.standby.restart(self.drill, &[])?;
        }
        Ok(())
    }
}
