//! Mounts of a tree that spans three metadata shards.

use super::TwoMounts;
use anyhow::{Context, Result, ensure};
use quarry_common::ids::InodeId;
use quarry_tests::mounts::Mount;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};

/// Contents that are too long to be stored inline.
fn text(round: u32) -> String {
    format!("round {round} ").repeat(100)
}

/// A change in any participant of a transaction must reach both mounts before the call returns.
fn changes_are_visible_at_once(one: &Mount, other: &Mount) -> Result<()> {
    fs::write(one.at("zero/file"), text(0))?;
    let dirs = ["zero", "one", "two"];
    for round in 1..=6 {
        let [from, to] = [round - 1, round].map(|at| dirs[at as usize % 3]);
        let (old, new) = (format!("{from}/file"), format!("{to}/file"));
        // This fills the caches, also with the absence of the new name.
        for mount in [one, other] {
            ensure!(fs::read_to_string(mount.at(&old))? == text(round - 1));
            ensure!(!mount.at(&new).exists() && fs::read_dir(mount.at(to))?.count() == 0);
        }
        fs::rename(one.at(&old), one.at(&new))?;
        for mount in [one, other] {
            ensure!(
                !mount.at(&old).exists() && mount.at(&new).exists(),
                "round {round}"
            );
            ensure!(fs::read_dir(mount.at(to))?.count() == 1, "round {round}");
        }
        fs::write(other.at(&new), text(round))?;
        fs::set_permissions(other.at(&new), Permissions::from_mode(0o600 + round))?;
        ensure!(fs::metadata(one.at(&new))?.mode() & 0o777 == 0o600 + round);
    }
    Ok(())
}

fn locks_and_open_files_stay_with_the_inode(one: &Mount, other: &Mount) -> Result<()> {
    fs::write(one.at("one/held"), text(1))?;
    let held = File::options()
        .read(true)
        .write(true)
        .open(one.at("one/held"))?;
    flock(&held, FlockOperation::LockExclusive)?;
    fs::rename(other.at("one/held"), other.at("two/held"))?;
    let rival = File::open(other.at("two/held"))?;
    ensure!(flock(&rival, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK));

    fs::remove_file(other.at("two/held"))?;
    held.write_all_at(text(2).as_bytes(), 0)?;
    flock(&held, FlockOperation::Unlock)?;
    flock(&rival, FlockOperation::LockShared)?;
    let mut found = vec![0; text(2).len()];
    rival.read_exact_at(&mut found, 0)?;
    ensure!(found == text(2).as_bytes());
    Ok(())
}

fn a_link_is_refused_and_a_copy_is_not(mount: &Mount) -> Result<()> {
    let (source, target) = (mount.at("one/source"), mount.at("two/target"));
    fs::write(&source, text(3))?;
    let refused = fs::hard_link(&source, &target).err();
    ensure!(refused.and_then(|error| error.raw_os_error()) == Some(libc::EXDEV));
    // This tries copy_file_range(2) first.
    fs::copy(&source, &target)?;
    ensure!(fs::read_to_string(&target)? == text(3));
    ensure!(InodeId(fs::metadata(&target)?.ino()).shard().0 == 2);
    Ok(())
}

#[test]
fn two_mounts_agree_across_shards() -> Result<()> {
    let it = TwoMounts::start(1, &["--shards", "3"], &[])?;
    for (shard, path) in [("0", "/zero"), ("1", "/one"), ("2", "/two")] {
        it.dev.ok(["mkdir", "--shard", shard, path])?;
    }
    changes_are_visible_at_once(&it.one, &it.other).context("invalidation")?;
    locks_and_open_files_stay_with_the_inode(&it.one, &it.other).context("locks")?;
    a_link_is_refused_and_a_copy_is_not(&it.one).context("links")?;
    it.end()
}
