//! The audit log and the log of slow requests, on real servers.

use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile, LockOptions};
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::Caller;
use quarry_tests::mounts::Mount;
use quarry_tests::processes::Processes;
use quarry_tests::run::{feed, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

const METASERVERS: [&str; 3] = ["metaserver-1", "metaserver-2", "metaserver-3"];

/// Creates a cluster with one dataserver, in which metaserver N writes `logs/metaserver-N.log`.
fn create(dir: &Path, logs: &Path, metaservers: usize) -> Result<Processes<'static>> {
    let mut cluster = Processes::on_free_ports(dir, metaservers, 1, &["--admin", "ann"])?;
    for server in &METASERVERS[..metaservers] {
        let config = cluster.folder(server).join("metaserver.toml");
        let (log, text) = (logs.join(server), fs::read_to_string(&config)?);
        fs::write(
            config,
            format!("audit_log = '{}.log'\n{text}", log.display()),
        )?;
    }
    cluster.keep_logs();
    Ok(cluster)
}

/// The whole lines of a log, each of which must be JSON.
fn read(logs: &Path, server: &str) -> Result<Vec<Value>> {
    let bytes = fs::read(logs.join(format!("{server}.log")))?;
    let lines = bytes.split_inclusive(|byte| *byte == b'\n');
    let whole = lines.filter(|line| line.ends_with(b"\n"));
    whole
        .map(|line| Ok(serde_json::from_slice(line)?))
        .collect()
}

fn wait_for_path(logs: &Path, server: &str, path: &str) -> Result<Vec<Value>> {
    wait_until(&format!("{server} has recorded {path}"), || {
        Ok(read(logs, server)?.iter().any(|line| line["path"] == path))
    })?;
    read(logs, server)
}

/// The records of a log by version and step. They must ascend, so none is there twice.
fn records(log: &[Value]) -> Result<BTreeMap<(u64, u64), Value>> {
    let keyed = |line: &Value| Some((line["version"].as_u64()?, line["step"].as_u64()?));
    let mut records = BTreeMap::new();
    for (key, line) in log.iter().filter_map(|line| Some((keyed(line)?, line))) {
        ensure!(records.keys().next_back() < Some(&key), "{line}");
        records.insert(key, line.clone());
    }
    Ok(records)
}

fn is_in_gap(log: &[Value], version: u64) -> bool {
    let version = Some(version);
    let mut gaps = log.iter().filter(|line| line["op"] == "gap");
    gaps.any(|gap| gap["after"].as_u64() < version && version <= gap["through"].as_u64())
}

fn leader(cluster: &Processes<'_>) -> Result<String> {
    let output = cluster.ok(["metaserver", "status", "--json"])?;
    let servers: Vec<Value> = serde_json::from_slice(&output.stdout)?;
    let leader = servers.iter().find(|server| server["leads"] == true);
    Ok(format!(
        "metaserver-{}",
        leader.context("no leader")?["server"]
    ))
}

/// The first line of the servers' own logs that has all of `parts`.
fn logged(cluster: &Processes<'_>, parts: &[&str]) -> Result<Option<String>> {
    for server in cluster.running() {
        let log = fs::read_to_string(cluster.folder(&server).join("log"))?;
        let mut lines = log.lines();
        if let Some(line) = lines.find(|line| parts.iter().all(|part| line.contains(part))) {
            return Ok(Some(line.to_owned()));
        }
    }
    Ok(None)
}

/// Delays a change by pausing a mount that has cached its directory. Returns the line about the slow request.
fn slow_change(cluster: &Processes<'_>, mount: &Mount) -> Result<String> {
    let pid = mount.pid().and_then(|pid| Pid::from_raw(pid as i32));
    let pid = pid.context("the mount has no process")?;
    let (mut attempt, mut found) = (0, None);
    wait_until("a change waits for the paused mount", || {
        attempt += 1;
        fs::metadata(mount.at("slow"))?;
        kill_process(pid, Signal::STOP)?;
        let changed = cluster.ok(["chmod", ["755", "775"][attempt % 2], "/slow"]);
        kill_process(pid, Signal::CONT)?;
        changed?;
        found = logged(cluster, &["slow request: setattr", "(invalidate "])?;
        Ok(found.is_some())
    })?;
    found.context("no slow request")
}

#[tokio::test(flavor = "multi_thread")]
async fn every_metaserver_records_who_changed_which_path() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let logs = scratch.path().join("logs");
    let mut cluster = create(&scratch.path().join("cluster"), &logs, 3)?;
    cluster.set("QUARRY_SLOW_REQUEST", "300ms");
    cluster.start_several(&METASERVERS)?;
    cluster.set("QUARRY_SLOW_REQUEST", "0");
    cluster.start("dataserver-1")?;

    cluster.ok(["mkdir", "-m", "777", "/open", "/slow"])?;
    let file = scratch.path().join("file");
    fs::write(&file, [7; 4_096])?;
    wait_until("the dataserver logs where a write's time went", || {
        cluster.ok([OsStr::new("put"), file.as_os_str(), OsStr::new("/open/f")])?;
        Ok(logged(&cluster, &["slow request: write_", "disk ", "request=p"])?.is_some())
    })?;
    cluster.ok([OsStr::new("mkdir"), OsStr::from_bytes(b"/open/a\"\n\xff")])?;
    feed(
        &mut cluster.quarry(["txn", "-"]),
        "mkdir /t\nmv /open/f /t/g\n",
    )?;
    let admin = Client::connect(ClientFile::find(Some(&cluster.client_file()))?.1).await?;
    let other = admin.act_as(Caller {
        uid: Uid(4_321),
        gids: vec![Gid(4_321)],
        superuser: false,
        opened: Vec::new(),
    });
    other
        .unlink(b"/open/missing")
        .await
        .err()
        .context("it was removed")?;
    other.mkdir(b"/open/other", 0o755u16).await?;
    let command = cluster.quarry(["mount", "-o", "writeback"]);
    let mount = Mount::new(command, &scratch.path().join("mount"))?;
    fs::create_dir_all(mount.at("back/sub"))?;
    fs::write(mount.at("back/sub/f"), "x")?;
    fs::File::open(mount.at("back/sub/f"))?.sync_all()?;
    let slow = slow_change(&cluster, &mount)?;
    mount.end()?;

    let former = leader(&cluster)?;
    cluster.ok(["mkdir", "/before"])?;
    cluster.kill(&former)?;
    cluster.ok(["mv", "/before", "/after"])?;
    cluster.start(&former)?;
    cluster.ok(["mkdir", "/after/last"])?;

    // One log that has no gap there is enough for each change.
    let mut all = BTreeMap::new();
    let mut each = Vec::new();
    for server in METASERVERS {
        wait_until(&format!("{server} is up to date"), || {
            cluster.ok(["touch", "/end"])?;
            Ok(read(&logs, server)?
                .iter()
                .any(|line| line["path"] == "/end"))
        })?;
        let log = read(&logs, server)?;
        all.extend(records(&log)?);
        each.push(log);
    }
    all.retain(|_, record| record["path"] != "/end");
    for log in &each {
        let own = records(log)?;
        for (key, record) in &all {
            match own.get(key) {
                Some(same) => ensure!(same == record, "{same} differs from {record}"),
                None => ensure!(is_in_gap(log, key.0), "{record} is missing"),
            }
        }
    }
    let find = |key: &str, value: &str| {
        let found = all.values().find(|record| record[key] == value);
        found.with_context(|| format!("no record has the {key} {value:?}"))
    };
    let put = find("path", "/open/f")?;
    ensure!(put["user"] == "ann" && put["size"] == 4_096, "{put}");
    ensure!(put.get("on_behalf_of").is_none(), "{put}");
    let odd = find("path", "/open/a\"\n\u{fffd}")?;
    ensure!(odd["path_base64"] == "L29wZW4vYSIK/w==", "{odd}");
    let (first, second) = (find("path", "/t")?, find("to", "/t/g")?);
    ensure!(first["request"] == second["request"] && second["step"] == 1);
    let acted = find("path", "/open/other")?;
    ensure!(acted["user"] == "ann" && acted["on_behalf_of"] == "4321");
    ensure!(find("path", "/open/missing").is_err());
    ensure!(find("path", "/back/sub/f")?["user"] == "ann");
    ensure!(find("to", "/after")?["path"] == "/before");
    find("path", "/after/last")?;
    let mut after_key = slow.split("request=").skip(1);
    let request = after_key.next().and_then(|rest| rest.split(' ').next());
    ensure!(find("request", request.context("no id")?)?["path"] == "/slow");
    Ok(())
}

mod long {
    use super::*;
    use quarry_tests::power::LoopDisk;

    fn make_directories(cluster: &Processes<'_>, prefix: &str) -> Result<()> {
        let paths = (0..200).map(|number| format!("/{prefix}{number}"));
        cluster.ok(["mkdir".to_owned()].into_iter().chain(paths))?;
        cluster
            .ok(["mkdir".to_owned(), format!("/{prefix}")])
            .map(drop)
    }

    fn count(log: &[Value], prefix: &str) -> Result<usize> {
        let is_ours = |record: &&Value| {
            (record["path"].as_str()).is_some_and(|path| path[1..].starts_with(prefix))
        };
        Ok(records(log)?.values().filter(is_ours).count())
    }

    #[test]
    fn the_log_survives_a_full_disk_and_a_power_cut() -> Result<()> {
        let scratch = tempfile::tempdir()?;
        let disk = LoopDisk::new(scratch.path(), "logs", 32 << 20)?;
        let (logs, server) = (disk.path(), METASERVERS[0]);
        let mut cluster = create(&scratch.path().join("cluster"), logs, 1)?;
        cluster.start_all(1)?;
        wait_for_path(logs, server, "/home")?;

        let filler = logs.join("filler");
        let mut file = fs::File::create(&filler)?;
        while std::io::Write::write_all(&mut file, &[0; 1_024]).is_ok() {}
        drop(file);
        make_directories(&cluster, "full")?;
        wait_until("the status shows the failure", || {
            let status = cluster.quarry(["status", "--workers"]).output()?;
            Ok(String::from_utf8(status.stdout)?.contains("cannot write the audit log"))
        })?;
        ensure!(count(&read(logs, server)?, "full")? < 201);
        fs::remove_file(filler)?;
        ensure!(count(&wait_for_path(logs, server, "/full")?, "full")? == 201);

        make_directories(&cluster, "cut")?;
        cluster.kill(server)?;
        disk.cut_power()?;
        let survived = count(&read(logs, server)?, "cut")?;
        println!("{survived} of 201 records survived the power cut");
        cluster.start(server)?;
        cluster.ok(["mkdir", "/end"])?;
        let log = wait_for_path(logs, server, "/end")?;
        ensure!(count(&log, "cut")? == 201 && count(&log, "full")? == 201);
        cluster.stop(server)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_eviction_is_recorded_with_the_evicted_client() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = create(&dir.path().join("cluster"), dir.path(), 1)?;
    cluster.start_several(&METASERVERS[..1])?;
    cluster.wait_until_all_vote()?;
    let client = Client::connect(ClientFile::load(&cluster.client_file())?).await?;
    let _lock = client.lock(b"/l", LockOptions::default()).await?;
    let all = client.list_clients().await?;
    let own = all.iter().find(|one| one.locks().count() == 1);
    let id = own.context("the holder is listed")?.id;
    client.evict(id).await?;
    let is_it = |line: &Value| {
        line["op"] == "admin" && line["detail"].to_string().contains(&id.to_string())
    };
    wait_until("the eviction is recorded", || {
        Ok(read(dir.path(), METASERVERS[0])?.iter().any(is_it))
    })
}
