//! The integration suite of the `object_store` crate, which DataFusion, Polars and delta-rs use for S3.

use anyhow::{Context, Result, ensure};
use object_store::aws::{AmazonS3Builder, Checksum, S3CopyIfNotExists};
use object_store::integration as suite;
use quarry_tests::cluster::Dev;
use serde_json::Value;

/// Adds a bucket and an access key to the cluster, and configures a client for them.
fn client_of(dev: &Dev) -> Result<AmazonS3Builder> {
    dev.ok(["mkdir", "/suite"])?;
    let admin: Value = serde_json::from_slice(&dev.ok(["whoami", "--json"])?.stdout)?;
    let name = admin["name"].as_str().context("no user name")?;
    let added = dev.ok(["user", "key", "add", name, "--json"])?;
    let key: Value = serde_json::from_slice(&added.stdout)?;
    Ok(AmazonS3Builder::new()
        .with_endpoint("http://127.0.0.1:9000")
        .with_allow_http(true)
        .with_region("us-east-1")
        .with_bucket_name("suite")
        .with_access_key_id(key["access_key"].as_str().context("no access key")?)
        .with_secret_access_key(key["secret_key"].as_str().context("no secret key")?)
        .with_copy_if_not_exists(S3CopyIfNotExists::Multipart))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_suite_of_object_store_passes() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    // A test has its own network namespace, so the port is free.
    let dev = Dev::start_with(&scratch.path().join("cluster"), 3, &["--s3", "9000"])?;
    let builder = client_of(&dev)?;
    let store = builder.clone().build()?;

    // Each function panics if it fails. Some expect the bucket as an earlier one has left it.
    Box::pin(suite::put_get_delete_list(&store)).await;
    Box::pin(suite::list_with_offset_exclusivity(&store)).await;
    Box::pin(suite::get_opts(&store)).await;
    Box::pin(suite::list_uses_directories_correctly(&store)).await;
    Box::pin(suite::list_with_delimiter(&store)).await;
    Box::pin(suite::rename_and_copy(&store)).await;
    Box::pin(suite::stream_get(&store)).await;
    Box::pin(suite::multipart(&store, &store)).await;
    Box::pin(suite::multipart_with_opts(&store, &store)).await;
    Box::pin(suite::multipart_put_part_out_of_order(&store, &store)).await;
    Box::pin(suite::multipart_race_condition(&store, true)).await;
    Box::pin(suite::multipart_out_of_order(&store)).await;
    Box::pin(suite::put_get_attributes(&store)).await;
    Box::pin(suite::list_paginated(&store, &store)).await;
    Box::pin(suite::copy_if_not_exists(&store)).await;
    Box::pin(suite::copy_rename_nonexistent_object(&store)).await;
    Box::pin(suite::put_opts(&store, true)).await;
    let missing = Box::pin(suite::get_nonexistent_object(&store, None)).await;
    ensure!(
        matches!(missing, Err(object_store::Error::NotFound { .. })),
        "{missing:?}"
    );

    for variant in [
        builder.clone().with_unsigned_payload(true),
        builder.clone().with_checksum_algorithm(Checksum::SHA256),
        builder.with_checksum_algorithm(Checksum::CRC64NVME),
    ] {
        let store = variant.build()?;
        Box::pin(suite::put_get_delete_list(&store)).await;
        Box::pin(suite::multipart(&store, &store)).await;
    }
    Ok(())
}
