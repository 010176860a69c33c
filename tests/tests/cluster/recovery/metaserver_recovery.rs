//! Metaservers recover from damaged files and full disks by themselves, and hand over the leadership.

use anyhow::{Context, Result, ensure};
use quarry_tests::processes::Processes;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const WITHIN: Duration = Duration::from_secs(90);

const ALL: [&str; 3] = ["metaserver-1", "metaserver-2", "metaserver-3"];

/// A cluster with this many metaservers, of which none runs yet.
fn cluster(dir: &Path, metaservers: usize) -> Result<Processes<'static>> {
    let mut cluster = Processes::on_free_ports(dir, metaservers, 1, &[])?;
    cluster.keep_logs();
    Ok(cluster)
}

/// The files below `dir`, with their contents.
pub fn contents(dir: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(contents(&path)?)
        } else {
            files.extend([(path.clone(), fs::read(&path)?)])
        }
    }
    Ok(files)
}

/// The directory of a metaserver's log and state.
pub fn directory(cluster: &Processes, server: &str) -> PathBuf {
    cluster.folder(server).join("state")
}

/// A server's log.
pub fn log(cluster: &Processes, server: &str) -> Result<String> {
    Ok(fs::read_to_string(cluster.folder(server).join("log"))?)
}

/// Cuts off the second half of the file that holds the newest entries of a stopped metaserver.
fn shorten_log(cluster: &Processes, server: &str) -> Result<()> {
    let mut files = contents(&directory(cluster, server).join("log"))?.into_iter();
    let newest = files.rfind(|(path, _)| path.extension().is_some_and(|end| end == "log"));
    let (path, bytes) = newest.context("no write-ahead log")?;
    ensure!(!bytes.is_empty(), "{} is empty", path.display());
    Ok(fs::write(path, &bytes[..bytes.len() / 2])?)
}

fn wait_until(
    cluster: &Processes,
    what: &str,
    mut is_met: impl FnMut() -> Result<bool>,
) -> Result<()> {
    let begun = Instant::now();
    while !is_met()? {
        let logs = || ALL.map(|server| cluster.end_of_log(server)).join("\n");
        ensure!(begun.elapsed() < WITHIN, "not {what}:\n{}", logs());
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

fn metaservers(cluster: &Processes) -> Result<Vec<Value>> {
    let listed = cluster.ok(["metaserver", "list", "--json"])?;
    Ok(serde_json::from_slice(&listed.stdout)?)
}

fn leader(cluster: &Processes) -> Result<String> {
    let all = metaservers(cluster)?;
    let leader = all.iter().find(|one| one["leads"] == true);
    Ok(format!(
        "metaserver-{}",
        leader.context("no leader")?["server"]
    ))
}

fn wait_until_all_vote(cluster: &Processes) -> Result<()> {
    wait_until(cluster, "all voting", || {
        let votes = |one: &Value| one["role"] == "leads" || one["role"] == "follows";
        Ok(metaservers(cluster)?.iter().all(votes))
    })
}

fn transfer_leader(cluster: &Processes, id: &str) -> Result<()> {
    cluster.ok(["metaserver", "transfer-leader", id])?;
    ensure!(leader(cluster)? == format!("metaserver-{id}"));
    Ok(())
}

#[test]
fn a_new_leader_shows_the_same_capacity() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut cluster = cluster(&scratch.path().join("cluster"), 3)?;
    cluster.start_several(&ALL)?;
    cluster.start("dataserver-1")?;
    wait_until_all_vote(&cluster)?;
    let total = || -> Result<Value> {
        let shown: Value = serde_json::from_slice(&cluster.ok(["df", "--json"])?.stdout)?;
        Ok(shown["total"].clone())
    };
    wait_until(&cluster, "registered", || Ok(total()? != 0))?;
    let before = total()?;
    for _ in 0..2 {
        cluster.ok(["metaserver", "transfer-leader"])?;
        let after = total()?;
        ensure!(after == before, "{after}, was {before}");
    }
    Ok(())
}

#[test]
fn a_shortened_log_is_rebuilt_once_enough_others_run_and_can_lead_again() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut cluster = cluster(&scratch.path().join("cluster"), 3)?;
    cluster.start_several(&ALL)?;
    cluster.ok(["mkdir", "/kept"])?;
    wait_until_all_vote(&cluster)?;
    let before = leader(&cluster)?;
    cluster.ok(["metaserver", "transfer-leader"])?;
    ensure!(leader(&cluster)? != before);

    // The founder must not found another cluster.
    cluster.kill_all(&[ALL[0], ALL[2]])?;
    shorten_log(&cluster, ALL[0])?;
    let dir = directory(&cluster, ALL[0]);
    let damaged = contents(&dir)?;
    cluster.start(ALL[0])?;
    let said = log(&cluster, ALL[0])?;
    for part in [
        "refuses to vote",
        "metaserver 3 is down",
        "metaserver restore",
    ] {
        ensure!(said.contains(part), "{part} in {said}");
    }
    ensure!(contents(&dir)? == damaged, "it changed its files");

    cluster.start(ALL[2])?;
    wait_until_all_vote(&cluster)?;
    let kept = contents(&dir.join("damaged/1/log"))?.into_values();
    let lost = damaged
        .into_iter()
        .filter(|(path, _)| path.starts_with(dir.join("log")));
    ensure!(
        kept.eq(lost.map(|(_, bytes)| bytes)),
        "the log was not kept"
    );
    transfer_leader(&cluster, "1")?;
    cluster.ok(["stat", "/kept"])?;
    let unknown = cluster
        .quarry(["metaserver", "transfer-leader", "9"])
        .output()?;
    let said = String::from_utf8(unknown.stderr)?;
    ensure!(said.contains("there is no metaserver 9"), "{said}");
    Ok(())
}

#[test]
fn a_sole_metaserver_refuses_damaged_files_and_changes_nothing() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut cluster = cluster(&scratch.path().join("cluster"), 1)?;
    cluster.start(ALL[0])?;
    cluster.ok(["mkdir", "/kept"])?;
    cluster.stop(ALL[0])?;
    cluster.start(ALL[0])?;
    cluster.ok(["mkdir", "/lost"])?;
    cluster.kill(ALL[0])?;
    shorten_log(&cluster, ALL[0])?;
    let dir = directory(&cluster, ALL[0]);
    let damaged = contents(&dir)?;
    ensure!(cluster.start(ALL[0]).is_err(), "it started");
    let said = log(&cluster, ALL[0])?;
    for part in [
        "part of the log was lost",
        "metaserver restore",
        "accept-damage",
    ] {
        ensure!(said.contains(part), "{part} in {said}");
    }
    ensure!(contents(&dir)? == damaged, "it changed its files");

    fs::write(dir.join("accept-damage"), "")?;
    cluster.start(ALL[0])?;
    ensure!(!dir.join("accept-damage").exists(), "it counts once");
    cluster.ok(["stat", "/kept"]).map(drop)
}

mod long {
    use super::*;
    use quarry_client::{Client, ClientFile};
    use quarry_common::wire::meta::XattrMode;
    use quarry_tests::power::LoopDisk;
    use std::io::{ErrorKind, Write};
    use std::os::unix::fs::FileExt;

    /// Flips a bit in the first block of every table of a metaserver's state. Soon after a start, compactions replace the
    /// tables one by one, so this skips a table that has just been deleted or is still empty.
    fn damage_tables(cluster: &Processes, server: &str) -> Result<()> {
        let damaged = damage_tables_in(&directory(cluster, server).join("state"))?;
        ensure!(damaged > 1, "{server} has {damaged} tables");
        Ok(())
    }

    fn damage_tables_in(dir: &Path) -> Result<usize> {
        let mut damaged = 0;
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            if path.is_dir() {
                damaged += damage_tables_in(&path)?;
            } else if path.extension().is_some_and(|end| end == "sst") {
                let file = match fs::File::options().read(true).write(true).open(path) {
                    Err(error) if error.kind() == ErrorKind::NotFound => continue,
                    opened => opened?,
                };
                let mut byte = [0];
                if file.read_at(&mut byte, 3)? == 1 {
                    file.write_all_at(&[byte[0] ^ 1], 3)?;
                    damaged += 1;
                }
            }
        }
        Ok(damaged)
    }

    #[test]
    fn a_running_leader_finds_damage_in_its_state_and_is_rebuilt() -> Result<()> {
        let scratch = tempfile::tempdir()?;
        let mut cluster = cluster(&scratch.path().join("cluster"), 3)?;
        cluster.start_several(&ALL)?;
        cluster.ok(["mkdir", "/kept"])?;
        wait_until_all_vote(&cluster)?;
        // A leader has applied the whole log, and a stop flushes that state into several tables.
        transfer_leader(&cluster, "2")?;
        cluster.stop(ALL[1])?;
        cluster.start(ALL[1])?;
        wait_until_all_vote(&cluster)?;
        transfer_leader(&cluster, "2")?;
        damage_tables(&cluster, ALL[1])?;
        let aside = directory(&cluster, ALL[1]).join("damaged/1/state");
        wait_until(&cluster, "set aside", || Ok(aside.exists()))?;
        wait_until_all_vote(&cluster)?;
        transfer_leader(&cluster, "2")?;
        cluster.ok(["stat", "/kept"])?;
        cluster.stop(ALL[1])
    }

    #[test]
    fn a_running_sole_metaserver_reports_damage_and_keeps_serving() -> Result<()> {
        let scratch = tempfile::tempdir()?;
        let mut cluster = cluster(&scratch.path().join("cluster"), 1)?;
        cluster.start(ALL[0])?;
        cluster.stop(ALL[0])?;
        cluster.start(ALL[0])?;
        // Loads the data that the command needs into the cache.
        cluster.quarry(["status"]).output()?;
        damage_tables(&cluster, ALL[0])?;
        wait_until(&cluster, "reported", || {
            Ok(log(&cluster, ALL[0])?.contains("it serves what it can still read"))
        })?;
        let status = String::from_utf8(cluster.quarry(["status"]).output()?.stdout)?;
        ensure!(status.contains("metaserver restore"), "{status}");
        Ok(())
    }

    #[test]
    fn a_leader_and_a_follower_resume_when_their_disk_has_space_again() -> Result<()> {
        let scratch = tempfile::tempdir()?;
        let disk = LoopDisk::new(scratch.path(), "disk", 400 << 20)?;
        let mut cluster = cluster(&scratch.path().join("cluster"), 3)?;
        let dir = disk.path().join("meta");
        let args = ["--dir", dir.to_str().context("utf-8")?];
        let filler = disk.path().join("filler");
        let fill = |left: u64| -> Result<()> {
            let found = rustix::fs::statvfs(disk.path())?;
            let len = (found.f_bavail * found.f_frsize).saturating_sub(left);
            let mut file = fs::File::options()
                .create(true)
                .append(true)
                .open(&filler)?;
            Ok(file.write_all(&vec![1; len as usize])?)
        };
        cluster.start_several(&[ALL[0], ALL[2]])?;
        let runtime = tokio::runtime::Runtime::new()?;
        let client =
            runtime.block_on(Client::connect(ClientFile::load(&cluster.client_file())?))?;
        let (value, mut acknowledged) = (vec![b'x'; 60_000], Vec::new());
        for first_leader in ["2", "3"] {
            // Before the start, so that RocksDB can reserve little space for its log.
            fill(24 << 20)?;
            cluster.start_with(ALL[1], &args)?;
            wait_until_all_vote(&cluster)?;
            transfer_leader(&cluster, first_leader)?;
            fill(1 << 20)?;
            let failures =
                || Ok::<_, anyhow::Error>(log(&cluster, ALL[1])?.matches("out of space").count());
            let before = failures()?;
            while failures()? == before {
                let path = format!("/d{}", acknowledged.len());
                runtime.block_on(client.mkdir(path.as_bytes(), 0o755))?;
                runtime.block_on(client.set_xattr(
                    path.as_bytes(),
                    b"user.a",
                    &value,
                    XattrMode::Set,
                ))?;
                acknowledged.push(path);
                ensure!(acknowledged.len() < 1_000, "the disk does not fill");
            }
            fs::remove_file(&filler)?;
            wait_until_all_vote(&cluster)?;
            transfer_leader(&cluster, "2")?;
            for path in &acknowledged {
                let found = runtime.block_on(client.get_xattr(path.as_bytes(), b"user.a"))?;
                ensure!(found == value, "{path} lost its attribute");
            }
            ensure!(!dir.join("damaged").exists(), "a full disk is not damage");
            cluster.stop(ALL[1])?;
        }
        Ok(())
    }
}
