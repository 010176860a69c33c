//! Random system calls give the same results on a mount and on a local disk. `scripts/model.sh` runs more seeds.

use anyhow::Result;
use quarry_tests::cluster::Dev;
use quarry_tests::model::call::Kind;
use quarry_tests::model::{Arena, seeds};
use quarry_tests::mounts::Mount;
use quarry_tests::power::LoopDisk;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The third mount, which caches nothing.
const WITNESS: &str = "mount 2";

fn check(kind: Kind, mounts: usize, few: u64) -> Result<()> {
    check_with(kind, mounts, few, "defaults")
}

/// `options` go to every mount but the witness.
fn check_with(kind: Kind, mounts: usize, few: u64, options: &str) -> Result<()> {
    check_in(false, kind, mounts, few, options)
}

/// With `is_spread`, the directories of each sequence lie in three shards.
fn check_in(is_spread: bool, kind: Kind, mounts: usize, few: u64, options: &str) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    // Other users call as well.
    fs::set_permissions(scratch.path(), Permissions::from_mode(0o755))?;
    let disk = LoopDisk::new(scratch.path(), "disk", 16 << 30)?;
    let flags: &[&str] = if is_spread { &["--shards", "3"] } else { &[] };
    let mut dev = Dev::start_with(&disk.path().join("cluster"), 3, flags)?;
    let local = disk.path().join("local");
    fs::create_dir(&local)?;
    let places: Vec<_> = (0..mounts)
        .map(|at| scratch.path().join(format!("mount {at}")))
        .collect();
    {
        let mount = |place: &Path| {
            let mut command = dev.quarry(["mount", "--allow-other"]);
            command.env("QUARRY_TEST_EAGER_ADOPTION", "1");
            command
                .arg("-o")
                .arg(if place.ends_with(WITNESS) { "strict" } else { options });
            Mount::new(command, place)
        };
        let mut arena = Arena::new(&local, &places, &mount)?;
        if is_spread {
            arena = arena.spread();
        }
        arena.check(kind, seeds(few)?)?;
    }
    dev.stop()
}

#[test]
fn a_mount_does_what_a_local_disk_does() -> Result<()> {
    check(Kind::One, 1, 12)
}

/// Each mount sees the other's synced writes at once, also in open files.
#[test]
fn two_mounts_are_one_file_system() -> Result<()> {
    check(Kind::Two, 2, 8)
}

#[test]
fn two_mounts_that_race_keep_nothing_old() -> Result<()> {
    check(Kind::Racing, 3, 8)
}

#[test]
fn a_killed_mount_loses_nothing_that_was_synced() -> Result<()> {
    check(Kind::Killed, 1, 8)
}

#[test]
fn a_writeback_mount_does_what_a_local_disk_does() -> Result<()> {
    check_with(Kind::One, 1, 2, "writeback")
}

mod long {
    use super::*;

    #[test]
    fn two_writeback_mounts_are_one_file_system() -> Result<()> {
        check_with(Kind::Two, 2, 8, "writeback")
    }

    #[test]
    fn two_writeback_mounts_that_race_keep_nothing_old() -> Result<()> {
        check_with(Kind::Racing, 3, 8, "writeback")
    }

    #[test]
    fn over_three_shards_a_mount_does_what_a_local_disk_does() -> Result<()> {
        check_in(true, Kind::One, 1, 12, "defaults")
    }

    #[test]
    fn over_three_shards_two_mounts_are_one_file_system() -> Result<()> {
        check_in(true, Kind::Two, 2, 8, "defaults")
    }

    #[test]
    fn over_three_shards_racing_mounts_keep_nothing_stale() -> Result<()> {
        check_in(true, Kind::Racing, 3, 8, "defaults")
    }

    #[test]
    fn over_three_shards_a_writeback_mount_does_what_a_local_disk_does() -> Result<()> {
        check_in(true, Kind::One, 1, 2, "writeback")
    }
}
