//! Replies that another mount's changes make stale while they are in flight.

use anyhow::{Result, ensure};
use quarry_tests::mounts::Mount;
use rustix::fs::XattrFlags;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

/// The two calls overlap in about one round of fifty.
const ROUNDS: u64 = 400;

const ACL: &str = "system.posix_acl_access";

/// The action of one mount in a directory, in one round.
type Move = fn(&Path, u64) -> io::Result<()>;

/// Changes the directory twice.
fn make_and_remove(dir: &Path, _round: u64) -> io::Result<()> {
    fs::create_dir(dir.join("brief"))?;
    fs::remove_dir(dir.join("brief"))
}

/// Makes the kernel ask for the attributes of the directory.
fn walk_through(dir: &Path, _round: u64) -> io::Result<()> {
    (0..4).try_for_each(|_| fs::exists(dir.join("file")).map(drop))
}

fn lengthen(dir: &Path, round: u64) -> io::Result<()> {
    let file = File::options().write(true).open(dir.join("file"))?;
    file.write_all_at(b"x", round)
}

fn link(dir: &Path, round: u64) -> io::Result<()> {
    fs::hard_link(dir.join("file"), dir.join(round.to_string()))
}

fn set_mode(dir: &Path, round: u64) -> io::Result<()> {
    let mode = Permissions::from_mode(0o600 + round as u32 % 0o100);
    fs::set_permissions(dir.join("file"), mode)
}

/// Grants read access to the user whose id is the round's number.
fn set_acl(dir: &Path, round: u64) -> io::Result<()> {
    // Tag, permissions and id of the owner, that user, the group, the mask and others, after the version.
    let entries = [(1u16, 0), (2, round as u32), (4, 0), (16, 0), (32, 0)];
    let mut acl = 2u32.to_le_bytes().to_vec();
    for (tag, id) in entries {
        acl.extend([&tag.to_le_bytes()[..], &[4, 0], &id.to_le_bytes()].concat());
    }
    let flags = XattrFlags::empty();
    Ok(rustix::fs::setxattr(dir.join("file"), ACL, &acl, flags)?)
}

/// Sets it twice, so that the first change makes the other mount send a request.
fn set_acls(dir: &Path, round: u64) -> io::Result<()> {
    set_acl(dir, round + ROUNDS)?;
    set_acl(dir, round)
}

fn acl(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let mut value = [0; 64];
    match rustix::fs::getxattr(path, ACL, &mut value) {
        Err(rustix::io::Errno::NODATA) => Ok(None),
        len => Ok(Some(value[..len?].to_vec())),
    }
}

fn read_acl(dir: &Path, _round: u64) -> io::Result<()> {
    for _ in 0..10 {
        acl(&dir.join("file"))?;
        thread::sleep(Duration::from_micros(50));
    }
    Ok(())
}

/// After both calls have returned, both mounts show the same state.
pub fn stale_replies_are_not_cached(one: &Mount, other: &Mount) -> Result<()> {
    let races: [(&str, Move, Move); 4] = [
        ("walk", make_and_remove, walk_through),
        ("link", lengthen, link),
        ("chmod", lengthen, set_mode),
        ("list", set_acls, read_acl),
    ];
    for (name, first, second) in races {
        let dirs = [one.at(name), other.at(name)];
        fs::create_dir(&dirs[0])?;
        File::create(dirs[0].join("file"))?;
        for round in 0..ROUNDS {
            thread::scope(|threads| {
                let first = threads.spawn(|| first(&dirs[0], round));
                thread::sleep(Duration::from_micros(round % 40 * 50));
                second(&dirs[1], round)?;
                first.join().expect("it returns errors")
            })?;
            for path in ["", "file"] {
                let shown = |dir: &Path| {
                    // Read it first, because a stat may refresh it.
                    let acl = acl(&dir.join(path))?;
                    let meta = fs::metadata(dir.join(path))?;
                    let changed = (meta.ctime(), meta.ctime_nsec());
                    io::Result::Ok((acl, meta.len(), meta.nlink(), changed))
                };
                let (here, there) = (shown(&dirs[0])?, shown(&dirs[1])?);
                ensure!(
                    here == there,
                    "{name} {round}, '{path}': {here:?}, {there:?}"
                );
            }
        }
    }
    Ok(())
}

/// One mount can open a file as soon as the other has created or replaced it, even while its directory is locked most
/// of the time.
pub fn names_are_seen_in_a_directory_that_is_busy(one: &Mount, other: &Mount) -> Result<()> {
    let (here, there) = (one.at("busy"), other.at("busy"));
    fs::create_dir(&here)?;
    let is_over = AtomicBool::new(false);
    let misses = || -> Result<u64> {
        let mut missed = 0;
        for round in 0..ROUNDS {
            // Every second name is new, and the other mount has cached its absence.
            let (name, text) = ((round / 2).to_string(), round.to_string());
            let is_seen = || fs::read_to_string(there.join(&name)).is_ok_and(|seen| seen == text);
            ensure!(!is_seen() && !is_seen());
            fs::write(here.join("new"), &text)?;
            fs::rename(here.join("new"), here.join(&name))?;
            missed += u64::from(!is_seen());
        }
        Ok(missed)
    };
    let missed = thread::scope(|threads| {
        let busy = threads.spawn(|| {
            let mut rounds = (0..).take_while(|_| !is_over.load(Ordering::Relaxed));
            rounds.try_for_each(|round| make_and_remove(&there, round))
        });
        let missed = misses();
        is_over.store(true, Ordering::Relaxed);
        busy.join().expect("it returns errors")?;
        missed
    })?;
    println!("{missed} of {ROUNDS} names were seen late");
    // On an overloaded machine, a mount does not wait long enough (docs/reference/posix.md). Without the wait, it
    // misses one in seven.
    ensure!(missed <= ROUNDS / 20, "{missed} of {ROUNDS}");
    Ok(())
}
