//! The gateways and mounts. `tests/thrasher/interfaces.py` has the same addresses and paths.

use crate::admin;
use crate::shape::USERS;
use anyhow::{Context, Result};
use quarry_tests::cluster::start_and_wait;
use quarry_tests::drill::Drill;
use quarry_tests::mounts::Mount;
use quarry_tests::run::wait_until;
use rustix::process::{Pid, Signal, kill_process};
use std::process::Child;

/// The directory and the option of each mount.
pub const MOUNTS: [(&str, &str); 4] = [
    ("mount", "allow_other"),
    ("writeback", "allow_other,writeback"),
    ("strict", "allow_other,strict"),
    ("user", "defaults"),
];

/// The length of a day in lifecycle rules.
pub const DAY_SECONDS: &str = "6";

/// The processes, which are killed when this is dropped.
#[derive(Default)]
pub struct Frontends {
    gateways: Vec<Child>,
    mounts: Vec<Mount>,
}

fn user_of(mount: &str) -> &'static str {
    if mount == "user" { "anna" } else { "root" }
}

impl Frontends {
    pub fn start(drill: &Drill) -> Result<Frontends> {
        let command = |name: &str, user: &str, words: &str| {
            let mut command = admin::command(drill, user, words);
            command
                .env("QUARRY_LOG", "info,quarry_client::meta::invalidation=debug")
                .env("QUARRY_TEST_EAGER_ADOPTION", "1")
                .env("QUARRY_TEST_DAY_SECONDS", DAY_SECONDS)
                .stderr(admin::log(drill, name)?);
            anyhow::Ok(command)
        };
        let hdfs = "gateway hdfs --listen 127.0.0.1:8020 --simple 127.0.0.0/8 --simple-user cleo";
        let mut gateways = vec![
            command("s3", "gateway", "gateway s3 --listen 127.0.0.1:9000")?,
            command("hdfs", "gateway", hdfs)?,
        ];
        for (user, _) in USERS {
            gateways.push(command(
                "nbd",
                user,
                &format!("gateway nbd --listen unix:{user}.sock"),
            )?);
        }
        let mut started = Frontends::default();
        for gateway in &mut gateways {
            started.gateways.push(start_and_wait(gateway)?);
        }
        for (name, option) in MOUNTS {
            let mount = command(name, user_of(name), &format!("mount -o {option}"))?;
            started
                .mounts
                .push(Mount::new(mount, &drill.local().join(name))?);
        }
        Ok(started)
    }

    /// Hands a mount to a new process.
    pub fn take_over(drill: &Drill, name: &str) -> Result<()> {
        drill.say(&format!("takeover of {name}"));
        let words = format!("mount --takeover {name}");
        quarry_tests::run::ok(&mut admin::command(drill, user_of(name), &words)).map(drop)
    }

    /// The name and the process id of the S3 gateway, the HDFS gateway and one NBD gateway.
    pub fn gateway_pids(&self) -> Vec<(String, u32)> {
        let names = ["s3", "hdfs", "nbd"].map(String::from).into_iter();
        names.zip(self.gateways.iter().map(Child::id)).collect()
    }

    /// Kills the process that serves a mount, and waits until its successor answers.
    pub fn crash(&self, drill: &Drill, name: &str) -> Result<()> {
        drill.say(&format!("SIGKILL of the process that serves {name}"));
        let killed = self.signal(name, Signal::KILL)?;
        wait_until("the mount works again", || {
            Ok(self.server(name).is_ok_and(|server| server != killed)
                && rustix::fs::statvfs(drill.local().join(name)).is_ok())
        })?;
        Frontends::acknowledge_losses(drill, name)
    }

    /// Lets the users of a mount go on after a fault that may lose their unsynced data.
    pub fn acknowledge_losses(drill: &Drill, name: &str) -> Result<()> {
        // This waits until each queued change is committed or known to be lost.
        std::fs::File::open(drill.local().join(name))?
            .sync_all()
            .ok();
        let words = format!("mount --acknowledge-loss {name}");
        quarry_tests::run::ok(&mut admin::command(drill, user_of(name), &words)).map(drop)
    }

    /// Signals the process that serves a mount, and returns its id.
    pub fn signal(&self, name: &str, signal: Signal) -> Result<Pid> {
        let server = self.server(name)?;
        kill_process(server, signal)?;
        Ok(server)
    }

    fn server(&self, name: &str) -> Result<Pid> {
        Pid::from_raw(self.mount_pid(name)?.try_into()?).context("no process")
    }

    /// The id of the process that serves a mount.
    pub fn mount_pid(&self, name: &str) -> Result<u32> {
        let mount = self
            .mounts
            .iter()
            .find(|mount| mount.path().ends_with(name));
        mount.and_then(Mount::pid).context("no such mount")
    }
}

impl Drop for Frontends {
    fn drop(&mut self) {
        // A process may have died by itself.
        for mount in self.mounts.drain(..) {
            mount.kill().ok();
        }
        for gateway in &mut self.gateways {
            gateway.kill().ok();
            gateway.wait().ok();
        }
    }
}
