//! Hadoop's file system contract tests.

use super::run_suite;
use anyhow::Result;
use quarry_tests::hdfs::Site;

/// These need a bulk delete of more than one path, which the HDFS client lacks. They skip themselves on HDFS too.
const SKIPPED: &[&str] = &[
    "BulkDelete.testChildPaths",
    "BulkDelete.testDeletePathsDirectory",
    "BulkDelete.testDeleteSamePathsMoreThanOnce",
];

#[test]
fn the_contract_tests_pass_as_on_hdfs() -> Result<()> {
    let site = Site::start(3)?;
    run_suite(site.hadoop.java("Suite").arg("Contract"), 320, SKIPPED)
}
