//! A mount sees another mount's changes at once, and sends no requests while nothing changes.

use crate::mounts::mounted;
use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::Dev;
use quarry_tests::mounts::Mount;
use quarry_tests::run::tool;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown, symlink};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

const ROUNDS: u32 = 60;

/// The minimum rate of stat calls per second on cached files, even on a busy machine. Asking the cluster reaches a
/// tenth of it at best.
const STATS_LEAST: f64 = 40_000.0;

/// The longest wait for an unresponsive mount, with a margin for a busy machine.
const STOPPED_WAIT_MAX: Duration = Duration::from_secs(4);

fn absent(path: &Path) -> Result<()> {
    let found = path.symlink_metadata();
    let is_absent = found
        .as_ref()
        .is_err_and(|error| error.kind() == ErrorKind::NotFound);
    ensure!(is_absent, "{}: {found:?}", path.display());
    Ok(())
}

fn mode(path: &Path) -> Result<u32> {
    Ok(path.symlink_metadata()?.mode() & 0o7777)
}

fn listed(dir: &Path) -> Result<BTreeSet<String>> {
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into()));
    names.collect()
}

/// One mount changes names and attributes in every way, just after the other has cached them.
pub fn changes_are_seen_at_once(one: &Path, other: &Path) -> Result<()> {
    fs::create_dir(one.join("told"))?;
    let (here, there) = (one.join("told"), other.join("told"));
    for round in 0..ROUNDS {
        let text = format!("round {round}");
        // A cached negative lookup.
        absent(&there.join("file"))?;
        absent(&there.join("dir"))?;
        fs::write(here.join("file"), &text)?;
        ensure!(fs::read_to_string(there.join("file"))? == text);
        // Attributes.
        let bits = 0o600 + round % 64;
        fs::set_permissions(here.join("file"), Permissions::from_mode(bits))?;
        ensure!(mode(&there.join("file"))? == bits);
        // Length and contents.
        let longer = text.repeat(2 + round as usize % 7);
        fs::write(here.join("file"), &longer)?;
        ensure!(there.join("file").metadata()?.len() == longer.len() as u64);
        ensure!(fs::read_to_string(there.join("file"))? == longer);
        // Replacement by another file, from either mount.
        fs::write(there.join("new"), "new")?;
        ensure!(fs::read(here.join("new"))? == b"new");
        fs::rename(here.join("new"), here.join("file"))?;
        absent(&there.join("new"))?;
        ensure!(fs::read(there.join("file"))? == b"new");
        // An exchange of two names.
        symlink(&text, here.join("link"))?;
        ensure!(fs::read_link(there.join("link"))?.as_os_str() == OsStr::new(&text));
        let (link, file) = (here.join("link"), here.join("file"));
        renameat_with(CWD, &link, CWD, &file, RenameFlags::EXCHANGE)?;
        ensure!(fs::read(there.join("link"))? == b"new");
        ensure!(fs::read_link(there.join("file"))?.as_os_str() == OsStr::new(&text));
        // A directory is renamed with its contents.
        fs::create_dir(here.join("dir"))?;
        fs::write(there.join("dir/in it"), &text)?;
        ensure!(fs::read_to_string(here.join("dir/in it"))? == text);
        fs::rename(here.join("dir"), here.join("moved"))?;
        absent(&there.join("dir/in it"))?;
        absent(&there.join("dir"))?;
        ensure!(fs::read_to_string(there.join("moved/in it"))? == text);
        let names = ["file", "link", "moved"].map(str::to_owned);
        ensure!(listed(&there)? == BTreeSet::from(names));
        fs::remove_dir_all(here.join("moved"))?;
        fs::remove_file(here.join("link"))?;
        fs::remove_file(here.join("file"))?;
        absent(&there.join("file"))?;
        ensure!(there.metadata()?.len() == 0 && there.metadata()?.nlink() == 2);
    }
    Ok(fs::remove_dir(here)?)
}

/// An open file sees another mount's overwrites and appends without being reopened.
pub fn open_files_see_what_others_write(one: &Mount, other: &Mount) -> Result<()> {
    let writer = OpenOptions::new()
        .write(true)
        .create_new(true)
        .open(one.at("shared"))?;
    writer.write_all_at(&[1; 10_000], 0)?;
    writer.sync_all()?;
    let reader = File::open(other.at("shared"))?;
    let mut bytes = vec![0; 20_000];
    for round in 1..=ROUNDS {
        let len = 10_000 + u64::from(round);
        ensure!(reader.read_at(&mut bytes, 0)? as u64 == len - 1);
        let byte = round as u8 | 1;
        writer.write_all_at(&[byte], len - 1)?;
        writer.write_all_at(&[byte], 5_000)?;
        writer.sync_all()?;
        let found = reader.read_at(&mut bytes, 0)?;
        ensure!(found as u64 == len, "{found} bytes in round {round}");
        ensure!(bytes[5_000] == byte && bytes[found - 1] == byte, "{round}");
        ensure!(bytes[..found].iter().all(|byte| *byte != 0), "{round}");
    }
    Ok(fs::remove_file(one.at("shared"))?)
}

/// All attributes of an inode except its access time.
fn shown(path: &Path) -> Result<[i64; 12]> {
    let meta = path.symlink_metadata()?;
    Ok([
        meta.ino() as i64,
        i64::from(meta.mode()),
        meta.nlink() as i64,
        i64::from(meta.uid()),
        i64::from(meta.gid()),
        meta.len() as i64,
        meta.blocks() as i64,
        meta.mtime(),
        meta.mtime_nsec(),
        meta.ctime(),
        meta.ctime_nsec(),
        meta.rdev() as i64,
    ])
}

/// A mount shows the same attributes for its own changes as other mounts do. Programs such as git compare them all.
pub fn own_changes_look_the_same_everywhere(one: &Mount, other: &Mount) -> Result<()> {
    let (here, there) = (one.at("own"), other.at("own"));
    fs::create_dir(&here)?;
    let file = here.join("file");
    let compare = |after: &str, names: &[&str]| -> Result<()> {
        for name in names {
            let (own, others) = (shown(&here.join(name))?, shown(&there.join(name))?);
            ensure!(own == others, "{name} after {after}: {own:?}, {others:?}");
        }
        Ok(())
    };
    for round in 0..20 {
        fs::write(&file, "some")?;
        compare("write", &[".", "file"])?;
        let open = OpenOptions::new().append(true).open(&file)?;
        open.metadata()?;
        std::io::Write::write_all(&mut &open, b" and more")?;
        open.metadata()?;
        drop(open);
        compare("append", &["file"])?;
        fs::hard_link(&file, here.join("second"))?;
        compare("link", &[".", "file", "second"])?;
        fs::set_permissions(&file, Permissions::from_mode(0o600 + round))?;
        compare("chmod", &["file", "second"])?;
        fs::rename(here.join("second"), here.join("third"))?;
        compare("rename", &[".", "file", "third"])?;
        let open = OpenOptions::new().write(true).open(&file)?;
        open.write_all_at(b"X", 100)?;
        open.metadata()?;
        open.sync_all()?;
        compare("fsync", &["file", "third"])?;
        open.set_len(7)?;
        open.set_modified(std::time::SystemTime::UNIX_EPOCH)?;
        drop(open);
        compare("truncate", &["file", "third"])?;
        fs::remove_file(here.join("third"))?;
        compare("unlink", &[".", "file"])?;
        fs::create_dir(here.join("dir"))?;
        compare("mkdir", &[".", "dir"])?;
        fs::remove_dir(here.join("dir"))?;
        fs::remove_file(&file)?;
        compare("rmdir", &["."])?;
    }
    Ok(())
}

/// Attributes that root sets on its own file with buffered writes are visible locally at once, and elsewhere with the
/// data.
pub fn attributes_commit_with_buffered_data(one: &Mount, other: &Mount) -> Result<()> {
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    for round in 0..9 {
        let (here, there) = (one.at("with bytes"), other.at("with bytes"));
        let mut options = OpenOptions::new();
        options.write(true).create_new(true).mode(0o600);
        let file = options.open(&here)?;
        ensure!(mode(&there)? == 0o600);
        file.write_all_at(b"some", 0)?;
        file.set_modified(time)?;
        fchown(&file, Some(4321), Some(77))?;
        file.set_permissions(Permissions::from_mode(0o640))?;
        let own = here.metadata()?;
        ensure!((own.uid(), own.gid(), own.len()) == (4321, 77, 4));
        ensure!(mode(&here)? == 0o640 && own.modified()? == time);
        match round % 3 {
            0 => file.sync_all()?,
            1 => {
                // A later write updates the time again.
                file.write_all_at(b"more", 4)?;
                ensure!(here.metadata()?.modified()? > time);
                file.sync_all()?;
            }
            _ => drop(file),
        }
        let (own, others) = (shown(&here)?, shown(&there)?);
        ensure!(own == others, "round {round}: {own:?}, {others:?}");
        ensure!(mode(&there)? == 0o640 && there.metadata()?.uid() == 4321);
        fs::remove_file(&there)?;
    }
    Ok(())
}

/// Access to unchanged files is served by the kernel's cache alone.
pub fn cached_files_need_no_requests(one: &Path) -> Result<()> {
    let dir = one.join("cached");
    fs::create_dir(&dir)?;
    let name = |number: u32| dir.join(format!("{number:05}"));
    for number in 0..2_000 {
        File::create(name(number))?;
    }
    let look = || -> Result<f64> {
        let begun = Instant::now();
        for number in 0..2_000 {
            name(number).metadata()?;
            absent(&dir.join("nothing"))?;
        }
        Ok(4_000.0 / begun.elapsed().as_secs_f64())
    };
    look()?;
    // Other processes take the CPU at times.
    let best = (0..20).map(|_| look()).collect::<Result<Vec<f64>>>()?;
    let best = best.into_iter().fold(0.0, f64::max);
    println!("{best:.0} looks a second at cached names");
    ensure!(best > STATS_LEAST, "{best:.0} looks a second");
    fs::remove_dir_all(&dir)?;
    Ok(())
}

/// A continued listing does not revive entries that changed since it began.
pub fn a_resumed_listing_stays_fresh(lister: &Mount, other: &Mount) -> Result<()> {
    fs::create_dir(lister.at("listed"))?;
    let name =
        |mount: &Mount, number: u32| mount.at(format!("listed/with a longer name {number:05}"));
    for number in 0..1_500 {
        fs::write(name(lister, number), "1234567890")?;
    }
    for (round, changer) in (0..).zip([lister, other]) {
        let [longer, closed, replaced, new] = [0, 1, 2, 3].map(|at| 1_400 + 10 * round + at);
        let mut entries = fs::read_dir(lister.at("listed"))?;
        entries.next().context("there are many")??;
        let mut options = OpenOptions::new();
        let mut file = options.append(true).open(name(changer, longer))?;
        file.write_all(b"and more")?;
        drop(file);
        fs::set_permissions(name(changer, closed), Permissions::from_mode(0o600))?;
        fs::write(name(changer, new), "another")?;
        fs::rename(name(changer, new), name(changer, replaced))?;
        ensure!(fs::read(name(lister, longer))? == b"1234567890and more");
        for entry in entries {
            entry?;
        }
        for _ in 0..2 {
            let found = fs::read_to_string(name(lister, longer))?;
            ensure!(found == "1234567890and more", "round {round}: {found:?}");
            ensure!(mode(&name(lister, closed))? == 0o600, "round {round}");
            let found = fs::read_to_string(name(lister, replaced))?;
            ensure!(found == "another", "round {round}: {found:?}");
            absent(&name(lister, new))?;
            // Longer than the cache is valid without invalidations.
            thread::sleep(Duration::from_secs(1));
        }
    }
    fs::remove_dir_all(lister.at("listed"))?;
    Ok(())
}

/// Two mounts that change the same names wait for each other's acknowledgements, and must not deadlock.
pub fn two_that_change_one_directory_do_not_stop_each_other(
    one: &Mount,
    other: &Mount,
) -> Result<()> {
    const THREADS: u32 = 4;
    const CHANGES: u32 = 50;
    fs::create_dir(one.at("crowded"))?;
    let change = |mount: &Mount, thread: u32| -> Result<Duration> {
        let dir = mount.at("crowded");
        let mut longest = Duration::ZERO;
        for number in 0..CHANGES {
            let name = |of: u32| dir.join(format!("{}", (number + of) % 5));
            let begun = Instant::now();
            // Each call may lose its race.
            File::create(name(thread)).map(drop).ok();
            fs::rename(name(thread), name(thread + 1)).ok();
            fs::remove_file(name(thread + 2)).ok();
            longest = longest.max(begun.elapsed());
        }
        Ok(longest)
    };
    let begun = Instant::now();
    let longest = thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS)
            .flat_map(|thread| [(one, thread), (other, thread)])
            .map(|(mount, thread)| scope.spawn(move || change(mount, thread)))
            .collect();
        let ended = threads.into_iter();
        let longest = ended.map(|thread| thread.join().expect("it returns errors"));
        longest.collect::<Result<Vec<_>>>()
    })?;
    println!(
        "{} changes in {:?}, three together in {:?} at most",
        2 * THREADS * CHANGES * 3,
        begun.elapsed(),
        longest.iter().max()
    );
    // This fails if the changes had to wait for leases to expire.
    ensure!(begun.elapsed() < Duration::from_secs(60), "{longest:?}");
    ensure!(listed(&one.at("crowded"))? == listed(&other.at("crowded"))?);
    fs::remove_dir_all(one.at("crowded"))?;
    Ok(())
}

/// Nested mounts and working directories survive changes to neighbouring names by other mounts.
pub fn busy_directories_survive_nearby_changes(one: &Mount, other: &Mount) -> Result<()> {
    fs::create_dir_all(one.at("used/below"))?;
    let below = other.at("used/below");
    tool(
        "mount",
        ["-t", "tmpfs", "none", below.to_str().context("utf-8")?],
    )?;
    fs::write(below.join("local"), "here")?;
    for number in 0..20 {
        fs::write(one.at(format!("used/{number}")), "")?;
        fs::set_permissions(one.at("used/below"), Permissions::from_mode(0o700 + number))?;
        ensure!(other.at(format!("used/{number}")).exists());
        ensure!(fs::read(below.join("local"))? == b"here");
    }
    tool("umount", [&below])?;
    fs::remove_dir_all(one.at("used"))?;
    Ok(())
}

/// An unresponsive mount delays other clients once, and drops its cache when it resumes.
pub fn a_stopped_mount_delays_others_once(one: &Mount, other: &Mount) -> Result<()> {
    fs::write(one.at("stopped"), "before")?;
    let seen = other.at("stopped");
    ensure!(mode(&seen)? != 0o611 && fs::read(&seen)? == b"before");
    let pid = other.pid().and_then(|pid| Pid::from_raw(pid as i32));
    let pid = pid.context("the mount runs")?;
    kill_process(pid, Signal::STOP)?;
    let waited = |bits| -> Result<Duration> {
        let begun = Instant::now();
        fs::set_permissions(one.at("stopped"), Permissions::from_mode(bits))?;
        Ok(begun.elapsed())
    };
    let (first, second) = (waited(0o611), waited(0o622));
    kill_process(pid, Signal::CONT)?;
    let (first, second) = (first?, second?);
    println!("a stopped mount cost {first:?}, then {second:?}");
    ensure!(first > Duration::from_millis(500), "{first:?}");
    ensure!(first < STOPPED_WAIT_MAX, "{first:?}");
    ensure!(second < Duration::from_millis(500), "{second:?}");
    let begun = Instant::now();
    while mode(&seen)? != 0o622 {
        ensure!(
            begun.elapsed() < Duration::from_secs(1),
            "{:o}",
            mode(&seen)?
        );
        thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

/// A new leader does not know the mounts' caches, so they must revalidate.
#[test]
fn a_killed_leader_leaves_no_stale_cache() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let at = |name: &str| scratch.path().join(name);
    let mut dev = Dev::start_with(&at("cluster"), 1, &["--metaservers", "3", "--processes"])?;
    let one = mounted(&dev, &at("one"), &[])?;
    let other = mounted(&dev, &at("other"), &[])?;
    let idle = mounted(&dev, &at("idle"), &[])?;
    fs::write(one.at("file"), "0")?;
    for round in 1..=4u32 {
        let seen = other.at("file");
        ensure!(seen.metadata()?.len() > 0);
        absent(&other.at(format!("{round}")))?;
        let servers: serde_json::Value =
            serde_json::from_slice(&dev.ok(["--json", "metaserver", "status"])?.stdout)?;
        let servers = servers.as_array().context("a list")?;
        let leader = servers.iter().find(|server| server["leads"] == true);
        let leader = leader.and_then(|server| server["server"].as_u64());
        let name = format!("meta-{}", leader.context("one leads")?);
        mode(idle.path())?;
        dev.dev(&["kill", &name])?;
        // The kernel caches the root without a lookup, and the idle mount has cached no name in it.
        fs::set_permissions(one.path(), Permissions::from_mode(0o750 + round))?;
        let root = mode(idle.path())?;
        ensure!(root == 0o750 + round, "the root has {root:o}");
        fs::set_permissions(one.at("file"), Permissions::from_mode(0o600 + round))?;
        ensure!(mode(&seen)? == 0o600 + round, "{:o}", mode(&seen)?);
        fs::write(one.at(format!("{round}")), "new")?;
        ensure!(fs::read(other.at(format!("{round}")))? == b"new");
        dev.dev(&["start", &name])?;
        // The mount receives invalidations again.
        thread::sleep(Duration::from_secs(2));
        ensure!(mode(&seen)? == 0o600 + round);
        fs::set_permissions(one.at("file"), Permissions::from_mode(0o700 + round))?;
        ensure!(mode(&seen)? == 0o700 + round);
    }
    idle.end()?;
    one.end()?;
    other.end()?;
    dev.stop()
}

/// chmod(2) does not refresh invalidated attributes before it checks the owner.
pub fn a_new_owner_may_change_the_mode(one: &Path, other: &Path) -> Result<()> {
    fs::create_dir(other.join("dir"))?;
    fs::write(other.join("created"), "")?;
    fs::write(other.join("old"), "")?;
    fs::rename(other.join("old"), other.join("renamed"))?;
    fs::write(one.join("listed"), "")?;
    listed(other)?;
    for name in ["dir", "created", "renamed", "listed"] {
        mode(&other.join(name))?;
        std::os::unix::fs::chown(one.join(name), Some(4321), None)?;
        // chmod(1) would call stat(2) first.
        let script = "import os, sys; os.setuid(4321); os.chmod(sys.argv[1], 0o700)";
        let mut command = std::process::Command::new("python3");
        quarry_tests::run::ok(command.args(["-I", "-c", script, name]).current_dir(other))?;
        ensure!(mode(&one.join(name))? == 0o700);
    }
    Ok(())
}
