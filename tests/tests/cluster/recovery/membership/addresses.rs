//! Metaservers, dataservers and clients find metaservers that their files do not name.

use super::{Site, THREE, replace_in};
use anyhow::{Result, ensure};
use quarry_tests::processes::Processes;
use quarry_tests::run::{feed, wait_until};
use std::fs;

/// Changes the address in a metaserver's own configuration.
fn renumber(site: &Site, index: usize, new: &str) -> Result<()> {
    let config = site.cluster.folder(THREE[index]).join("metaserver.toml");
    replace_in(config, &site.addresses[index], new)
}

#[test]
fn all_metaservers_move_and_the_shards_and_a_dataserver_follow() -> Result<()> {
    let mut site = Site::new(3)?;
    site.start_metaservers()?;
    site.cluster.start("dataserver-1")?;
    site.ok("shard add")?;
    site.ok("mkdir --shard 1 /one")?;
    site.cluster.kill_all(&THREE)?;

    let new = Processes::free_addresses(3)?;
    let list = format!("1={},2={},3={}", new[0], new[1], new[2]);
    for (index, name) in THREE.into_iter().enumerate() {
        renumber(&site, index, &new[index])?;
        site.cluster.start_with(name, &["--metaservers", &list])?;
    }
    site.refused("status", "the cluster is unreachable")?;
    replace_in(site.cluster.client_file(), &site.addresses[0], &new[0])?;
    wait_until("the dataserver has stored the new addresses", || {
        let stored = fs::read(site.path("dataserver-1/disk-1/metaservers"))?;
        Ok(new
            .iter()
            .all(|address| String::from_utf8_lossy(&stored).contains(address)))
    })?;

    // Its configuration still has the old ones.
    site.cluster.kill("dataserver-1")?;
    site.cluster.start("dataserver-1")?;
    let contents = "moved".repeat(10_000);
    feed(
        &mut site.cluster.quarry(["put", "-", "/one/file"]),
        &contents,
    )?;
    ensure!(site.ok("cat /one/file")? == contents);
    Ok(())
}

#[test]
fn metaservers_that_move_find_each_other_through_one_that_stays() -> Result<()> {
    let mut site = Site::new(3)?;
    site.start_metaservers()?;
    site.ok("shard add --on 1,2")?;
    site.cluster.kill_all(&THREE[..2])?;
    for (index, new) in Processes::free_addresses(2)?.iter().enumerate() {
        renumber(&site, index, new)?;
    }
    site.cluster.start_several(&THREE[..2])?;
    site.cluster.wait_until_all_vote()?;
    site.ok("mkdir --shard 1 /one").map(drop)
}

#[test]
fn a_client_outlives_the_only_metaserver_in_its_unchanged_file() -> Result<()> {
    let mut site = Site::new(1)?;
    site.start_metaservers()?;
    let file = fs::read(site.cluster.client_file())?;
    for (name, address) in THREE[1..].iter().zip(Processes::free_addresses(2)?) {
        site.ok(&format!(
            "metaserver add {address} --out {}",
            site.path(name)
        ))?;
        site.cluster.start(name)?;
        site.cluster.wait_until_all_vote()?;
    }
    wait_until("a client that cannot remember them is warned", || {
        let mut list = site.cluster.quarry(["ls", "/"]);
        let output = list
            .env("XDG_STATE_HOME", site.cluster.client_file())
            .output()?;
        Ok(output.status.success()
            && String::from_utf8(output.stderr)?.contains("lacks metaserver 2"))
    })?;
    site.ok("mkdir /before")?;
    site.cluster.kill("metaserver-1")?;
    site.ok("rmdir /before")?;
    ensure!(fs::read(site.cluster.client_file())? == file);
    Ok(())
}
