//! Calls through dentries that no invalidation has removed.

use anyhow::{Context, Result, ensure};
use quarry_tests::mounts::Mount;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::io::read_to_string;
use std::os::fd::AsRawFd;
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

pub fn a_moved_directory_can_be_moved_on(one: &Mount, stale: &Mount) -> Result<()> {
    for dir in ["from", "via", "to"] {
        fs::create_dir(stale.at(dir))?;
    }
    for (name, is_reused) in [("a", false), ("b", true)] {
        let [from, via, to] = ["from", "via", "to"].map(|dir| format!("{dir}/{name}"));
        fs::create_dir_all(stale.at(&from).join("inside"))?;
        fs::rename(one.at(&from), one.at(&via))?;
        if is_reused {
            fs::create_dir(one.at(&from))?;
        }
        fs::rename(stale.at(&via), stale.at(&to))?;
        ensure!(one.at(&to).join("inside").is_dir());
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
