//! TeraGen, TeraSort and TeraValidate on YARN, with real containers.

use super::Background;
use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::Dev;
use quarry_tests::hdfs::{Gateway, Hadoop, USER, prepare};
use quarry_tests::run::ok;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

/// Rows of 100 bytes.
const ROWS: usize = 200_000;

const ADDRESSES: [&str; 3] = ["127.0.0.1:8020", "127.0.0.1:8021", "127.0.0.1:8022"];

/// Hadoop's programs with a token, configured by `quarry gateway hdfs config`.
struct Jobs<'a> {
    hadoop: Hadoop,
    token: &'a Path,
}

impl Jobs<'_> {
    fn java(&self, class: &str) -> Command {
        let mut command = self.hadoop.java(class);
        command.env("HADOOP_TOKEN_FILE_LOCATION", self.token);
        command
    }

    /// Blocks of 1 MiB give each file many pipelines. A task still reads a whole file.
    fn tera(&self, program: &str, args: &[&str]) -> Command {
        let mut command = self.java(&format!("org.apache.hadoop.examples.terasort.{program}"));
        command
            .env("HADOOP_LOG_LEVEL", "INFO")
            .arg("-Ddfs.blocksize=1m")
            .arg("-Dmapreduce.input.fileinputformat.split.minsize=100000000")
            .args(args);
        command
    }
}

fn files(dev: &Dev, dir: &str) -> Result<String> {
    // This fails while the directory does not exist, or when the job renames it during the listing.
    let output = dev.quarry(["find", dir, "-type", "f"]).output()?;
    Ok(String::from_utf8(output.stdout)?)
}

fn read_parts(dev: &Dev, dir: &str) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    for part in files(dev, dir)?.lines().collect::<BTreeSet<_>>() {
        if part.contains("/part-") {
            bytes.extend(dev.ok(["cat", part])?.stdout);
        }
    }
    Ok(bytes)
}

fn leader(dev: &Dev) -> Result<String> {
    let status = dev.ok(["metaserver", "status", "--json"])?;
    let status: Value = serde_json::from_slice(&status.stdout)?;
    let all = status.as_array().context("a list of metaservers")?;
    let leader = all.iter().find(|server| server["leads"] == true);
    Ok(format!("meta-{}", leader.context("no leader")?["server"]))
}

/// Kills servers while the maps run, and again while the reducers write.
fn sort_under_faults(
    dev: &Dev,
    gateways: &mut [Gateway],
    mut sort: Background,
    output: &str,
) -> Result<()> {
    let is_unfinished = || Ok::<_, anyhow::Error>(!files(dev, output)?.contains("_SUCCESS"));
    let temporary = format!("{output}/_temporary");
    sort.wait_for("the job is set up", |_| {
        Ok(dev.quarry(["stat", &temporary]).output()?.status.success())
    })?;
    let first_leader = leader(dev)?;
    gateways[0].kill()?;
    dev.dev(&["kill", "data-1"])?;
    dev.dev(&["kill", &first_leader])?;
    ensure!(is_unfinished()?, "the job ended before the first faults");
    dev.dev(&["start", &first_leader])?;
    gateways[0].start_again()?;

    sort.wait_for("a reducer writes", |_| {
        Ok(files(dev, output)?.contains("part-r-"))
    })?;
    gateways[1].kill()?;
    dev.dev(&["kill", &leader(dev)?])?;
    ensure!(is_unfinished()?, "the job ended before the second faults");
    sort.finish()
}

#[test]
fn terasort_is_correct_with_tokens_and_while_servers_are_killed() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let path = |name| scratch.path().join(name);
    let dev = Dev::start_with(&path("cluster"), 3, &["--processes", "--metaservers", "3"])?;
    prepare(|args| dev.quarry(args))?;
    let add_user = ["user", "add", "gateway", "--gateway", "--out"];
    ok(dev.quarry(add_user).arg(path("gateway.toml")))?;
    let mut gateways = Vec::new();
    for address in ADDRESSES {
        // Without --simple, every container depends on the token that YARN passes to it.
        let mut command = dev.quarry(["gateway", "hdfs"]);
        command.env("QUARRY_CLUSTER", path("gateway.toml"));
        gateways.push(Gateway::start(command, address)?);
    }
    let token = path("token");
    let jobs = Jobs {
        hadoop: Hadoop::new(&path("hadoop"), &ADDRESSES)?,
        token: &token,
    };
    let conf = jobs.hadoop.conf_dir();
    ok(dev
        .quarry(["gateway", "hdfs", "config", "--force", "--out"])
        .arg(&conf))?;
    ok(dev
        .quarry(["gateway", "hdfs", "token", "--user", USER, "--out"])
        .arg(&token))?;

    let mut yarn = jobs.java("MiniYarn");
    let mut yarn = Background::start(yarn.arg(&conf), &path("yarn.log"))?;
    yarn.wait_for("YARN is ready", |yarn| {
        Ok(yarn.output().lines().any(|line| line == "ready"))
    })?;

    let generate = ["-Dmapreduce.job.maps=2", &ROWS.to_string(), "/in"];
    let log = ok(&mut jobs.tera("TeraGen", &generate))?.stderr;
    ensure!(
        String::from_utf8_lossy(&log).contains("Submitted application"),
        "not on YARN"
    );
    ok(&mut jobs.tera("TeraSort", &["-Dmapreduce.job.reduces=2", "/in", "/out"]))?;
    ok(&mut jobs.tera("TeraValidate", &["/out", "/report"]))?;
    let report = String::from_utf8(dev.ok(["cat", "/report/part-r-00000"])?.stdout)?;
    ensure!(
        report.starts_with("checksum") && report.lines().count() == 1,
        "{report}"
    );

    let input = read_parts(&dev, "/in")?;
    let mut rows: Vec<&[u8]> = input.chunks(100).collect();
    ensure!(rows.len() == ROWS);
    rows.sort_unstable();
    let expected = rows.concat();
    ensure!(read_parts(&dev, "/out")? == expected, "wrong output");

    let mut sort = jobs.tera("TeraSort", &["-Dmapreduce.job.reduces=3", "/in", "/again"]);
    let sort = Background::start(&mut sort, &path("sort.log"))?;
    sort_under_faults(&dev, &mut gateways, sort, "/again")?;
    ensure!(
        read_parts(&dev, "/again")? == expected,
        "wrong output after faults"
    );
    yarn.finish()
}
