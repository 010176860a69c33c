//! Restores keep the settings of directories, and overwrites keep the access to files. Each test has three shards.

use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile, PublishOptions};
use quarry_tests::cluster::Dev;
use quarry_tests::run::{ok, quarry};
use std::path::Path;
use std::process::Command;

const PRELUDE: &str = include_str!("../coordination/prelude.sh");

/// Starts a cluster in `scratch`, and runs a script against it.
fn run(scratch: &Path, script: &str) -> Result<Dev> {
    let dev = Dev::start_with(&scratch.join("cluster"), 1, &["--shards", "3"])?;
    let binary = quarry();
    let binaries = binary.parent().context("the binary is in a directory")?;
    ok(Command::new("bash")
        .args(["-c", &format!("{PRELUDE}{script}")])
        .current_dir(scratch)
        .env("PATH", format!("{}:/usr/sbin:/usr/bin", binaries.display()))
        .env("QUARRY_CLUSTER", dev.client_file())
        .env("XDG_CONFIG_HOME", scratch.join("xdg")))?;
    Ok(dev)
}

#[test]
fn the_settings_of_directories_survive_restores() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    run(scratch.path(), include_str!("settings/restores.sh"))?.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_contents_do_not_change_who_has_access() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut dev = run(scratch.path(), include_str!("settings/overwrites.sh"))?;
    let client = Client::connect(ClientFile::load(&dev.client_file())?).await?;
    let access = || dev.ok(["acl", "get", "/here/f"]).map(|got| got.stdout);
    let before = access()?;
    let options = PublishOptions::default();
    client.publish(b"/here/f", &b"a"[..], options).await?;
    ensure!(access()? == before, "publish changed the access");
    let mut transaction = client.transaction();
    transaction.put(b"/here/f", "b");
    Box::pin(transaction.commit()).await?;
    ensure!(access()? == before, "a transaction changed the access");
    client.close().await?;
    dev.stop()
}
