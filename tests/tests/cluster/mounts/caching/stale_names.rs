//! Calls through dentries that no invalidation has removed.

use anyhow::{Result, ensure};
use quarry_tests::mounts::Mount;
use std::fs::{self, File};
use std::io::read_to_string;
use std::os::fd::AsRawFd;
use std::thread;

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
