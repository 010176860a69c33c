//! The checks after the last fault.

use crate::{Thrasher, admin, faults};
use anyhow::{Context, Result, ensure};
use quarry_tests::drill::Drill;
use quarry_tests::run::ok;
use std::process::Command;
use std::time::Duration;

/// The overhead allowed per disk: indexes, directories and segments that are too small to compact.
const SLACK_PER_DISK: u64 = 12 << 20;

/// The usage of all disks, without their trash.
#[derive(Clone, Copy, Debug)]
pub struct Stored {
    /// As the dataservers report them.
    replicas: u64,
    /// As the file systems report them.
    bytes: u64,
}

impl Stored {
    pub fn measure(drill: &Drill) -> Result<Stored> {
        // The count arrives with the next heartbeat.
        std::thread::sleep(Duration::from_secs(2));
        let servers = drill.status()?.servers;
        let disks = servers.iter().flat_map(|server| &server.disks);
        let replicas = disks.map(|disk| disk.report.chunks).sum();
        let directories = faults::drives(drill)?
            .into_iter()
            .map(|drive| drive.join("disk"));
        let output = ok(Command::new("du")
            .args(["-scB1", "--exclude=trash"])
            .args(directories))?;
        let output = String::from_utf8(output.stdout)?;
        let bytes = output
            .split_whitespace()
            .nth_back(1)
            .context("no total")?
            .parse()?;
        Ok(Stored { replicas, bytes })
    }
}

impl Thrasher<'_> {
    /// `baseline` is from before the workers started.
    pub fn check_the_end(&self, baseline: Stored) -> Result<()> {
        let drill = &*self.drill;
        for reply in self.workers.ask("verify")? {
            drill.say(&reply);
        }
        drill.wait_until_clean()?;
        admin::run(drill, "fsck --deep")?;
        let converted = admin::json(drill, "convert status")?;
        drill.say(&format!(
            "{} bytes are erasure-coded",
            converted["converted_bytes"]
        ));

        self.workers.ask("clear")?;
        admin::run(drill, "rm -r /tree /outside /held")?;
        admin::run(drill, "undelete purge /tree /race /outside /held")?;
        let slack = SLACK_PER_DISK * faults::drives(drill)?.len() as u64;
        admin::eventually(|| {
            let now = Stored::measure(drill)?;
            ensure!(
                now.replicas <= baseline.replicas && now.bytes <= baseline.bytes + slack,
                "dead space has not returned: {now:?}, and {baseline:?} at the start"
            );
            drill.say(&format!("{now:?}, and {baseline:?} at the start"));
            Ok(())
        })?;
        admin::eventually(|| {
            let status = admin::json(drill, "status")?;
            ensure!(
                status["healthy"] == true,
                "problems remain: {}",
                status["problems"]
            );
            Ok(())
        })?;
        admin::run(drill, "fsck")
    }
}
