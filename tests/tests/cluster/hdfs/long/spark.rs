//! Spark's file formats and checkpoints. The jobs are in `tests/hdfs/spark`.

use anyhow::{Result, ensure};
use quarry_tests::hdfs::{Site, checkout};
use quarry_tests::run::ok;
use std::path::PathBuf;
use std::process::Command;

/// Options that make a JVM start quickly and stay small.
pub const SMALL_JVM: &str = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -XX:-UsePerfData";

/// Returns Spark's installation directory.
pub fn home() -> Result<PathBuf> {
    let output = ok(&mut Command::new(
        checkout().join("scripts/setup/pyspark.sh"),
    ))?;
    Ok(String::from_utf8(output.stdout)?.trim_end().into())
}

/// Adds `--conf` for each setting, and then the job's file, to a `spark-submit` command.
pub fn add_job(submit: &mut Command, settings: &[&str], job: &str) {
    for setting in settings.iter().copied().chain(["spark.ui.enabled=false"]) {
        submit.args(["--conf", setting]);
    }
    submit.arg(checkout().join("tests/hdfs/spark").join(job));
}

#[test]
fn partitioned_parquet_and_a_streaming_checkpoint_are_read_back() -> Result<()> {
    let site = Site::start(2)?;
    site.dev.ok(["mkdir", "-m", "777", "/events"])?;
    let home = home()?;
    let mut submit = site.hadoop.command(&home.join("bin/spark-submit"));
    submit
        .env("SPARK_HOME", &home)
        .env("SPARK_LOCAL_IP", "127.0.0.1")
        .env("JAVA_TOOL_OPTIONS", SMALL_JVM);
    let settings = [
        "spark.master=local[2]",
        "spark.sql.shuffle.partitions=2",
        "spark.eventLog.enabled=true",
        "spark.eventLog.dir=hdfs://quarry/events",
    ];
    add_job(&mut submit, &settings, "tables.py");
    ok(&mut submit)?;

    // The job checks its results. These show that it wrote them to this cluster.
    let table = String::from_utf8(site.dev.ok(["ls", "/spark/table"])?.stdout)?;
    let expected = ["_SUCCESS", "day=0", "day=1", "day=2"];
    ensure!(table.lines().eq(expected), "{table}");
    site.dev.ok(["stat", "/spark/checkpoint/commits/1"])?;
    ensure!(!site.dev.ok(["ls", "/events"])?.stdout.is_empty());
    Ok(())
}
