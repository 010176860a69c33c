//! Listings cached by the kernel need no requests, are never stale, and lose no entry under concurrent changes.

use anyhow::{Context, Result, ensure};
use quarry_tests::mounts::Mount;
use rustix::fs::RawDir;
use std::fs::{self, File};
use std::io::Seek;
use std::mem::MaybeUninit;
use std::ops::Range;
use std::path::Path;
use std::thread;
use std::time::Duration;

/// Several pages of the kernel.
const NAMES: u32 = 400;

/// The numbers that one getdents(2) with a small buffer returns. Empty at the end.
fn some(dir: &File) -> Result<Vec<u32>> {
    let mut buffer = [MaybeUninit::uninit(); 512];
    let (mut entries, mut found) = (RawDir::new(dir, &mut buffer), Vec::new());
    while let Some(entry) = entries.next() {
        found.extend(entry?.file_name().to_str()?.parse::<u32>());
        if entries.is_buffer_empty() {
            break;
        }
    }
    Ok(found)
}

fn rest(dir: &File) -> Result<Vec<u32>> {
    let mut found = Vec::new();
    while let more @ [_, ..] = &some(dir)?[..] {
        found.extend(more);
    }
    Ok(found)
}

fn has(mut dir: &File, numbers: Range<u32>) -> Result<()> {
    dir.rewind()?;
    let found = rest(dir)?;
    ensure!(
        found.iter().copied().eq(numbers.clone()),
        "{found:?}, not {numbers:?}"
    );
    Ok(())
}

/// Opens a directory after the mount has handled the last close, which the kernel sends asynchronously.
fn open(path: &Path) -> Result<File> {
    thread::sleep(Duration::from_millis(20));
    Ok(File::open(path)?)
}

/// How often the process of a mount has called read(2): once for each request.
fn reads(mount: &Mount) -> Result<u64> {
    let io = fs::read_to_string(format!("/proc/{}/io", mount.pid().context("it runs")?))?;
    let count = io.lines().find_map(|line| line.strip_prefix("syscr: "));
    Ok(count.context("a count of reads")?.parse()?)
}

pub fn kept_listings_are_right(one: &Mount, other: &Mount) -> Result<()> {
    let path = one.at("kept");
    let name = |mount: &Mount, number: u32| mount.at(format!("kept/{number:04}"));
    fs::create_dir(&path)?;
    for number in 0..NAMES {
        File::create(name(one, number))?;
    }
    let mut asked = Vec::new();
    for _ in 0..10 {
        let (dir, before) = (open(&path)?, reads(one)?);
        has(&dir, 0..NAMES)?;
        asked.push(reads(one)? - before);
    }
    ensure!(asked.iter().any(|count| *count < 3), "requests: {asked:?}");

    let mut first = 0;
    for changer in [other, one, other, one] {
        // This shifts the offsets of all later entries.
        let mut remove_first = || {
            fs::remove_file(name(changer, first))?;
            first += 1;
            anyhow::Ok(first..NAMES)
        };
        // While it is closed, and while it is open.
        let left = remove_first()?;
        let dir = open(&path)?;
        has(&dir, left)?;
        let mut left = remove_first()?;
        has(&dir, left.clone())?;
        drop(dir);
        // A change in the middle of a cached listing and of one that is being cached, while another process lists it.
        for is_kept in [true, false] {
            if !is_kept {
                left = remove_first()?;
            }
            let dir = open(&path)?;
            let (mut found, before) = (some(&dir)?, left);
            left = remove_first()?;
            has(&open(&path)?, left.clone())?;
            found.extend(rest(&dir)?);
            ensure!(found.iter().copied().eq(before), "{found:?}");
            has(&dir, left.clone())?;
        }
        // Rewound in the middle.
        remove_first()?;
        let dir = open(&path)?;
        some(&dir)?;
        let left = remove_first()?;
        has(&dir, left.clone())?;
        has(&dir, left)?;
    }
    Ok(fs::remove_dir_all(path)?)
}
