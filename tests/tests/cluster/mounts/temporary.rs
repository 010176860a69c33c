//! Temporary files are freed when they are closed, and their limit is an error.

use anyhow::{Result, ensure};
use quarry_common::limits::UNNAMED_FILES_MAX;
use quarry_tests::cluster::Dev;
use quarry_tests::mounts::Mount;
use quarry_tests::run::wait_until;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat, open};
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit, setrlimit};
use serde_json::Value;
use std::fs::{self, File};
use std::io::Write;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;

const THREADS: usize = 32;

fn unnamed(dir: &Path) -> rustix::io::Result<OwnedFd> {
    open(dir, OFlags::TMPFILE | OFlags::RDWR, Mode::RUSR | Mode::WUSR)
}

/// Opens as many unnamed files as the limit allows.
fn all_unnamed(dir: &Path) -> Result<Vec<OwnedFd>> {
    let some = || {
        (0..UNNAMED_FILES_MAX / THREADS)
            .map(|_| unnamed(dir))
            .collect::<Vec<_>>()
    };
    let files: rustix::io::Result<_> = thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS).map(|_| scope.spawn(some)).collect();
        let each = threads.into_iter();
        each.flat_map(|thread| thread.join().expect("it returns errors"))
            .collect()
    });
    Ok(files?)
}

/// Closing or linking one file makes space for exactly one more.
pub fn only_open_unnamed_files_count_towards_the_limit(dir: &Path) -> Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit)?;
    let mut files = all_unnamed(dir)?;
    ensure!(unnamed(dir).err() == Some(Errno::NFILE));
    for _ in 0..3 {
        files.pop();
        files.push(unnamed(dir)?);
    }

    // A descriptor that does not open the file still keeps it.
    let mut file = File::from(files.swap_remove(0));
    file.write_all(b"contents")?;
    let by_number = |fd: &dyn AsRawFd| format!("/proc/self/fd/{}", fd.as_raw_fd());
    let held = open(by_number(&file), OFlags::PATH, Mode::empty())?;
    drop(file);
    ensure!(unnamed(dir).err() == Some(Errno::NFILE));
    let named = dir.join("linked");
    linkat(CWD, by_number(&held), CWD, &named, AtFlags::SYMLINK_FOLLOW)?;
    drop(held);
    files.push(unnamed(dir)?);
    ensure!(fs::read(&named)? == b"contents");
    Ok(())
}

/// Only a file that was used as mkstemp(3) and unlink(2) use it is purged.
pub fn an_unlinked_temporary_file_is_not_kept_for_undelete(dev: &Dev, mount: &Mount) -> Result<()> {
    fs::create_dir(mount.at("tmp"))?;
    let mut open = Vec::new();
    for (name, before) in [("written", "data"), ("temporary", "")] {
        let path = mount.at("tmp").join(name);
        let mut file = File::create_new(&path)?;
        file.write_all(before.as_bytes())?;
        fs::remove_file(&path)?;
        file.write_all(b"more")?;
        open.push(file);
    }
    wait_until("only the file that had contents is kept", || {
        let listed = dev.ok(["undelete", "list", "/tmp", "--json"])?.stdout;
        let listed: Vec<Value> = serde_json::from_slice(&listed)?;
        Ok(listed.len() == 1 && listed[0]["path"] == "/tmp/written")
    })?;
    let mut contents = [0; 4];
    open[1].read_exact_at(&mut contents, 0)?;
    ensure!(&contents == b"more");
    Ok(())
}
