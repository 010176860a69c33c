//! A running cluster outlives its certificates without an operator.

use super::*;
use std::fs::{File, TryLockError};
use std::os::unix::fs::FileExt;

/// A mount with a file that stays open and locked.
struct Workload {
    file: File,
    rounds: u64,
    mount: Mount,
}

impl Workload {
    fn start(cluster: &Cluster) -> Result<Workload> {
        let mount = cluster.mount("mount")?;
        let file = File::create_new(mount.at("open"))?;
        file.lock()?;
        Ok(Workload {
            file,
            rounds: 0,
            mount,
        })
    }

    /// Appends to the open file, writes a new one and reads the first.
    fn round(&mut self) -> Result<()> {
        self.file
            .write_all_at(&DATA, self.rounds * DATA.len() as u64)?;
        self.file.sync_all()?;
        self.rounds += 1;
        fs::write(self.mount.at(self.rounds.to_string()), DATA)?;
        ensure!(fs::read(self.mount.at("data"))? == DATA);
        Ok(())
    }

    /// Checks through a new mount, from the file that the first one has kept up to date, that nothing was lost.
    fn verify(self, cluster: &Cluster) -> Result<()> {
        fs::copy(cluster.at("mount.toml"), cluster.at("second.toml"))?;
        let second = cluster.mount("second")?;
        let locked = File::open(second.at("open"))?.try_lock();
        ensure!(
            matches!(locked, Err(TryLockError::WouldBlock)),
            "the lock was lost"
        );
        ensure!(fs::read(second.at("open"))? == DATA.repeat(self.rounds as usize));
        for round in 1..=self.rounds {
            ensure!(fs::read(second.at(round.to_string()))? == DATA);
        }
        drop(self.file);
        second.end()?;
        self.mount.end()
    }
}

#[test]
fn a_cluster_with_a_mount_serves_through_day_400_untouched() -> Result<()> {
    let mut cluster = Cluster::start(1)?;
    let mut workload = Workload::start(&cluster)?;
    for day in (40..=400).step_by(40) {
        cluster.set_day(day)?;
        workload.round().with_context(|| format!("day {day}"))?;
        cluster.wait_for_renewals(&["mount.toml"])?;
        // A new process, so every handshake is new. It also renews the admin's file.
        ensure!(cluster.run("cat /data")? == DATA);
    }
    wait_until("no warning is left", || Ok(cluster.warnings()?.is_empty()))?;
    let status = cluster.json("cert status")?;
    let servers = status["servers"].as_array().context("a list of servers")?;
    let others = [&status["authority"], &status["own"], &status["users"][0]];
    ensure!(servers.len() == 3, "{status:#}");
    ensure!(
        servers
            .iter()
            .chain(others)
            .all(|one| one["state"] == "valid"),
        "{status:#}"
    );

    // The servers start from their renewed files, and the mount reconnects with its renewed certificate.
    cluster.processes.kill_all(&cluster.servers)?;
    cluster.processes.start_several(&cluster.servers)?;
    workload.round()?;
    workload.verify(&cluster)
}

#[test]
fn certificates_that_expire_during_a_step_are_renewed_over_open_connections() -> Result<()> {
    let mut cluster = Cluster::start(1)?;
    let mut workload = Workload::start(&cluster)?;
    workload.round()?;
    cluster.set_day(400)?;
    cluster.wait_for_renewals(&["mount.toml"])?;
    workload.round()?;
    workload.verify(&cluster)
}

#[test]
fn status_warns_about_a_server_that_does_not_renew() -> Result<()> {
    let mut cluster = Cluster::start(1)?;
    cluster.processes.stop("dataserver-2")?;
    // A new leader has never seen that server, and knows its certificate only from the state.
    cluster.processes.stop("metaserver-1")?;
    cluster.processes.start("metaserver-1")?;
    cluster.set_day(59)?;
    ensure!(cluster.warnings()?.is_empty());
    cluster.set_day(61)?;
    wait_until("only the stopped server is reported", || {
        let expected = "the certificate of dataserver 2 expires in 28 days";
        Ok(matches!(&cluster.warnings()?[..], [only] if only.starts_with(expected)))
    })?;
    let text = String::from_utf8(cluster.run("cert status")?)?;
    ensure!(
        text.contains("28 days, not renewed (not responding)"),
        "{text}"
    );
    cluster.processes.start("dataserver-2")?;
    wait_until("it has renewed", || Ok(cluster.warnings()?.is_empty()))
}

#[test]
fn a_revoked_dataserver_is_neither_renewed_nor_warned_about() -> Result<()> {
    let mut cluster = Cluster::start(1)?;
    let revoked = cluster.processes.folder("dataserver-2");
    let before = of_server(&revoked)?;
    cluster.run("server revoke dataserver 2 --force")?;
    cluster.servers.pop();
    cluster.set_day(70)?;
    cluster.wait_for_renewals(&[])?;
    let status = cluster.json("cert status")?;
    ensure!(status["servers"][2]["state"] == "revoked", "{status:#}");
    wait_until("no expiry is reported", || {
        Ok(cluster
            .warnings()?
            .iter()
            .all(|line| !line.contains("expires")))
    })?;
    ensure!(of_server(&revoked)? == before);
    Ok(())
}

mod long {
    use super::*;

    #[test]
    fn three_metaservers_serve_through_day_400_while_leaders_are_killed() -> Result<()> {
        let mut cluster = Cluster::start(3)?;
        let mut workload = Workload::start(&cluster)?;
        for day in (2..=400).step_by(2) {
            cluster.set_day(day)?;
            workload.round().with_context(|| format!("day {day}"))?;
            // The first kills coincide with the renewals of all servers.
            if day.is_multiple_of(60) {
                let leader = format!("metaserver-{}", cluster.json("status")?["leader"]);
                cluster.processes.kill(&leader)?;
                workload
                    .round()
                    .with_context(|| format!("day {day}, after the kill"))?;
                cluster.processes.start(&leader)?;
            }
            // The clock outruns any renewal, so it pauses shortly before a certificate would expire.
            wait_until("every certificate has a week left", || {
                let next_week = cluster.now() + 7 * DAY;
                Ok(cluster
                    .stored()?
                    .iter()
                    .all(|one| next_week < one.not_after))
            })?;
        }
        cluster.wait_for_renewals(&["mount.toml"])?;
        workload.verify(&cluster)
    }
}
