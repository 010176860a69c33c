//! All files of `tests/s3`, the manual's page, and the suite of the `object_store` crate.

mod store_suite;

use super::{NO_INSTANCE_METADATA, clients, pytest};
use crate::manual::run_examples_with;
use anyhow::Result;

fn run_file(file: &str) -> Result<()> {
    pytest(3, &[], &[file])
}

#[test]
fn objects() -> Result<()> {
    run_file("test_objects.py")
}

#[test]
fn listings() -> Result<()> {
    run_file("test_listing.py")
}

#[test]
fn multipart_uploads() -> Result<()> {
    run_file("test_multipart.py")
}

#[test]
fn keys_signatures_and_permissions() -> Result<()> {
    run_file("test_access.py")
}

#[test]
fn objects_are_files() -> Result<()> {
    run_file("test_files.py")
}

#[test]
fn interfaces_agree_about_trees() -> Result<()> {
    run_file("test_trees.py")
}

#[test]
fn aws_cli_rclone_and_duckdb() -> Result<()> {
    run_file("test_tools.py")
}

#[test]
fn polars_and_delta() -> Result<()> {
    run_file("test_tables.py")
}

#[test]
fn rights() -> Result<()> {
    run_file("test_rights.py")
}

#[test]
fn lifecycle_rules() -> Result<()> {
    run_file("test_lifecycle.py")
}

#[test]
fn slow_clients() -> Result<()> {
    run_file("test_slow_clients.py")
}

#[test]
fn browsers() -> Result<()> {
    run_file("test_web.py")
}

#[test]
fn applications() -> Result<()> {
    run_file("test_applications.py")
}

#[test]
fn after_an_upgrade() -> Result<()> {
    run_file("test_upgrade.py")
}

#[test]
fn failures_and_memory() -> Result<()> {
    let flags = ["--metaservers", "3", "--processes"];
    pytest(4, &flags, &["test_failures.py"])
}

#[test]
fn the_manual_runs() -> Result<()> {
    let clients = clients()?;
    let run = |page| run_examples_with(page, &[clients.as_path()], &[NO_INSTANCE_METADATA]);
    run("docs/connect/s3.md")?;
    run("docs/connect/s3-web.md")
}
