//! A stored cluster of each release, made by `tests/fixtures/make.sh`, is opened by this release.

use super::contents::{Contents, fixtures};
use super::{CURRENT, LATEST, finalize, refused};
use anyhow::{Result, ensure};
use quarry_tests::cluster::start_and_wait;
use quarry_tests::mounts::Mount;
use quarry_tests::power::LoopDisk;
use quarry_tests::processes::{Net, Processes};
use quarry_tests::releases::Release;
use quarry_tests::run::{feed, ok, quarry, tool, wait_until};
use rustix::fs::{Mode, OFlags, open};
use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

/// The running fixture.
struct Fixture {
    cluster: Processes<'static>,
    contents: Contents,
    _disk: LoopDisk,
    _scratch: tempfile::TempDir,
}

/// The environment in which clocks continue from `then`, in seconds since 1970. The fixture's certificates and deleted
/// files are then as valid in any year as they were on its first day.
fn clock_set_back_to(then: i64) -> Result<Vec<(&'static str, &'static str)>> {
    let now = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())?;
    // The wrapper would stay between the test and a server, and intercept its signals.
    let library = tool("faketime", ["-m", "-f", "+0", "printenv", "LD_PRELOAD"])?;
    Ok(vec![
        ("LD_PRELOAD", library.trim().to_owned().leak()),
        ("FAKETIME", format!("{:+}", then - now).leak()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ("FAKETIME_FORCE_MONOTONIC_FIX", "0"),
        ("NO_FAKE_STAT", "1"),
    ])
}

impl Fixture {
    fn start(release: Release) -> Result<Fixture> {
        let scratch = tempfile::tempdir()?;
        let disk = LoopDisk::new(scratch.path(), "disk", 8 << 30)?;
        let (dir, archive) = (
            disk.path(),
            fixtures().join(format!("{}.tar.gz", release.version)),
        );
        ok(Command::new("tar").arg("-xf").arg(archive).current_dir(dir))?;
        // The stored schedule of checkpoints names this path. `scripts/gate/isolate.sh` makes it private.
        std::os::unix::fs::symlink(dir, "/dev/shm/fixture")?;
        let made_at: i64 = fs::read_to_string(dir.join("made-at"))?.trim().parse()?;
        let mut contents = Contents::new(quarry(), dir);
        contents.environment = clock_set_back_to(made_at + 60)?;
        let mut cluster = Processes::open(&dir.join("cluster"), Net::Here);
        cluster.keep_logs();
        for (variable, value) in &contents.environment {
            cluster.set(variable, value);
        }
        let mut servers = Vec::new();
        for entry in fs::read_dir(dir.join("cluster"))? {
            servers.push(entry?.file_name().to_string_lossy().into_owned());
        }
        servers.retain(|name| name.contains("server-"));
        cluster.start_several(&servers)?;
        Ok(Fixture {
            cluster,
            contents,
            _disk: disk,
            _scratch: scratch,
        })
    }
}

fn restart(cluster: &mut Processes<'_>) -> Result<()> {
    let servers = cluster.running();
    servers.iter().try_for_each(|server| cluster.stop(server))?;
    cluster.start_several(&servers)
}

quarry_tests::for_each_release!(the_release_opens_whole_before_and_after_finalizing);

fn the_release_opens_whole_before_and_after_finalizing(release: Release) -> Result<()> {
    let mut fixture = Fixture::start(release)?;
    let (cluster, contents) = (&mut fixture.cluster, &fixture.contents);
    contents.verify()?;
    wait_until("status shows a healthy cluster with its versions", || {
        let status = cluster.json(&["status"])?;
        let servers = [&status["metaservers"][0], &status["servers"][1]];
        let is_current = servers.iter().all(|server| server["version"] == CURRENT);
        Ok(is_current && status["healthy"] == true && status["feature_level"] == release.level)
    })?;

    let schedule = [
        "schedule", "add", "/", "--every", "365d", "--keep", "last=2",
    ];
    if release.level == 1 {
        let said = refused(cluster, &schedule)?;
        ensure!(said.contains("upgrade finalize"), "{said}");
    }
    finalize(cluster, release)?;
    let again = cluster.json(&["upgrade", "finalize"])?;
    ensure!(again["changed"] == false, "{again}");
    restart(cluster)?;
    ensure!(cluster.json(&["status"])?["feature_level"] == LATEST);
    contents.verify()?;
    contents.undelete()?;
    cluster.json(&schedule)?;
    ok(&mut contents.quarry(&["backup", "create", "/data", "backups"]))?;
    ok(&mut contents.quarry(&["backup", "verify", "--deep", "backups"])).map(drop)
}

#[test]
fn stored_quotas_are_enforced_and_stored_parity_replaces_lost_fragments() -> Result<()> {
    let mut fixture = Fixture::start(Release::V0_2)?;
    let cluster = &mut fixture.cluster;
    let said = refused(cluster, &["cp", "/more/cold/coded", "/more/limited/"])?;
    ensure!(said.contains("quota"), "{said}");

    let whole = cluster.ok(["cat", "/more/cold/coded"])?.stdout;
    let located = cluster.json(&["locate", "/more/cold/coded"])?;
    let extent = &located["extents"][0];
    ensure!(extent["erasure"] == "2+2", "{located}");
    for fragment in 0..2 {
        let holder = &extent["replicas"][fragment];
        ensure!(holder["fragment"] == fragment, "{located}");
        cluster.kill(&format!("dataserver-{}", holder["server"]))?;
    }
    ensure!(cluster.ok(["cat", "/more/cold/coded"])?.stdout == whole);
    Ok(())
}

/// Replaces the metaserver with a restore from `source`, and compares the result with the manifest.
fn restore_and_verify(fixture: &mut Fixture, source: &[&str]) -> Result<()> {
    let (cluster, contents) = (&mut fixture.cluster, &fixture.contents);
    cluster.kill("metaserver-1")?;
    fs::remove_dir_all(cluster.folder("metaserver-1"))?;
    let mut restore = contents.quarry(&["metaserver", "restore"]);
    restore
        .args(source)
        .args(["--address", "127.0.0.1:7410", "--out"]);
    ok(restore.arg(cluster.folder("metaserver-1")))?;
    cluster.start("metaserver-1")?;
    cluster.ok(["metaserver", "restore-status", "--wait"])?;
    cluster.ok(["metaserver", "confirm-restore"])?;
    contents.verify()
}

#[test]
fn a_stored_checkpoint_restores_every_shard() -> Result<()> {
    restore_and_verify(&mut Fixture::start(Release::V0_2)?, &["checkpoints"])
}

#[test]
fn a_stored_encrypted_checkpoint_and_its_archive_restore_every_change() -> Result<()> {
    restore_from_the_archive(Release::V0_3)
}

#[test]
fn a_stored_compressed_checkpoint_and_its_archive_restore_every_change() -> Result<()> {
    restore_from_the_archive(Release::V0_4)
}

#[test]
fn stored_uploads_continue_and_coalesced_writes_share_their_chunk() -> Result<()> {
    let fixture = Fixture::start(Release::V0_4)?;
    finalize(&fixture.cluster, Release::V0_4)?;
    let located = fixture
        .cluster
        .json(&["locate", "/packed/.snapshot/scattered/file"])?;
    let chunk = |extent: usize| &located["extents"][extent]["chunk"];
    ensure!(chunk(0) == chunk(2) && chunk(0) != chunk(1), "{located}");
    fixture.contents.run(&["finish_uploads"])
}

#[test]
fn a_stored_cursor_continues_and_a_spread_file_outlives_two_servers() -> Result<()> {
    let mut fixture = Fixture::start(Release::V0_5)?;
    let cluster = &mut fixture.cluster;
    finalize(cluster, Release::V0_5)?;
    let watch = ["watch", "/lab", "--cursor", "indexer", "--once"];
    let changes = String::from_utf8(cluster.ok(watch)?.stdout)?;
    ensure!(changes.lines().count() == 2, "{changes}");
    ensure!(
        changes.contains("seen -> renamed") && changes.contains("800 unseen"),
        "{changes}"
    );
    ensure!(cluster.ok(watch)?.stdout.is_empty());

    let located = cluster.json(&["locate", "/lab/spread"])?;
    let extents = located["extents"].as_array().into_iter().flatten();
    let replicas = extents
        .filter_map(|extent| extent["replicas"].as_array())
        .flatten();
    let servers = BTreeSet::from_iter(replicas.map(|replica| replica["server"].as_u64()));
    ensure!(servers.len() == 6, "{located}");
    let whole = cluster.ok(["cat", "/lab/spread"])?.stdout;
    cluster.kill_all(&["dataserver-1", "dataserver-2"])?;
    ensure!(cluster.ok(["cat", "/lab/spread"])?.stdout == whole);
    Ok(())
}

fn restore_from_the_archive(release: Release) -> Result<()> {
    let mut fixture = Fixture::start(release)?;
    // The running cluster adds to its own copy.
    let mut extract = Command::new("tar");
    extract
        .arg("-xf")
        .arg(fixtures().join(format!("{}.tar.gz", release.version)));
    ok(extract
        .args(["--one-top-level=released"])
        .current_dir(&fixture.contents.dir))?;
    let source = fixture.contents.dir.join("released/scheduled");
    let source = source.to_string_lossy();
    let output = fixture
        .cluster
        .quarry(["metaserver", "restore", &source, "--dry-run"])
        .output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(
        !output.status.success() && said.contains("password"),
        "{said}"
    );
    restore_and_verify(&mut fixture, &[&source, "--password-file", "password"])
}

#[test]
fn a_stored_mirror_stays_read_only_continues_and_can_be_promoted() -> Result<()> {
    let fixture = Fixture::start(Release::V0_3)?;
    let (cluster, contents) = (&fixture.cluster, &fixture.contents);
    let standby = |line: &str| {
        let mut command = contents.quarry(&["--cluster", "standby/client.toml"]);
        ok(command.args(line.split(' ')))
    };
    let mut process = start_and_wait(&mut contents.quarry(&["dev", "--dir", "standby"]))?;
    let outcome = (|| {
        ensure!(standby("cat /buckets/site/secret")?.stdout == b"not public");
        ensure!(standby("mkdir /buckets/new").is_err());
        cluster.ok(["mv", "/buckets/site/secret", "/buckets/site/moved"])?;
        standby("mirror run /buckets /buckets --from cluster/client.toml")?;
        standby("mirror promote /buckets")?;
        ensure!(standby("cat /buckets/site/moved")?.stdout == b"not public");
        standby("mkdir /buckets/new").map(drop)
    })();
    process.kill()?;
    process.wait()?;
    outcome
}

#[test]
fn the_first_release_gets_a_second_shard_and_keeps_its_data_and_snapshots() -> Result<()> {
    let mut fixture = Fixture::start(Release::V0_1)?;
    let (cluster, contents) = (&mut fixture.cluster, &fixture.contents);
    let said = refused(cluster, &["shard", "add"])?;
    ensure!(said.contains("upgrade finalize"), "{said}");
    finalize(cluster, Release::V0_1)?;
    ensure!(cluster.json(&["shard", "add", "--on", "1"])?["shard"] == 1);
    cluster.ok(["mkdir", "--shard", "1", "/new"])?;
    let fresh = "in the second shard\n".repeat(1_000);
    feed(&mut cluster.quarry(["put", "-", "/new/fresh"]), &fresh)?;
    restart(cluster)?;
    contents.verify()?;

    // An old directory moves into the new shard, and the new one below a directory with old snapshots.
    let read = |path: &str| cluster.ok(["cat", path]).map(|output| output.stdout);
    let old = read("/data/.snapshot/first/large")?;
    let notes = read("/home/anna/notes")?;
    cluster.ok(["mv", "/home/anna", "/new/anna"])?;
    cluster.ok(["mv", "/new", "/data/new"])?;
    cluster.ok(["snapshot", "create", "/data", "third"])?;
    cluster.ok(["rm", "/data/new/fresh", "/data/new/anna/notes"])?;
    ensure!(read("/data/.snapshot/third/new/fresh")? == fresh.as_bytes());
    ensure!(read("/data/.snapshot/third/new/anna/notes")? == notes);
    ensure!(read("/data/.snapshot/first/large")? == old);
    refused(cluster, &["stat", "/data/.snapshot/second/new"])?;
    contents.undelete()?;
    cluster.ok(["fsck"]).map(drop)
}

#[test]
fn before_finalizing_a_purge_is_refused_and_closed_temporary_files_are_freed() -> Result<()> {
    let fixture = Fixture::start(Release::V0_1)?;
    let cluster = &fixture.cluster;
    let said = refused(cluster, &["undelete", "purge", "/"])?;
    ensure!(said.contains("quarry upgrade finalize"), "{said}");

    cluster.ok(["mkdir", "/temporary"])?;
    let mount = Mount::new(
        cluster.quarry(["mount"]),
        &fixture.contents.dir.join("mount"),
    )?;
    let flags = OFlags::TMPFILE | OFlags::RDWR;
    let mut file = fs::File::from(open(mount.at("temporary"), flags, Mode::empty())?);
    file.write_all(b"contents")?;
    drop(file);
    wait_until("the file is emptied and deleted", || {
        let deleted = cluster.json(&["undelete", "list", "/temporary"])?;
        Ok(deleted[0]["was"]["size"] == 0)
    })?;
    cluster.ok(["undelete", "-R", "/temporary"])?;
    ensure!(fs::read_dir(mount.at("temporary"))?.count() == 0);
    mount.end()
}

#[test]
fn only_an_admin_finalizes_and_must_name_a_dataserver_that_is_gone() -> Result<()> {
    let mut fixture = Fixture::start(Release::V0_1)?;
    let cluster = &mut fixture.cluster;
    let anna = fixture.contents.dir.join("anna.toml");
    let anna = anna.to_string_lossy();
    let said = refused(cluster, &["--cluster", &anna, "upgrade", "finalize"])?;
    ensure!(said.contains("admin"), "{said}");

    // The leader has just seen the dataserver, which must not count.
    cluster.json(&["upgrade", "status"])?;
    cluster.kill("dataserver-2")?;
    let said = refused(cluster, &["upgrade", "finalize"])?;
    ensure!(said.contains("'--skip-dataserver 2'"), "{said}");
    ensure!(cluster.json(&["status"])?["feature_level"] == 1);
    let done = cluster.json(&["upgrade", "finalize", "--skip-dataserver", "2"])?;
    ensure!(done["changed"] == true, "{done}");
    cluster.start("dataserver-2")
}
