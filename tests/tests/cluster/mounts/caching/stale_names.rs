//! Calls through dentries that no invalidation has removed.

use anyhow::{Context, Result, ensure};
use quarry_tests::mounts::Mount;
use rustix::fs::{CWD, RenameFlags, renameat, renameat_with};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::io::read_to_string;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::thread;
use std::time::Duration;

pub fn a_write_reaches_the_file_that_has_the_name(one: &Mount, stale: &Mount) -> Result<()> {
    fs::write(stale.at("target"), "first")?;
    let first = File::open(stale.at("target"))?;
    let replace = || {
        fs::write(one.at("replacement"), "")?;
        fs::rename(one.at("replacement"), one.at("target"))
    };
    for round in 0..4 {
        match round % 2 {
            0 => replace()?,
            _ => fs::remove_file(one.at("target"))?,
        }
        fs::write(stale.at("target"), round.to_string())?;
        ensure!(fs::read_to_string(one.at("target"))? == round.to_string());
    }
    // A deleted file can still be opened through its descriptor.
    fs::write(format!("/proc/self/fd/{}", first.as_raw_fd()), "again")?;
    ensure!(read_to_string(first)? == "again");
    // The kernel's retry succeeds even if its file is replaced too.
    thread::scope(|scope| {
        let replacing = scope.spawn(|| (0..100).try_for_each(|_| replace()));
        while !replacing.is_finished() {
            File::options().write(true).open(stale.at("target"))?;
        }
        Ok(replacing.join().expect("it returns errors")?)
    })
}

/// The use of a name before or after a directory has it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Reuse {
    None,
    OfOldName,
    OfNewName,
}

/// A rename between directories that names the moved directory.
#[derive(Clone, Copy, Debug)]
enum Rename {
    ByPath,
    ByDescriptors,
    AsTarget,
}

/// A directory that another mount has moved can be renamed here at once, whatever keeps its old dentry.
pub fn a_moved_directory_can_be_moved_on(one: &Mount, stale: &Mount) -> Result<()> {
    let mut number = 0;
    for open in [None, Some(""), Some("inside"), Some("inside/file")] {
        for reuse in [Reuse::None, Reuse::OfOldName, Reuse::OfNewName] {
            for rename in [Rename::ByPath, Rename::ByDescriptors, Rename::AsTarget] {
                number += 1;
                let top = format!("moves-{number}");
                move_on(&one.at(&top), &stale.at(&top), open, reuse, rename)
                    .with_context(|| format!("open: {open:?}, reuse: {reuse:?}, {rename:?}"))?;
            }
        }
    }
    Ok(())
}

fn move_on(
    one: &Path,
    stale: &Path,
    open: Option<&str>,
    reuse: Reuse,
    rename: Rename,
) -> Result<()> {
    for dir in ["from/dir/inside", "via", "to/dir"] {
        fs::create_dir_all(stale.join(dir))?;
    }
    fs::write(stale.join("from/dir/inside/file"), "")?;
    if reuse == Reuse::OfNewName {
        fs::create_dir(stale.join("via/dir"))?;
    }
    let via = File::open(stale.join("via"))?;
    let to = File::open(stale.join("to"))?;
    let _open = open
        .map(|path| File::open(stale.join("from/dir").join(path)))
        .transpose()?;
    fs::rename(one.join("from/dir"), one.join("via/dir"))?;
    if reuse == Reuse::OfOldName {
        fs::create_dir(one.join("from/dir"))?;
    }
    let [moved, other] = ["via/dir", "to/dir"].map(|path| stale.join(path));
    match rename {
        Rename::ByPath => renameat(CWD, moved, CWD, other)?,
        Rename::ByDescriptors => renameat(via, "dir", to, "dir")?,
        Rename::AsTarget => renameat_with(CWD, other, CWD, moved, RenameFlags::EXCHANGE)?,
    }
    for top in [one, stale] {
        ensure!(top.join("to/dir/inside/file").is_file());
        ensure!(!top.join("via/dir/inside").exists());
    }
    Ok(())
}

pub fn a_moved_directory_is_found_during_a_rename(
    one: &Mount,
    stale: &Mount,
    stopped: &Mount,
) -> Result<()> {
    for dir in ["old/moved", "new", "from", "to"] {
        fs::create_dir_all(stale.at(dir))?;
    }
    fs::write(stale.at("from/file"), "")?;
    // An open file keeps the dentries above it.
    let _open = File::create(stale.at("old/moved/file"))?;
    fs::rename(one.at("old/moved"), one.at("new/moved"))?;
    // The rename lasts until the leader gives up on this mount's cache.
    ensure!(stopped.at("from/file").exists());
    let pid = stopped.pid().and_then(|pid| Pid::from_raw(pid as i32));
    let pid = pid.context("the mount runs")?;
    kill_process(pid, Signal::STOP)?;
    let (found, renamed) = thread::scope(|scope| {
        let renaming = scope.spawn(|| fs::rename(stale.at("from/file"), stale.at("to/file")));
        thread::sleep(Duration::from_millis(200));
        (File::open(stale.at("new/moved/file")), renaming.join())
    });
    kill_process(pid, Signal::CONT)?;
    found?;
    Ok(renamed.expect("it returns errors")?)
}
