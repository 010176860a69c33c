//! The loss of all metaservers, followed by the steps of `docs/runbooks/lost-metadata.md`.

use crate::{Thrasher, admin};
use anyhow::{Result, ensure};
use quarry_tests::drill;
use quarry_tests::run::{ok, quarry};
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

/// Waits until the next whole second since the epoch is in the past, and returns it.
fn pass_a_whole_second() -> Result<Duration> {
    let second = Duration::from_secs(UNIX_EPOCH.elapsed()?.as_secs() + 1);
    std::thread::sleep(second.saturating_sub(UNIX_EPOCH.elapsed()?) + Duration::from_millis(10));
    Ok(second)
}

impl Thrasher<'_> {
    pub fn restore(&mut self) -> Result<()> {
        self.standby.verify(self.drill)?;
        let holder = self
            .workers
            .start_another(self.drill, self.shape, "holder")?;
        holder.ask("open")?;
        // The users, the access keys and the holder's files must be older than what a restore may lose.
        self.sleep(5.0..7.0);
        // Only a restore to a given time is certain to take back the holder's writes.
        let until = match drill::seed()? % 4 {
            0 => None,
            _ => Some(pass_a_whole_second()?),
        };
        holder.ask("write")?;
        let drill = &mut *self.drill;
        let metaservers = drill.metaservers();
        let lost_at = until.unwrap_or(UNIX_EPOCH.elapsed()?).as_secs_f64();
        drill.cluster.kill_all(&metaservers)?;
        // The workers are in the middle of calls and cannot be asked. They look for this file after each call.
        let notice = drill.local().join("lost-at.new");
        fs::write(&notice, lost_at.to_string())?;
        fs::rename(&notice, notice.with_extension(""))?;
        for server in &metaservers {
            let folder = drill.cluster.folder(server);
            let mut log = admin::log(drill, &format!("former-{server}"))?;
            io::copy(&mut fs::File::open(folder.join("log"))?, &mut log)?;
            fs::remove_dir_all(folder)?;
        }
        drill.say("all metaservers are destroyed");

        let first = &metaservers[0];
        ok(drill
            .hosts
            .on(first, &quarry())
            .args([
                "metaserver",
                "restore",
                "--address",
                &drill.hosts.address(first)?,
                "--out",
            ])
            .args([
                drill.cluster.folder(first),
                drill.local().join("checkpoints"),
            ])
            .args(until.map(|time| format!("--until=@{}", time.as_secs()))))?;
        drill.cluster.start(first)?;
        let report = admin::json(drill, "metaserver restore-status --wait")?;
        ensure!(report["lost_file_count"] == 0, "files are lost: {report}");
        holder.ask(if until.is_some() { "check taken_back" } else { "check" })?;
        drill.say("all that was open has failed");
        for reply in self.workers.ask("restored")? {
            drill.say(&reply);
        }
        admin::eventually(|| admin::run(drill, "metaserver confirm-restore"))?;

        for server in &metaservers[1..] {
            let (address, folder) = (drill.hosts.address(server)?, drill.cluster.folder(server));
            admin::run(
                drill,
                &format!("metaserver add {address} --out {}", folder.display()),
            )?;
            drill.cluster.start(server)?;
            drill.cluster.wait_until_all_vote()?;
        }
        let members = drill.metaserver_status()?;
        let ids: Vec<String> = members.iter().map(|member| member.id.to_string()).collect();
        (1..self.shape.shards).try_for_each(|shard| {
            admin::run(drill, &format!("shard move {shard} --on {}", ids.join(",")))
        })?;
        self.standby.follow_restore(drill)
    }
}
