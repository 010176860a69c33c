//! A real cluster through the everyday commands. These tests need no root, and nothing but the binary.

mod versions;

use anyhow::{Result, ensure};
use quarry_tests::compare::assert_same;
use quarry_tests::mounts::Mount;
use quarry_tests::processes::Processes;
use quarry_tests::run::{feed, ok};
use rand::Rng;
use std::fs;
use std::path::PathBuf;

/// One metaserver and three dataservers, which have stored the local directory `tree` as `/tree`.
struct Site {
    cluster: Processes<'static>,
    scratch: tempfile::TempDir,
}

impl Site {
    fn start() -> Result<Site> {
        let scratch = tempfile::tempdir()?;
        let addresses = Processes::free_addresses(4)?;
        let mut cluster = Processes::init(&scratch.path().join("cluster"), &addresses, None)?;
        cluster.start_all(3)?;
        let site = Site { cluster, scratch };
        fs::create_dir_all(site.at("tree/dir"))?;
        // These lengths are stored in the inode, in a segment and in a chunk file.
        for (name, len) in [("inline", 200), ("dir/small", 9_000), ("large", 5 << 20)] {
            let mut data = vec![0; len];
            rand::rng().fill_bytes(&mut data);
            fs::write(site.at("tree").join(name), data)?;
        }
        site.run("put -r tree /")?;
        Ok(site)
    }

    fn at(&self, path: &str) -> PathBuf {
        self.scratch.path().join(path)
    }

    fn run(&self, line: &str) -> Result<Vec<u8>> {
        let mut command = self.cluster.quarry(line.split(' '));
        for variable in ["XDG_CACHE_HOME", "XDG_STATE_HOME"] {
            command.env(variable, self.at("xdg"));
        }
        Ok(ok(command.current_dir(&self.scratch))?.stdout)
    }

    /// Runs a command that writes the directory `copy`, which must equal `tree`.
    fn expect_tree(&self, line: &str) -> Result<()> {
        self.run(line)?;
        assert_same(&self.at("tree"), &self.at("copy"))?;
        Ok(fs::remove_dir_all(self.at("copy"))?)
    }
}

#[test]
fn files_survive_killed_servers() -> Result<()> {
    let mut site = Site::start()?;
    let servers = site.cluster.running();
    site.cluster.kill_all(&servers)?;
    site.cluster.start_all(3)?;
    site.expect_tree("get -r /tree copy")?;
    site.cluster.kill("dataserver-2")?;
    site.expect_tree("get -r /tree copy")?;
    site.run("put -r tree /second")?;
    site.expect_tree("get -r /second copy")
}

#[test]
fn a_snapshot_and_a_backup_keep_the_old_contents() -> Result<()> {
    let site = Site::start()?;
    site.run("snapshot create /tree first")?;
    site.run("backup init backups")?;
    site.run("backup create /tree backups")?;
    feed(&mut site.cluster.quarry(["put", "-", "/tree/large"]), "new")?;
    site.run("rm -r /tree/dir")?;
    ensure!(site.run("cat /tree/large")? == b"new");
    site.expect_tree("get -r --at first /tree copy")?;
    site.expect_tree("backup restore backups copy")
}

#[test]
fn get_defaults_to_the_current_directory_and_put_asks_for_a_destination() -> Result<()> {
    let site = Site::start()?;
    site.run("get /tree/large")?;
    ensure!(fs::read(site.at("large"))? == fs::read(site.at("tree/large"))?);
    site.run("get -r /tree/dir")?;
    assert_same(&site.at("tree/dir"), &site.at("dir"))?;
    let output = site.cluster.quarry(["put", "file"]).output()?;
    let said = String::from_utf8(output.stderr)?;
    ensure!(
        output.status.code() == Some(2) && said.contains("missing the destination"),
        "{said}"
    );
    Ok(())
}

#[test]
#[ignore = "needs /dev/fuse: scripts/test.sh"]
fn a_mount_and_the_commands_see_the_same_files() -> Result<()> {
    let site = Site::start()?;
    let mount = Mount::new(site.cluster.quarry(["mount"]), &site.at("mnt"))?;
    assert_same(&site.at("tree"), &mount.at("tree"))?;
    let data = fs::read(site.at("tree/large"))?;
    fs::write(mount.at("tree/written"), &data)?;
    ensure!(site.run("cat /tree/written")? == data);
    site.run("umount mnt").map(drop)
}
