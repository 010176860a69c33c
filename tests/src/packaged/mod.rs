//! A machine with the package's paths, users and services, on which runbooks run unchanged.
//!
//! Each script gets a mount namespace in which `/etc`, `/srv` and `/var/lib` are the machine's. A shell function stands in
//! for `systemctl`, and does not apply the units' sandboxing.

use crate::run::{ok, quarry};
use anyhow::Result;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const UNITS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/systemd");
const SERVICES: [&str; 2] = ["quarry-metaserver", "quarry-dataserver"];

/// A machine. Its services are killed when it is dropped.
#[derive(Debug)]
pub struct Machine {
    root: PathBuf,
}

impl Machine {
    /// Installs a new system in `root`, whose last component is the host name. Only `/srv` is kept of an earlier one.
    pub fn install(root: PathBuf, first_uid: u32) -> Result<Machine> {
        for dir in ["etc", "var/lib", "srv/bin"].map(|dir| root.join(dir)) {
            if dir.exists() {
                fs::remove_dir_all(&dir)?;
            }
            fs::create_dir_all(dir)?;
        }
        let (mut users, mut groups) = (String::new(), String::new());
        let declared = fs::read_to_string(format!("{UNITS}/sysusers.conf"))?;
        let names = declared
            .lines()
            .filter_map(|line| line.strip_prefix("u ")?.split(' ').next());
        for (name, id) in names.zip(first_uid..).chain([("root", 0)]) {
            users += &format!("{name}:x:{id}:{id}::/:/bin/false\n");
            groups += &format!("{name}:x:{id}:\n");
        }
        fs::write(root.join("etc/passwd"), users)?;
        fs::write(root.join("etc/group"), groups)?;
        fs::write(root.join("srv/bin/quarry"), "")?;
        Ok(Machine { root })
    }

    /// The command that runs a Bash script as root on this machine.
    pub fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "--uts", "bash", "-euo", "pipefail", "-c"])
            .arg(format!("{}{script}", include_str!("machine.sh")))
            .env_clear()
            .env("PATH", "/srv/bin:/usr/sbin:/usr/bin")
            .env("MACHINE", &self.root)
            .env("BINARY", quarry())
            .env("UNITS", UNITS);
        command
    }

    /// Starts the server in `folder` as the service of `role`, with its files where `quarry cluster install` puts them.
    pub fn deploy(&self, role: &str, folder: &Path) -> Result<()> {
        let script = format!(
            "install -d -o quarry-dataserver /srv/quarry/disk-1
             mkdir -p /var/lib/quarry
             cp -a \"$FOLDER\" /var/lib/quarry/{role}
             chown -R quarry-{role}: /var/lib/quarry/{role}
             systemctl start quarry-{role}"
        );
        ok(self.shell(&script).env("FOLDER", folder)).map(drop)
    }
}

impl Drop for Machine {
    /// Also prints the logs, which the test runner shows after a failure.
    fn drop(&mut self) {
        for service in SERVICES.map(|name| self.root.join(name)) {
            let read = |extension| {
                fs::read_to_string(service.with_extension(extension)).unwrap_or_default()
            };
            if let Some(pid) = read("pid").trim().parse().ok().and_then(Pid::from_raw) {
                kill_process(pid, Signal::KILL).ok();
                fs::remove_file(service.with_extension("pid")).ok();
            }
            let log = read("log");
            let lines: Vec<&str> = log.lines().collect();
            eprintln!(
                "== {}\n{}",
                service.display(),
                lines[lines.len().saturating_sub(15)..].join("\n")
            );
        }
    }
}
