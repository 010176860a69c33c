//! Spark schedules its tasks on the hosts that hold the data.

use super::Background;
use super::spark::{self, SMALL_JVM};
use anyhow::{Context, Result, ensure};
use quarry_tests::hdfs::{Gateway, USER, prepare};
use quarry_tests::hosts::Hosts;
use quarry_tests::processes::{CLIENTS, Net, Processes};
use quarry_tests::run::{ok, quarry, tool};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

const METASERVER: &str = "metaserver-1";

/// Each runs a dataserver, a gateway and a Spark worker.
const WORKERS: [&str; 3] = ["dataserver-1", "dataserver-2", "dataserver-3"];

const FILES: usize = 36;
const LINES_PER_FILE: usize = 2048;
const LINE_LEN: usize = 1024;

/// Spark's programs on simulated hosts.
struct Spark<'a> {
    hosts: &'a Hosts,
    home: PathBuf,
    dir: &'a Path,
}

impl<'a> Spark<'a> {
    /// Writes a hosts file for Java, so that the machine's own stays as it is.
    fn new(hosts: &'a Hosts, dir: &'a Path) -> Result<Spark<'a>> {
        let mut names = format!("127.0.0.1 localhost {}", tool("uname", ["-n"])?);
        for host in hosts.names() {
            names += &format!("{} {host}\n", hosts.address(host)?);
        }
        fs::write(dir.join("hosts"), names)?;
        let home = spark::home()?;
        Ok(Spark { hosts, home, dir })
    }

    fn on(&self, host: &str, program: &str) -> Result<Command> {
        let names = self.dir.join("hosts");
        let options = format!("{SMALL_JVM} -Djdk.net.hosts.file={}", names.display());
        let mut command = self.hosts.on(host, &self.home.join("bin").join(program));
        command
            .current_dir(self.dir)
            .env("JAVA_TOOL_OPTIONS", options)
            .env("HADOOP_CONF_DIR", self.dir.join("conf"))
            .env("HADOOP_USER_NAME", USER)
            .env("SPARK_HOME", &self.home)
            .env("SPARK_LOCAL_DIRS", self.dir)
            .env("SPARK_LOCAL_HOSTNAME", host)
            .env("SPARK_LOCAL_IP", self.hosts.address(host)?);
        Ok(command)
    }

    fn daemon(&self, host: &str, class: &str, args: &[&str]) -> Result<Background> {
        let mut command = self.on(host, "spark-class")?;
        command.arg(format!("org.apache.spark.deploy.{class}"));
        command.args(["--host", host]).args(args);
        Background::start(&mut command, &self.dir.join(format!("{host}.log")))
    }
}

/// Returns the host and the locality of each task that read input, from Spark's event log.
fn reading_tasks(events: &Path) -> Result<Vec<(String, String)>> {
    let log = fs::read_dir(events)?.next().context("no event log")??;
    let mut tasks = Vec::new();
    for line in fs::read_to_string(log.path())?.lines() {
        let event: Value = serde_json::from_str(line)?;
        if event["Task Metrics"]["Input Metrics"]["Bytes Read"].as_u64() > Some(0) {
            let info = |key: &str| event["Task Info"][key].as_str().unwrap_or("").to_owned();
            tasks.push((info("Host"), info("Locality")));
        }
    }
    Ok(tasks)
}

#[test]
fn nine_in_ten_tasks_of_a_scan_are_node_local() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let path = |name: &str| scratch.path().join(name);
    let hosts = Arc::new(Hosts::new(
        WORKERS.into_iter().chain([METASERVER, CLIENTS]),
    )?);
    let address = |host, port| Ok::<_, anyhow::Error>(format!("{}:{port}", hosts.address(host)?));
    let dataservers = WORKERS.iter().map(|host| address(host, 7420));
    let dataservers = dataservers.collect::<Result<Vec<_>>>()?;
    // With three replicas every host would hold everything. With one, chance makes a third of the tasks local.
    let mut cluster = Processes::open(&path("cluster"), Net::Hosts(hosts.clone()));
    cluster.create(
        &[address(METASERVER, 7410)?],
        &dataservers,
        &["--replicas", "1"],
    )?;
    cluster.start_all(3)?;
    prepare(|args| cluster.quarry(args))?;
    let add_user = ["user", "add", "gateway", "--gateway", "--out"];
    ok(cluster.quarry(add_user).arg(path("gateway.toml")))?;
    let mut gateways = Vec::new();
    for host in WORKERS {
        let mut command = hosts.on(host, &quarry());
        command
            .args([
                "gateway",
                "hdfs",
                "--host",
                host,
                "--simple",
                "10.98.0.0/24",
            ])
            .env("QUARRY_CLUSTER", path("gateway.toml"));
        gateways.push(Gateway::start(command, "0.0.0.0:8020")?);
    }
    ok(cluster
        .quarry(["gateway", "hdfs", "config", "--out"])
        .arg(path("conf")))?;

    fs::create_dir(path("text"))?;
    for number in 0..FILES {
        let line = format!("{number:x<width$}\n", width = LINE_LEN - 1);
        fs::write(path(&format!("text/{number}")), line.repeat(LINES_PER_FILE))?;
    }
    ok(cluster.quarry(["put", "-r"]).arg(path("text")).arg("/text"))?;

    let spark = Spark::new(&hosts, scratch.path())?;
    let master = format!("spark://{CLIENTS}:7077");
    let mut daemons = vec![spark.daemon(CLIENTS, "master.Master", &[])?];
    for host in WORKERS {
        let work = path(host).display().to_string();
        let args = [
            "--cores",
            "1",
            "--memory",
            "1g",
            "--work-dir",
            &work,
            &master,
        ];
        daemons.push(spark.daemon(host, "worker.Worker", &args)?);
    }
    daemons[0].wait_for("the workers have registered", |master| {
        Ok(master.output().matches("Registering worker").count() >= WORKERS.len())
    })?;

    fs::create_dir(path("events"))?;
    let master = format!("spark.master={master}");
    let event_log = format!("spark.eventLog.dir=file://{}", path("events").display());
    let settings = [
        master.as_str(),
        "spark.cores.max=3",
        "spark.scheduler.minRegisteredResourcesRatio=1",
        "spark.scheduler.maxRegisteredResourcesWaitingTime=300s",
        // One task per file.
        "spark.sql.files.openCostInBytes=128m",
        // The hosts share a few cores, so a first task can take longer than the default of 3 s.
        "spark.locality.wait=60s",
        "spark.eventLog.enabled=true",
        "spark.eventLog.compress=false",
        "spark.eventLog.rolling.enabled=false",
        event_log.as_str(),
    ];
    let mut submit = spark.on(CLIENTS, "spark-submit")?;
    spark::add_job(&mut submit, &settings, "scan.py");
    let carried = || -> Result<u64> { WORKERS.iter().map(|host| hosts.carried(host)).sum() };
    let before = carried()?;
    let printed = String::from_utf8(ok(submit.arg("/text"))?.stdout)?;
    let carried = carried()? - before;
    let lines = (FILES * LINES_PER_FILE).to_string();
    ensure!(printed.lines().any(|line| line == lines), "{printed}");

    let tasks = reading_tasks(&path("events"))?;
    let local = tasks.iter().filter(|(_, how)| how == "NODE_LOCAL").count();
    let used: BTreeSet<_> = tasks.iter().map(|(host, _)| host).collect();
    let scanned = (FILES * LINES_PER_FILE * LINE_LEN) as u64;
    println!(
        "{local} of {} tasks were node-local; {carried} bytes on the network for {scanned}",
        tasks.len()
    );
    ensure!(
        tasks.len() == FILES && used.len() == WORKERS.len(),
        "{tasks:?}"
    );
    ensure!(local * 10 >= tasks.len() * 9, "{tasks:?}");
    // Spark trusts the locations that it is given. The counters show that they were true.
    ensure!(carried < scanned / 4, "{carried} bytes crossed the network");
    Ok(())
}
