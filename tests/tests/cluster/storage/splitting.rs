//! `quarry pg split` on a small cluster, and helpers for the other tests of splits.

use anyhow::{Context, Result, ensure};
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::Processes;
use quarry_tests::run::wait_until;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::io::Write;

/// The placement groups, as `quarry pg list` prints them.
pub fn groups(cluster: &Processes<'_>) -> Result<Vec<Value>> {
    Ok(serde_json::from_value(cluster.json(&["pg", "list"])?)?)
}

/// How many groups are on other disks than the group that kept the number of their ancestor, which was one of `parents`.
pub fn siblings_apart(groups: &[Value], parents: usize) -> usize {
    let disks = |group: &Value| -> BTreeSet<Option<u64>> {
        let members = group["members"].as_array().into_iter().flatten();
        members.map(|member| member["disk"].as_u64()).collect()
    };
    let pairs = groups.iter().zip(groups.iter().take(parents).cycle());
    pairs.filter(|(a, b)| disks(a) != disks(b)).count()
}

/// Restarts a dataserver with a second disk.
pub fn add_disk(cluster: &mut Processes<'_>, server: &str) -> Result<()> {
    cluster.stop(server)?;
    let folder = cluster.folder(server);
    fs::create_dir(folder.join("disk-2"))?;
    let config = folder.join("dataserver.toml");
    let mut config = fs::File::options().append(true).open(config)?;
    config.write_all(b"\n[[disks]]\npath = \"disk-2\"\n")?;
    // A power cut may follow.
    rustix::fs::syncfs(&config)?;
    cluster.start(server)
}

fn refused(cluster: &Processes<'_>, args: &[&str], words: &str) -> Result<()> {
    let output = cluster.quarry([&["pg", "split"], args].concat()).output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(
        !output.status.success() && said.contains(words),
        "{output:?}"
    );
    Ok(())
}

#[test]
fn a_dataserver_that_was_down_across_two_splits_catches_up() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 8 << 30)?;
    let addresses = Processes::free_addresses(4)?;
    let mut cluster = Processes::init(&disk.path().join("cluster"), &addresses, None)?;
    cluster.set("QUARRY_FLAP_WAIT_SECONDS", "1");
    cluster.start_all(3)?;
    let local = |name: &str| -> Result<String> {
        let path = scratch.path().join(name);
        Ok(path.to_str().context("utf-8")?.to_owned())
    };
    let tree = local("tree")?;
    fs::create_dir(&tree)?;
    for number in 0..40 {
        fs::write(format!("{tree}/{number}"), vec![number; 1_000])?;
    }
    cluster.ok(["put", "-r", &tree, "/before"])?;

    let bob = local("bob.toml")?;
    cluster.ok(["user", "add", "bob", "--uid", "1234", "--out", &bob])?;
    refused(&cluster, &["--cluster", &bob], "admin")?;
    refused(&cluster, &["--to", "100"], "power of two")?;
    refused(&cluster, &["--to", "32"], "cannot be merged")?;
    refused(&cluster, &["--to", "4096"], "--force")?;
    refused(&cluster, &["--pool", "9"], "no pool '9'")?;
    ensure!(groups(&cluster)?.len() == 64);

    cluster.stop("dataserver-3")?;
    cluster.ok(["put", "-r", &tree, "/between"])?;
    for from in [64, 256] {
        let done = cluster.json(&["pg", "split", "--to", "256"])?;
        let wanted = json!({ "pool": 1, "previous_pg_count": from, "pg_count": 256 });
        ensure!(done == wanted, "{done}");
    }
    cluster.ok(["put", "-r", &tree, "/after"])?;
    cluster.start("dataserver-3")?;
    wait_until("all groups are complete", || {
        let groups = groups(&cluster)?;
        Ok(groups.len() == 256 && groups.iter().all(|group| group["clean"] == true))
    })?;

    cluster.stop("dataserver-1")?;
    cluster.stop("dataserver-2")?;
    for name in ["before", "between", "after"] {
        let copy = local(name)?;
        cluster.ok(["get", "-r", &format!("/{name}"), &copy])?;
        for number in 0..40 {
            let found = fs::read(format!("{copy}/{number}"))?;
            ensure!(found == [number; 1_000], "{name}/{number} differs");
        }
    }
    Ok(())
}
