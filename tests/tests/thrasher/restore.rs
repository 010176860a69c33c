//! The loss of all metaservers, followed by the steps of `docs/runbooks/lost-metadata.md`.

use crate::{Thrasher, admin};
use anyhow::{Result, ensure};
use quarry_tests::run::{ok, quarry};
use std::time::UNIX_EPOCH;
use std::{fs, io};

impl Thrasher<'_> {
    pub fn restore(&mut self) -> Result<()> {
        self.standby.verify(self.drill)?;
        // The users and access keys must be older than what a restore may lose.
        self.sleep(5.0..7.0);
        // An operation that spanned the restore would act on a tree that its worker does not know yet.
        self.workers.ask("pause")?;
        let drill = &mut *self.drill;
        let metaservers = drill.metaservers();
        let lost_at = UNIX_EPOCH.elapsed()?.as_secs_f64();
        drill.cluster.kill_all(&metaservers)?;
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
            ]))?;
        drill.cluster.start(first)?;
        let report = admin::json(drill, "metaserver restore-status --wait")?;
        ensure!(report["lost_file_count"] == 0, "files are lost: {report}");
        for reply in self.workers.ask(&format!("restored {lost_at}"))? {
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
