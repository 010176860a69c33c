//! Hadoop's file system contract tests.

use super::run_suite;
use anyhow::Result;
use quarry_tests::hdfs::Site;

/// These need a bulk delete of more than one path, which the HDFS client lacks. They skip themselves on HDFS too.
pub const SKIPPED: &[&str] = &[
    "BulkDelete.testChildPaths",
    "BulkDelete.testDeletePathsDirectory",
    "BulkDelete.testDeleteSamePathsMoreThanOnce",
];

#[test]
fn the_contract_tests_pass_as_on_hdfs() -> Result<()> {
    let site = Site::start(3)?;
    run_suite(site.hadoop.java("Suite").arg("Contract"), 320, SKIPPED)
}

mod long {
    use super::*;

    /// Each test makes its own directory in `/`, and so gets the next shard.
    #[test]
    fn the_contract_tests_pass_over_three_shards() -> Result<()> {
        let site = Site::start_with(3, &["--shards", "3"])?;
        site.dev.ok(["policy", "set", "/", "placement=spread"])?;
        run_suite(site.hadoop.java("Suite").arg("Contract"), 320, SKIPPED)
    }
}
