//! Checkpoints together with conversion, merging, full disks, encryption and deployment.

use anyhow::{Context, Result, ensure};
use quarry_tests::drill::fill;
use quarry_tests::erasure::{self, Admin, CONVERTIBLE_LEN, content, poll_until};
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::Processes;
use quarry_tests::run::{ok, refused, tool};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

/// A cluster on a file system of its own, because retention depends on the free space.
struct Site {
    cluster: Processes<'static>,
    disk: LoopDisk,
    scratch: tempfile::TempDir,
}

impl Site {
    fn start(metaservers: usize, dataservers: usize) -> Result<Site> {
        let scratch = tempfile::tempdir()?;
        let disk = LoopDisk::new(scratch.path(), "disk", 16 << 30)?;
        let dir = disk.path().join("cluster");
        let mut cluster = Processes::on_free_ports(&dir, metaservers, dataservers, &[])?;
        ok(Command::new("cp")
            .arg("-a")
            .arg(dir)
            .arg(scratch.path().join("initial")))?;
        cluster.keep_logs();
        cluster.set("QUARRY_DOOM_GRACE_SECONDS", "1");
        cluster.start_metaservers()?;
        cluster.start_dataservers()?;
        Ok(Site {
            cluster,
            disk,
            scratch,
        })
    }

    fn local(&self, name: &str) -> String {
        format!("{}/{name}", self.scratch.path().display())
    }

    fn write_local(&self, name: &str, bytes: impl AsRef<[u8]>) -> Result<String> {
        fs::write(self.local(name), bytes)?;
        Ok(self.local(name))
    }

    /// Writes a file, and returns its chunk.
    fn put(&self, file: &str, bytes: &[u8]) -> Result<String> {
        self.cluster
            .ok(["put", &self.write_local("upload", bytes)?, file])?;
        self.chunk_of(file)
    }

    fn chunk_of(&self, file: &str) -> Result<String> {
        let located = self.cluster.quarry_json(&["locate", file])?;
        let id = located["extents"][0]["chunk"]
            .as_str()
            .context("no chunk")?;
        Ok(format!("{:0>16}", &id[1..]))
    }

    /// Writes a file in a new directory, calls `before`, and converts the file. Returns its old chunk.
    fn convert(&self, name: &str, before: impl FnOnce() -> Result<()>) -> Result<String> {
        let (dir, file) = (format!("/{name}"), format!("/{name}/f"));
        self.cluster.ok(["mkdir", &dir])?;
        let chunk = self.put(&file, &content(1, CONVERTIBLE_LEN))?;
        before()?;
        erasure::set_policy(&self.cluster, &dir, "2+2")?;
        erasure::wait_converted(&self.cluster, &file).map(|_| chunk)
    }

    /// The number of a chunk's files outside the trash.
    fn copies(&self, chunk: &str) -> Result<usize> {
        let pattern = format!("*/chunks/*-{chunk}*");
        // Its exit code also reports files that vanish meanwhile.
        let found = Command::new("find")
            .arg(self.disk.path())
            .args(["-path", &pattern])
            .output()?;
        Ok(String::from_utf8(found.stdout)?.lines().count())
    }

    fn wait_deleted(&self, chunk: &str) -> Result<()> {
        poll_until(&format!("chunk {chunk} is deleted"), || {
            Ok(self.copies(chunk)? == 0)
        })
    }

    /// Waits until the shard of `dir` has collected newer garbage than all that it has now.
    fn collect_garbage(&self, dir: &str) -> Result<()> {
        let file = format!("{dir}/garbage");
        let chunk = self.put(&file, &content(9, 2 << 20))?;
        ensure!(self.copies(&chunk)? > 0, "no file of chunk {chunk}");
        self.cluster.ok(["truncate", "--size", "0", &file])?;
        self.wait_deleted(&chunk)
    }

    /// Writes a checkpoint, and returns its path.
    fn checkpoint(&self, flags: &[&str]) -> Result<String> {
        let dir = self.local("checkpoints");
        let written = self
            .cluster
            .quarry_json(&[&["metaserver", "checkpoint", &dir], flags].concat())?;
        let path = written["path"]
            .as_str()
            .or(written["schedule"]["last"]["path"].as_str());
        Ok(path.context("no path")?.to_owned())
    }

    /// Kills the metaservers, empties the disks' trash, and restores `source`.
    fn restore(&mut self, source: &str, flags: &[&str]) -> Result<()> {
        let mut metaservers = self.cluster.running();
        metaservers.retain(|name| name.starts_with("metaserver"));
        self.cluster.kill_all(&metaservers)?;
        let root = self.disk.path().display().to_string();
        tool(
            "find",
            [
                &root,
                "-ignore_readdir_race",
                "-type",
                "f",
                "-path",
                "*/trash/*",
                "-delete",
            ],
        )?;
        let out = self.cluster.folder("metaserver-restored");
        let mut restore = self.cluster.quarry([
            "metaserver",
            "restore",
            source,
            "--address",
            &self.cluster.metaserver_addresses()[0],
        ]);
        ok(restore.args(flags).arg("--out").arg(&out))?;
        self.cluster.start("metaserver-restored")?;
        fs::copy(out.join("client.toml"), self.cluster.client_file())?;
        self.cluster
            .ok(["metaserver", "restore-status", "--wait"])
            .map(drop)
    }

    fn check(&self, file: &str, expected: &[u8]) -> Result<()> {
        ensure!(
            self.cluster.ok(["cat", file])?.stdout == expected,
            "{file} has other bytes"
        );
        Ok(())
    }

    fn wait_for_output(&self, command: &str, expected: &str) -> Result<()> {
        let mut text = String::new();
        let waited = poll_until(&format!("{command} says '{expected}'"), || {
            text = String::from_utf8(self.cluster.quarry([command, "--json"]).output()?.stdout)?;
            Ok(text.contains(expected))
        });
        waited.context(text)
    }
}

fn contains(path: &str, text: &str) -> Result<bool> {
    Ok(Command::new("grep")
        .args(["-rqF", text, path])
        .status()?
        .success())
}

#[test]
fn converted_and_merged_files_survive_the_restore_of_an_older_checkpoint() -> Result<()> {
    let mut site = Site::start(1, 4)?;
    site.cluster.ok(["shard", "add"])?;
    site.cluster.ok(["mkdir", "--shard", "1", "/a"])?;
    site.cluster.ok(["mkdir", "--shard", "1", "/a/cold"])?;
    let (cold, cut) = (content(1, CONVERTIBLE_LEN), content(2, 8 << 20));
    site.put("/a/cold/f", &cold)?;
    let mostly_dead = site.put("/a/cut", &cut)?;
    site.cluster.ok(["truncate", "--size", "2M", "/a/cut"])?;
    let older = site.checkpoint(&["--every", "1h"])?;

    erasure::create_pool(&site.cluster, "2+2")?;
    erasure::set_policy(&site.cluster, "/a/cold", "2+2")?;
    erasure::wait_converted(&site.cluster, "/a/cold/f")?;
    poll_until("/a/cut is merged", || {
        Ok(site.chunk_of("/a/cut")? != mostly_dead)
    })?;
    site.checkpoint(&[])?;
    site.collect_garbage("/a")?;

    site.restore(&older, &[])?;
    site.check("/a/cold/f", &cold)?;
    site.check("/a/cut", &cut[..2 << 20])
}

#[test]
fn deploy_schedules_checkpoints_that_only_the_password_opens() -> Result<()> {
    let mut site = Site::start(1, 1)?;
    let (initial, dir) = (site.local("initial"), site.local("checkpoints"));
    let password = site.write_local("password", "sesame\r\n")?;
    // The servers already run, so this stand-in only records its input.
    let ssh = site.write_local("ssh", "#!/bin/sh\n/bin/cat >\"$0.input\"\n")?;
    fs::set_permissions(ssh, fs::Permissions::from_mode(0o755))?;
    let deploy = |dir: &str, password: &str| {
        let args = [
            "cluster",
            "deploy",
            &initial,
            "--checkpoints",
            dir,
            "--password-file",
            password,
        ];
        let mut command = site.cluster.quarry(args);
        command.env("PATH", site.scratch.path());
        command
    };
    refused(&mut deploy("relative", &password), "absolute")?;
    refused(&mut deploy(&dir, "/dev/null"), "empty")?;
    ensure!(
        !fs::exists(site.local("ssh.input"))?,
        "a refused deployment ran ssh"
    );
    ok(&mut deploy(&dir, &password))?;
    ensure!(fs::read_to_string(site.local("ssh.input"))? == dir);
    site.wait_for_output("doctor", "the leader writes one to")?;

    // Later checkpoints keep the key, and the leader prunes them without the password.
    site.cluster.ok(["mkdir", "/secret-name"])?;
    let pruned = site.checkpoint(&["--every", "1h"])?;
    site.checkpoint(&["--every", "1h", "--keep", "last=1"])?;
    ensure!(!fs::exists(pruned)?);
    site.checkpoint(&[])?;
    ensure!(!contains(&dir, "PRIVATE KEY")? && !contains(&dir, "secret-name")?);

    let mut verify = site
        .cluster
        .quarry(["metaserver", "restore", &dir, "--dry-run"]);
    refused(&mut verify, "is encrypted")?;
    refused(
        verify.env("QUARRY_CHECKPOINT_PASSWORD", "barley"),
        "wrong password",
    )?;
    ok(verify.env("QUARRY_CHECKPOINT_PASSWORD", "sesame"))?;
    site.restore(&dir, &["--password-file", &password])?;
    site.cluster.ok(["ls", "/secret-name"])?;
    ensure!(!contains(&site.checkpoint(&[])?, "PRIVATE KEY")?);
    ensure!(contains(
        &site.checkpoint(&["--every", "1h", "--no-encryption"])?,
        "PRIVATE KEY"
    )?);
    site.wait_for_output("doctor", "not encrypted")
}

mod long {
    use super::*;

    #[test]
    fn a_converted_file_survives_the_restore_of_a_lagging_metaserver() -> Result<()> {
        let mut site = Site::start(3, 4)?;
        site.cluster.wait_until_all_vote()?;
        erasure::create_pool(&site.cluster, "2+2")?;
        let bytes = content(1, CONVERTIBLE_LEN);
        site.cluster.ok(["mkdir", "/cold"])?;
        site.put("/cold/f", &bytes)?;
        // The leader is sure to have the file.
        let members = site.cluster.quarry_json(&["metaserver", "status"])?;
        let leader = members
            .as_array()
            .into_iter()
            .flatten()
            .find(|one| one["leads"] == true);
        let survivor = format!("metaserver-{}", leader.context("no leader")?["server"]);
        site.cluster.kill(&survivor)?;
        erasure::set_policy(&site.cluster, "/cold", "2+2")?;
        erasure::wait_converted(&site.cluster, "/cold/f")?;
        site.collect_garbage("")?;
        let source = site.cluster.folder(&survivor).display().to_string();
        site.restore(&source, &[])?;
        site.check("/cold/f", &bytes)
    }

    #[test]
    fn a_confirmed_restore_collects_the_chunks_of_later_shards_and_pools() -> Result<()> {
        let mut site = Site::start(1, 4)?;
        let bytes = content(3, 2 << 20);
        site.put("/early", &bytes)?;
        let saved = site.checkpoint(&[])?;
        let add_shard = |site: &Site, id: &str| {
            site.cluster.ok(["shard", "add"])?;
            site.cluster
                .ok(["mkdir", "--shard", id, &format!("/{id}")])?;
            site.put(&format!("/{id}/f"), &bytes)
        };
        let lost = [add_shard(&site, "1")?, add_shard(&site, "2")?];
        erasure::create_pool(&site.cluster, "2+2")?;
        site.convert("cold", || Ok(()))?;
        let fragments = "f0?";
        ensure!(site.copies(fragments)? == 4);
        site.restore(&saved, &[])?;
        // Shard 1 reuses its id, and shard 2 stays unknown.
        let kept = add_shard(&site, "1")?;
        site.cluster.ok(["metaserver", "confirm-restore"])?;
        let dataservers = Vec::from_iter((1..=4).map(|id| format!("dataserver-{id}")));
        site.cluster.kill_all(&dataservers)?;
        site.cluster.set("QUARRY_COLLECT_EVERY_SECONDS", "1");
        site.cluster.start_several(&dataservers)?;
        for chunk in [&lost[0], &lost[1], fragments] {
            site.wait_deleted(chunk)?;
        }
        ensure!(site.copies(&kept)? >= 3);
        site.check("/1/f", &bytes)
    }

    #[test]
    fn old_copies_are_freed_on_request_and_as_the_disks_fill() -> Result<()> {
        let site = Site::start(1, 4)?;
        erasure::create_pool(&site.cluster, "2+2")?;
        let checkpoint = || site.checkpoint(&[]).map(drop);
        let first = site.convert("first", checkpoint)?;
        let second = site.convert("second", || site.checkpoint(&["--release-older"]).map(drop))?;
        site.wait_deleted(&first)?;

        // The disks share a file system, so the first to report would look fuller than the others and lose its groups.
        // As a holder it would learn of deletions only after five minutes.
        site.cluster.ok(["balance", "pause"])?;
        let _low = fill(&site.disk.path().join("low"), 87)?;
        site.wait_for_output("status", "short of space, but keep the old copies")?;
        let third = site.convert("third", checkpoint)?;
        let _critical = fill(&site.disk.path().join("critical"), 94)?;
        site.collect_garbage("")?;
        // Writes still succeed, and the old copies are too small to end the shortage.
        ensure!(site.copies(&second)? == 3 && site.copies(&third)? == 3);

        let (local, mut count) = (site.write_local("large", content(2, 32 << 20))?, 0);
        poll_until("a refused write frees the old copies", || {
            count += 1;
            site.cluster
                .quarry(["put", &local, &format!("/{count}")])
                .output()?;
            Ok(site.copies(&second)? + site.copies(&third)? == 0)
        })?;
        site.wait_for_output("status", "restoring the newest checkpoint may lose files")
    }
}
