//! Clusters and admins come back after their certificates have expired or were revoked.

use super::*;
use quarry_tests::cluster::{Dev, start_and_wait};

const ISSUE: &str = "cert issue --authority cluster/metaserver-1/authority.pem";

#[test]
fn a_cluster_that_was_off_for_a_year_is_revived() -> Result<()> {
    let mut cluster = Cluster::start(1)?;
    cluster.processes.kill_all(&cluster.servers)?;
    cluster.set_day(370)?;

    cluster.processes.start("metaserver-1")?;
    let remedy = ["expired", "quarry cert issue --dataserver 1"];
    fails(cluster.processes.command("dataserver-1"), &remedy)?;
    let remedy = ["expired 5 days ago", "quarry cert issue --user root"];
    fails(cluster.quarry("ls /"), &remedy)?;
    let status: Value =
        serde_json::from_slice(&fails(cluster.quarry("--json cert status"), &remedy)?)?;
    ensure!(
        status["own"]["state"] == "expired" && status["servers"].is_null(),
        "{status:#}"
    );

    cluster.run(&format!("{ISSUE} --user root --out cluster/client.toml"))?;
    for id in [1, 2] {
        let out = format!("cluster/dataserver-{id}/identity.pem");
        cluster.run(&format!("{ISSUE} --dataserver {id} --out {out}"))?;
    }
    cluster
        .processes
        .start_several(&["dataserver-1", "dataserver-2"])?;
    ensure!(cluster.run("cat /data")? == DATA);
    cluster.run("put data /new")?;
    wait_until("no warning is left", || Ok(cluster.warnings()?.is_empty()))
}

#[test]
fn running_dataservers_pick_up_reissued_identities() -> Result<()> {
    let mut cluster = Cluster::start(1)?;
    // Without a leader the dataservers cannot renew, and afterwards they cannot connect.
    cluster.processes.kill("metaserver-1")?;
    cluster.set_day(100)?;
    cluster.processes.start("metaserver-1")?;
    for id in [1, 2] {
        cluster.run(&format!(
            "{ISSUE} --out cluster/dataserver-{id}/identity.pem"
        ))?;
    }
    wait_until("the cluster is healthy", || {
        Ok(cluster.json("status")?["healthy"] == true)
    })?;
    cluster.run("put data /new")?;
    ensure!(cluster.run("cat /new")? == DATA);
    Ok(())
}

#[test]
fn an_admin_who_is_locked_out_gets_back_in_and_so_does_the_mount() -> Result<()> {
    let cluster = Cluster::start(1)?;
    cluster.run("user add ann --admin --out ann.toml")?;
    let mount = cluster.mount("ann")?;
    fs::write(mount.at("before"), DATA)?;

    fs::remove_file(cluster.processes.client_file())?;
    let config = "--config cluster/metaserver-1/metaserver.toml";
    cluster.run(&format!(
        "cert issue {config} --user root --out cluster/client.toml"
    ))?;
    cluster.run("user revoke ann")?;
    fails(cluster.quarry("--cluster ann.toml ls /"), &["revoked"])?;
    let status = cluster.json("cert status")?;
    ensure!(status["users"][0]["state"] == "revoked", "{status:#}");

    cluster.run(&format!("{ISSUE} --out ann.toml"))?;
    cluster.run("--cluster ann.toml user add bob")?;
    wait_until("the mount writes again", || {
        let written = fs::write(mount.at("after"), DATA);
        Ok(written.is_ok() && cluster.run("cat /after").is_ok_and(|data| data == DATA))
    })?;
    mount.end()
}

#[test]
fn a_development_cluster_starts_after_two_years_and_keeps_its_files_valid() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut dev = Dev::start(&scratch.path().join("dev"), 1)?;
    dev.ok(["mkdir", "/old"])?;
    dev.stop()?;
    let clock = FalseClock::new(&scratch.path().join("clock"))?;
    let set_day = |day: u32| clock.set((day * DAY).as_secs() as i64);
    set_day(730)?;
    let mut command = dev.quarry(["dev", "--dir"]);
    let mut process = start_and_wait(command.arg(dev.dir()).envs(clock.variables()))?;
    let checked = (|| {
        set_day(1100)?;
        let files = [dev.client_file(), dev.dir().join("xdg/quarry/client.toml")];
        wait_until("all files are renewed", || {
            let servers = ["meta-1", "dataserver-1"].map(|name| of_server(&dev.dir().join(name)));
            let all = servers
                .into_iter()
                .chain(files.iter().map(|file| of_client(file)));
            let (all, now) = (
                all.collect::<Result<Vec<_>>>()?,
                SystemTime::now() + 1100 * DAY,
            );
            Ok(all.iter().all(|one| now < one.renew_at()))
        })?;
        ok(dev.quarry(["stat", "/old"]).envs(clock.variables())).map(drop)
    })();
    process.kill()?;
    process.wait()?;
    checked
}
