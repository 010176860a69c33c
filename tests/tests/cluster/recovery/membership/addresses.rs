//! Metaservers, dataservers and clients find metaservers that their files do not name.

use super::{THREE, create, replace_in};
use anyhow::{Result, ensure};
use quarry_tests::processes::Processes;
use quarry_tests::run::{feed, wait_until};
use std::fs;

/// Changes the address in a metaserver's own configuration.
fn renumber(cluster: &Processes<'_>, index: usize, new: &str) -> Result<()> {
    let config = cluster.folder(THREE[index]).join("metaserver.toml");
    replace_in(config, &cluster.metaserver_addresses()[index], new)
}

#[test]
fn all_metaservers_move_and_the_shards_and_a_dataserver_follow() -> Result<()> {
    let mut cluster = create(3)?;
    cluster.start_metaservers()?;
    cluster.wait_until_all_vote()?;
    cluster.start("dataserver-1")?;
    cluster.run("shard add")?;
    cluster.run("mkdir --shard 1 /one")?;
    cluster.kill_all(&THREE)?;

    let new = Processes::free_addresses(3)?;
    let list = format!("1={},2={},3={}", new[0], new[1], new[2]);
    for (index, name) in THREE.into_iter().enumerate() {
        renumber(&cluster, index, &new[index])?;
        cluster.start_with(name, &["--metaservers", &list])?;
    }
    let status = cluster.quarry(["status"]).output()?;
    ensure!(
        !status.status.success() && format!("{status:?}").contains("the cluster is unreachable"),
        "{status:?}"
    );
    replace_in(
        cluster.client_file(),
        &cluster.metaserver_addresses()[0],
        &new[0],
    )?;
    wait_until("the dataserver has stored the new addresses", || {
        let stored = fs::read(cluster.path("dataserver-1/disk-1/metaservers"))?;
        Ok(new
            .iter()
            .all(|address| String::from_utf8_lossy(&stored).contains(address)))
    })?;

    // Its configuration still has the old ones.
    cluster.kill("dataserver-1")?;
    cluster.start("dataserver-1")?;
    let contents = "moved".repeat(10_000);
    feed(&mut cluster.quarry(["put", "-", "/one/file"]), &contents)?;
    ensure!(cluster.run("cat /one/file")? == contents);
    Ok(())
}

#[test]
fn metaservers_that_move_find_each_other_through_one_that_stays() -> Result<()> {
    let mut cluster = create(3)?;
    cluster.start_metaservers()?;
    cluster.wait_until_all_vote()?;
    cluster.run("shard add --on 1,2")?;
    cluster.kill_all(&THREE[..2])?;
    for (index, new) in Processes::free_addresses(2)?.iter().enumerate() {
        renumber(&cluster, index, new)?;
    }
    cluster.start_several(&THREE[..2])?;
    cluster.wait_until_all_vote()?;
    cluster.run("mkdir --shard 1 /one").map(drop)
}

#[test]
fn a_client_outlives_the_only_metaserver_in_its_unchanged_file() -> Result<()> {
    let mut cluster = create(1)?;
    cluster.start_metaservers()?;
    cluster.wait_until_all_vote()?;
    let file = fs::read(cluster.client_file())?;
    for (name, address) in THREE[1..].iter().zip(Processes::free_addresses(2)?) {
        cluster.run(&format!(
            "metaserver add {address} --out {}",
            cluster.path(name)
        ))?;
        cluster.start(name)?;
        cluster.wait_until_all_vote()?;
    }
    wait_until("a client that cannot remember them is warned", || {
        let mut list = cluster.quarry(["ls", "/"]);
        let output = list.env("XDG_STATE_HOME", cluster.client_file()).output()?;
        Ok(output.status.success()
            && String::from_utf8(output.stderr)?.contains("lacks metaserver 2"))
    })?;
    cluster.run("mkdir /before")?;
    cluster.kill("metaserver-1")?;
    cluster.run("rmdir /before")?;
    ensure!(fs::read(cluster.client_file())? == file);
    Ok(())
}
