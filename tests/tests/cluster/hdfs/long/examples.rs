//! The word counts of `examples/`, which start a development cluster and use it under the local account's name.

use anyhow::{Result, ensure};
use quarry_tests::hdfs::checkout;
use quarry_tests::run::{ok, quarry};
use std::fs;
use std::process::Command;

fn counts_words(script: &str) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    fs::write(scratch.path().join("a"), "To be, or not to be:\n")?;
    fs::write(scratch.path().join("b c"), "to Größe\r\n")?;
    let output = ok(Command::new(checkout().join(script))
        .args(["a", "b c"])
        .current_dir(scratch.path())
        .env("QUARRY_BINARY", quarry())
        .env("LC_ALL", "C.UTF-8")
        .env_remove("HADOOP_USER_NAME"))?;
    let printed = String::from_utf8(output.stdout)?;
    let counts = printed.lines().filter(|line| line.contains('\t'));
    let expected = ["to\t3", "be\t2", "größe\t1", "not\t1", "or\t1"];
    ensure!(counts.eq(expected), "{printed}");
    Ok(())
}

#[test]
fn the_mapreduce_example_counts_words() -> Result<()> {
    counts_words("examples/mapreduce/run.sh")
}

#[test]
fn the_spark_example_counts_words() -> Result<()> {
    counts_words("examples/spark/run.sh")
}
