//! A mount returns the registrations of evicted entries, and stays coherent meanwhile.

use super::old_kernel::InUse;
use crate::mounts::mounted;
use anyhow::{Result, ensure};
use quarry_tests::cluster::Sandbox;
use quarry_tests::mounts::Mount;
use quarry_tests::run::wait_until;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

#[test]
fn a_mount_that_returns_registrations_sees_every_change() -> Result<()> {
    let it = Sandbox::start(1)?;
    let at = |name: &str| it.scratch.path().join(name);
    let mut command = it.dev.quarry(["mount"]);
    command.env("QUARRY_TEST_CACHED_NAMES", "8");
    command.env("QUARRY_LOG", "quarry_client::meta::invalidation=debug");
    command.stderr(File::create(at("log"))?);
    let small = Mount::new(command, &at("small"))?;
    let other = mounted(&it.dev, &at("other"), &[])?;
    let in_use = InUse::new(small.at("busy"), &at("local"))?;
    fs::write(other.at("open"), [0])?;
    let (open, mut byte) = (File::open(small.at("open"))?, [0]);
    open.read_exact_at(&mut byte, 0)?;
    let returns = || -> Result<usize> {
        let log = fs::read_to_string(at("log"))?;
        Ok(log.matches("returned cache registrations").count())
    };

    for round in 1..=2 {
        let name = |file: usize| format!("{round}-{file}");
        let (before, count) = (returns()?, 30);
        // The scan is repeated, because a slow machine may lose the stream and its queue.
        wait_until("registrations are returned", || {
            ensure!((0..2 * count).all(|file| !small.at(name(file / 2)).exists()));
            Ok(returns()? > before)
        })?;
        fs::write(other.at("open"), [round])?;
        open.read_exact_at(&mut byte, 0)?;
        ensure!(byte == [round]);
        for file in 0..count {
            File::create(other.at(name(file)))?;
            ensure!(small.at(name(file)).exists());
        }
    }
    // The kernel has kept these inodes beyond their eviction from the mount's cache.
    for name in (0..30).map(|file| format!("1-{file}")) {
        fs::write(other.at(&name), "new")?;
        ensure!(small.at(&name).metadata()?.len() == 3);
    }
    in_use.check("returning registrations")?;
    drop(open);
    in_use.end()?;
    small.end()?;
    other.end()
}
