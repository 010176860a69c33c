//! Directories with very many entries.

use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile};
use quarry_common::wire::meta::Op;
use quarry_tests::cluster::Dev;
use quarry_tests::mounts::{Mount, require_linux};
use quarry_tests::run::wait_until;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;

/// The number of names in the large directory.
const MANY: u64 = 1_000_000;

/// The number in a directory that is emptied through the mount.
const SOME: u64 = 10_000;

/// The number of concurrent creations.
const MAKERS: u64 = 128;

fn name(number: u64) -> String {
    format!("file {number:07}")
}

/// Creates a directory with `count` files through the library, which can run many calls concurrently.
fn make(dev: &Dev, path: &str, count: u64) -> Result<()> {
    let file = ClientFile::load(&dev.client_file())?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let client = Client::connect(file).await?;
        let parent = client.mkdir(path.as_bytes(), 0o777).await?.inode;
        let mut makers = tokio::task::JoinSet::new();
        for maker in 0..MAKERS {
            let client = client.clone();
            makers.spawn(async move {
                for number in (maker..count).step_by(MAKERS as usize) {
                    let op = Op::Create {
                        parent,
                        name: name(number).into_bytes(),
                        mode: 0o600.into(),
                        exclusive: true,
                    };
                    client.mutate(op).await?;
                }
                anyhow::Ok(())
            });
        }
        while let Some(made) = makers.join_next().await {
            made??;
        }
        Ok(client.close().await?)
    })
}

/// Lists a directory while a hundred names are removed and as many added. Every other name must appear exactly once.
fn list_while_it_changes(dir: &Path, count: u64) -> Result<()> {
    let mut seen = BTreeSet::new();
    for (at, entry) in (0..).zip(fs::read_dir(dir)?) {
        let found = entry?.file_name().into_string().ok().context("utf-8")?;
        if at % (count / 100) == 0 {
            // Remove a name that was listed, and add a new one.
            fs::remove_file(dir.join(&found))?;
            File::create(dir.join(format!("{found} new")))?;
        }
        ensure!(!seen.contains(&found), "{found} is listed twice");
        seen.insert(found);
    }
    let missing = (0..count).map(name).find(|name| !seen.contains(name));
    ensure!(missing.is_none(), "{missing:?} is not listed");
    Ok(())
}

/// The number of inodes that the kernel caches, for all file systems.
fn kernels_inodes() -> Result<u64> {
    let counts = fs::read_to_string("/proc/sys/fs/inode-nr")?;
    Ok(counts
        .split_whitespace()
        .next()
        .context("a count")?
        .parse()?)
}

pub fn changing_directories(dev: &Dev, mount: &Mount) -> Result<()> {
    make(dev, "/some", SOME)?;
    list_while_it_changes(&mount.at("some"), SOME)?;
    Ok(fs::remove_dir_all(mount.at("some"))?)
}

pub fn large_directories(dev: &Dev, mount: &Mount) -> Result<()> {
    require_linux(6, 18)?;
    make(dev, "/many", MANY)?;
    let before = kernels_inodes()?;
    list_while_it_changes(&mount.at("many"), MANY)?;
    // Each takes memory in the mount process.
    wait_until("the kernel forgets most of them", || {
        Ok(kernels_inodes()? < before + MANY / 2)
    })?;
    dev.ok(["rm", "-r", "/many"]).map(drop)
}
