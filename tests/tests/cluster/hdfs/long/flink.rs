//! Flink's `FileSink`, which recovers a file with `recoverLease`, `truncate` and `append`. The job is in
//! `tests/hdfs/applications/flink`.

use super::Background;
use anyhow::{Context, Result, ensure};
use quarry_tests::hdfs::Site;
use quarry_tests::run::ok;
use serde_json::Value;

const RECORDS: usize = 20_000;

/// Returns the path and the status of the sink's file, which must be the only one.
fn only_file(site: &Site) -> Result<(String, Value)> {
    let files = site.dev.stdout(&["find", "/lines", "-type", "f"])?;
    ensure!(files.lines().count() == 1, "not one file:\n{files}");
    let path = files.trim_end();
    let status = site.dev.parsed(&["stat", "--json", path])?;
    Ok((path.to_owned(), status[0].clone()))
}

#[test]
fn each_record_is_written_once_over_a_kill_between_checkpoints() -> Result<()> {
    let site = Site::start(2)?;
    let job = || {
        let mut command = site.hadoop.application("flink");
        command.args(["Lines", &RECORDS.to_string()]);
        command
    };
    let lines = (1..=RECORDS).map(|number| format!("{number:0100}\n"));
    let expected: String = lines.collect();

    let mut first_run = Background::start(&mut job(), &site.scratch.path().join("flink.log"))?;
    first_run.wait_for("the checkpoint is complete", |run| {
        Ok(!run.reported("checkpoint ").is_empty())
    })?;
    // The checkpoint is in the first half, so the recovery has to remove the bytes beyond that.
    first_run.wait_for("more than half is stored", |_| {
        let size = only_file(&site)?.1["size"].as_u64().context("a size")?;
        Ok(size > expected.len() as u64 / 2)
    })?;
    first_run.kill()?;
    let (_, abandoned) = only_file(&site)?;

    ok(job().args(first_run.reported("checkpoint ")))?;
    let (path, finished) = only_file(&site)?;
    ensure!(path.starts_with("/lines/part-"), "not committed: {path}");
    ensure!(
        finished["inode"].is_string() && finished["inode"] == abandoned["inode"],
        "Flink did not continue the same file: {abandoned} became {finished}"
    );
    let written = site.dev.stdout(&["cat", &path])?;
    let mut pairs = written.lines().zip(expected.lines());
    ensure!(
        written == expected,
        "{} lines of {RECORDS}; first difference: {:?}",
        written.lines().count(),
        pairs.find(|(found, wanted)| found != wanted)
    );
    Ok(())
}
