//! Unmodified programs run on a mount as they do on a local disk.

mod appends;
mod caching;
mod delegations;
mod faults;
mod idle;
mod large;
mod linux_6_1;
mod locks;
mod memory;
mod model;
mod mountpoints;
mod permissions;
mod rules;
mod scripted;
mod shards;
mod snapshots;
mod suites;
mod sync;
mod temporary;
mod unflushed;
mod writeback;

use anyhow::{Context, Result, ensure};
use caching::pages::{
    an_open_after_a_change_reads_new_data, own_writes_survive_invalidation,
    reads_during_writes_leave_no_stale_pages,
};
use faults::outages::{
    a_mount_whose_reads_wait_is_umounted, an_outage_is_waited_for_and_can_be_killed,
    synced_writes_outlive_the_mount,
};
use large::{changing_directories, large_directories};
use mountpoints::{
    a_mount_in_use_is_umounted, a_user_mounts_and_umounts, mount_a_subdirectory,
    mount_and_umount_know_the_type, mount_errors_name_the_obstacle,
};
use quarry_tests::cluster::Dev;
use quarry_tests::compare::assert_same;
use quarry_tests::generator::{Scale, make};
use quarry_tests::mounts::Mount;
use quarry_tests::power::LoopDisk;
use quarry_tests::run::tool;
use quarry_tests::scenarios;
use rules::{rules, rules_of_containers, rules_of_id_mapping};
use std::fs::{self, File, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

/// An open file sees another mount's writes within a second. The rest allows for a busy machine.
const SEEN_WITHIN: Duration = Duration::from_millis(2_500);

fn mounted(dev: &Dev, place: &Path, options: &[&str]) -> Result<Mount> {
    Mount::new(dev.quarry([&["mount"], options].concat()), place)
}

/// Uploaded trees are visible in the mount, and the other way round.
fn trees(dev: &Dev, scratch: &Path, mount: &Mount) -> Result<()> {
    let tree = scratch.join("tree");
    make(&tree, 20_261_128, Scale::Small)?;
    dev.ok(["put", "-r", tree.to_str().context("utf-8")?, "/"])?;
    assert_same(&tree, &mount.at("tree"))?;
    tool(
        "cp",
        [
            "-a".into(),
            tree.clone().into_os_string(),
            mount.at("copy").into(),
        ],
    )?;
    assert_same(&tree, &mount.at("copy"))?;
    let back = scratch.join("back");
    dev.ok(["get", "-r", "/copy", back.to_str().context("utf-8")?])?;
    assert_same(&tree, &back)?;
    tool("rm", ["-r".into(), mount.at("copy").into_os_string()])?;
    ensure!(!mount.at("copy").exists());
    Ok(())
}

/// Two mounts write to one file, and see each other's writes.
fn two_mounts(one: &Mount, other: &Mount) -> Result<()> {
    // Appended records are whole and do not overlap.
    let append = |mount: &Mount, letter: u8| -> Result<()> {
        let mut file = OpenOptions::new()
            .append(true)
            .create(true)
            .open(mount.at("log"))?;
        for number in 0..100 {
            let record = format!("{}{number:03}\n", char::from(letter).to_string().repeat(20));
            file.write_all(record.as_bytes())?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        let first = scope.spawn(|| append(one, b'a'));
        append(other, b'b')?;
        first.join().expect("it returns errors")
    })?;
    for mount in [one, other] {
        let text = fs::read_to_string(mount.at("log"))?;
        let lines: Vec<&str> = text.lines().collect();
        ensure!(lines.len() == 200, "{} records", lines.len());
        for letter in ["a", "b"] {
            let of_one = lines.iter().filter(|line| line.starts_with(letter));
            let wanted = (0..100).map(|number| format!("{}{number:03}", letter.repeat(20)));
            ensure!(
                of_one.copied().eq(wanted),
                "records of {letter} are there once, in order"
            );
        }
    }
    // Overwrites and appends are visible without reopening.
    let writer = OpenOptions::new()
        .write(true)
        .create_new(true)
        .open(one.at("open"))?;
    writer.write_all_at(&[0; 100_000], 0)?;
    writer.sync_all()?;
    let reader = File::open(other.at("open"))?;
    let mut byte = [0];
    for round in 1..4 {
        for at in [50_000, 100_000 * u64::from(round)] {
            writer.write_all_at(&[round], at)?;
            writer.sync_all()?;
            let begun = Instant::now();
            while reader.read_at(&mut byte, at)? == 0 || byte != [round] {
                ensure!(begun.elapsed() < SEEN_WITHIN, "{round} at {at}: {byte:?}");
                thread::sleep(Duration::from_millis(20));
            }
        }
    }
    // Close-to-open consistency.
    for round in 0..20 {
        let text = format!("round {round}");
        fs::write(one.at("seen"), &text)?;
        let found = fs::read_to_string(other.at("seen"))?;
        ensure!(found == text, "{found:?} instead of {text:?}");
        fs::rename(one.at("seen"), one.at("renamed"))?;
        ensure!(!other.at("seen").exists() && other.at("renamed").exists());
        fs::rename(other.at("renamed"), other.at("seen"))?;
    }
    Ok(())
}

/// A write follows the current `O_APPEND` flag, which fcntl(2) may have changed since open(2).
fn append_flag_is_toggled(mount: &Mount, other: &Mount) -> Result<()> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true);
    let mut file = options.open(mount.at("turns"))?;
    file.write_all(b"12345")?;
    rustix::fs::fcntl_setfl(&file, rustix::fs::OFlags::APPEND)?;
    file.seek(SeekFrom::Start(0))?;
    file.write_all(b"678")?;
    let mut appends = OpenOptions::new().append(true).open(mount.at("turns"))?;
    appends.write_all(b"9")?;
    rustix::fs::fcntl_setfl(&appends, rustix::fs::OFlags::empty())?;
    appends.write_all_at(b"X", 0)?;
    drop((file, appends));
    for mount in [mount, other] {
        let text = fs::read_to_string(mount.at("turns"))?;
        ensure!(text == "X23456789", "{text:?}");
    }
    Ok(())
}

/// An open file stays usable after it is unlinked.
fn unlinked_but_open(mount: &Mount, other: &Mount) -> Result<()> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true);
    let mut file = options.open(mount.at("gone"))?;
    file.write_all(b"before")?;
    let reader = File::open(other.at("gone"))?;
    fs::remove_file(mount.at("gone"))?;
    file.write_all(b" and after")?;
    file.sync_all()?;
    file.seek(SeekFrom::Start(0))?;
    let mut text = String::new();
    file.read_to_string(&mut text)?;
    ensure!(text == "before and after", "{text:?}");
    ensure!(file.metadata()?.nlink() == 0 && file.metadata()?.len() == 16);
    // A new file with its name is independent of it.
    fs::write(mount.at("gone"), b"new")?;
    let mut all = [0; 16];
    let begun = Instant::now();
    while reader.read_at(&mut all, 0)? < all.len() {
        ensure!(begun.elapsed() < SEEN_WITHIN, "{all:?}");
        thread::sleep(Duration::from_millis(20));
    }
    ensure!(&all == b"before and after", "{all:?}");
    ensure!(fs::read(mount.at("gone"))? == b"new");
    Ok(())
}

#[test]
fn a_mount_is_unmounted_during_an_outage() -> Result<()> {
    a_mount_whose_reads_wait_is_umounted(tempfile::tempdir()?.path())
}

#[test]
fn a_full_cluster_says_so_and_loses_nothing() -> Result<()> {
    faults::full::a_full_cluster_says_so(tempfile::tempdir()?.path())
}

#[test]
fn nothing_fails_while_servers_die_and_disks_are_rebuilt() -> Result<()> {
    faults::outages::programs_continue_while_servers_fail(tempfile::tempdir()?.path())
}

/// A directory's earlier states are in its `.snapshot`.
#[test]
fn directories_show_their_snapshots() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let at = |name: &str| scratch.path().join(name);
    let mut dev = Dev::start(&at("cluster"), 1)?;
    let mount = mounted(&dev, &at("mount"), &[])?;
    snapshots::snapshots(&dev, scratch.path(), &mount)?;
    mount.end()?;
    dev.stop()
}

#[test]
fn id_mapped_mounts_behave_as_on_a_local_disk() -> Result<()> {
    let it = TwoMounts::start(1, &[], &["-o", "containers"])?;
    rules_of_id_mapping(&it.local()?, it.one.path())?;
    it.end()
}

#[test]
fn containers_have_the_rights_that_they_have_on_a_local_disk() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 16 << 30)?;
    let mut dev = Dev::start(&disk.path().join("cluster"), 1)?;
    let mount = mounted(&dev, &scratch.path().join("one"), &["-o", "containers"])?;
    let local = disk.path().join("local");
    fs::create_dir(&local)?;
    rules_of_containers(&local, mount.path())?;
    let other = mounted(&dev, &scratch.path().join("other"), &[])?;
    permissions::a_concurrently_created_file_is_checked_on_open(&mount, &other)?;
    permissions::a_former_owner_loses_access(&mount, &other)?;
    other.end()?;
    mount.end()?;
    dev.stop()
}

/// A cluster with two mounts. The fields are dropped in this order if a test fails.
struct TwoMounts {
    one: Mount,
    other: Mount,
    dev: Dev,
    disk: LoopDisk,
    scratch: tempfile::TempDir,
}

impl TwoMounts {
    /// `dev_options` go to `quarry dev`, and `options` to the first mount.
    fn start(
        dataservers: u32,
        dev_options: &[&'static str],
        options: &[&str],
    ) -> Result<TwoMounts> {
        let scratch = tempfile::tempdir()?;
        // Servers keep 5 % of a disk free, which the machine's own disk may not have.
        let disk = LoopDisk::new(scratch.path(), "disk", 16 << 30)?;
        let dev = Dev::start_with(&disk.path().join("cluster"), dataservers, dev_options)?;
        Ok(TwoMounts {
            one: mounted(&dev, &scratch.path().join("one"), options)?,
            other: mounted(&dev, &scratch.path().join("other"), &[])?,
            dev,
            disk,
            scratch,
        })
    }

    fn at(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    /// Creates a directory on a local file system, to compare a mount with.
    fn local(&self) -> Result<PathBuf> {
        let local = self.disk.path().join("local");
        fs::create_dir(&local)?;
        Ok(local)
    }

    /// Runs `scenario` with a third mount that has these `-o` options.
    fn with_third(&self, options: &str, scenario: impl FnOnce(&Mount) -> Result<()>) -> Result<()> {
        let third = mounted(&self.dev, &self.at("third"), &["-o", options])?;
        scenario(&third)?;
        third.end()
    }

    fn end(mut self) -> Result<()> {
        self.one.end()?;
        self.other.end()?;
        self.dev.stop()
    }
}

// Cache coherence between mounts.
scenarios! {
    it = TwoMounts::start(1, &[], &[]);
    cached_metadata_is_requested_once: caching::invalidation::cached_files_need_no_requests(it.one.path());
    remote_changes_are_visible_at_once: caching::invalidation::changes_are_seen_at_once(it.one.path(), it.other.path());
    a_new_owner_has_the_rights_at_once:
        it.with_third("allow_other", |shared| caching::invalidation::a_new_owner_may_change_the_mode(it.one.path(), shared.path()));
    open_files_see_remote_writes: caching::invalidation::open_files_see_what_others_write(&it.one, &it.other);
    a_growing_log_reads_as_written: caching::pages::a_log_that_grows_is_read_as_it_was_written(&it.one, &it.other);
    unflushed_data_is_not_a_hole: unflushed::buffered_writes_count_as_data(&it.one)
        .and_then(|()| unflushed::dirty_pages_of_a_mapping_count_as_data(&it.one));
    temporary_files_are_freed: temporary::only_open_unnamed_files_count_towards_the_limit(it.one.path())
        .and_then(|()| temporary::an_unlinked_temporary_file_is_not_kept_for_undelete(&it.dev, &it.one));
    cached_listings_are_correct: caching::listings::kept_listings_are_right(&it.one, &it.other);
    local_changes_look_the_same_on_every_mount: caching::invalidation::own_changes_look_the_same_everywhere(&it.one, &it.other);
    new_names_are_visible_in_a_busy_directory: caching::races::names_are_seen_in_a_directory_that_is_busy(&it.one, &it.other);
    superseded_attributes_are_not_cached: caching::races::stale_replies_are_not_cached(&it.one, &it.other);
    attributes_are_committed_with_the_data: caching::invalidation::attributes_commit_with_buffered_data(&it.one, &it.other);
    a_continued_listing_revives_no_stale_entry:
        caching::invalidation::a_resumed_listing_stays_fresh(&it.one, &it.other);
    // This mount receives no invalidations, so it makes the changes itself.
    a_continued_listing_revives_no_stale_entry_with_a_ttl:
        it.with_third("ttl=60", |ttl| caching::invalidation::a_resumed_listing_stays_fresh(ttl, ttl));
    a_stale_name_sends_no_write_to_a_deleted_file:
        it.with_third("ttl=60", |ttl| caching::stale_names::a_write_reaches_the_file_that_has_the_name(&it.one, ttl));
    a_stale_name_does_not_fail_the_rename_of_a_directory:
        it.with_third("strict", |strict| caching::stale_names::a_moved_directory_can_be_moved_on(&it.one, strict));
    an_open_file_does_not_fail_the_rename_of_a_directory: caching::stale_names::a_moved_directory_can_be_moved_on(&it.one, &it.other);
    a_rename_does_not_fail_the_lookup_of_a_moved_directory:
        it.with_third("rw", |third| caching::stale_names::a_moved_directory_is_found_during_a_rename(&it.one, third, &it.other));
    a_strict_mount_sees_remote_changes:
        it.with_third("strict", |strict| caching::invalidation::changes_are_seen_at_once(it.one.path(), strict.path()));
    a_strict_mount_sees_remote_writes:
        it.with_third("strict", |strict| caching::invalidation::open_files_see_what_others_write(&it.one, strict));
    a_strict_mount_reads_a_growing_log:
        it.with_third("strict", |strict| caching::pages::a_log_that_grows_is_read_as_it_was_written(&it.one, strict));
    two_mounts_changing_one_directory_do_not_deadlock:
        caching::invalidation::two_that_change_one_directory_do_not_stop_each_other(&it.one, &it.other);
    paths_in_use_survive_invalidations: caching::invalidation::busy_directories_survive_nearby_changes(&it.one, &it.other);
    a_stopped_mount_delays_one_mutation: caching::invalidation::a_stopped_mount_delays_others_once(&it.one, &it.other);
}

// File system semantics, and mounting itself.
scenarios! {
    it = TwoMounts::start(3, &[], &["--allow-other"]);
    trees_are_the_same_through_commands_and_mounts: trees(&it.dev, it.scratch.path(), &it.one);
    system_calls_behave_as_on_a_local_disk: rules(&it.local()?, it.one.path());
    permissions_are_enforced: permissions::rights(&it.dev, it.scratch.path(), &it.local()?, &it.one);
    large_directories_are_listed_while_they_change: changing_directories(&it.dev, &it.one);
    large_directories_are_listed_and_evicted: large_directories(&it.dev, &it.one);
    writes_from_two_mounts_reach_one_file: two_mounts(&it.one, &it.other);
    append_mode_can_be_toggled: append_flag_is_toggled(&it.one, &it.other);
    an_unlinked_file_stays_usable_while_open: unlinked_but_open(&it.one, &it.other);
    concurrent_reads_leave_no_stale_pages: reads_during_writes_leave_no_stale_pages(&it.one);
    open_sees_the_latest_contents: an_open_after_a_change_reads_new_data(&it.one, &it.other);
    a_mount_reads_its_own_writes: own_writes_survive_invalidation(&it.one, &it.other);
    synced_data_survives_a_killed_mount: synced_writes_outlive_the_mount(&it.dev, &it.at("third"));
    // The later steps use the files and the user of the first.
    a_subdirectory_is_mounted_by_command_helper_and_unprivileged_user: mount_a_subdirectory(&it.dev, it.scratch.path())
        .and_then(|()| mount_and_umount_know_the_type(&it.dev, it.scratch.path()))
        .and_then(|()| a_user_mounts_and_umounts(it.scratch.path()));
    a_busy_mount_can_be_unmounted: a_mount_in_use_is_umounted(&it.dev, it.scratch.path());
    mount_errors_name_their_cause: mount_errors_name_the_obstacle(&it.dev, it.scratch.path());
    calls_wait_out_an_outage_and_can_be_killed: {
        let third = it.at("third");
        an_outage_is_waited_for_and_can_be_killed(&mut it.dev, &it.one, &third)
    };
}
