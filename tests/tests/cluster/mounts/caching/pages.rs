//! The kernel's page cache never keeps stale data, however reads, writes and remote changes interleave.

use anyhow::{Result, ensure};
use quarry_tests::aio;
use quarry_tests::mounts::Mount;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const LEN: usize = 1 << 20;

/// Long enough to hit the rare races, each of which was seen within a second.
const RACE_DURATION: Duration = Duration::from_secs(4);

/// A database's file is copied while it is written. Pages that are read during a write must not outlive it.
pub fn reads_during_writes_leave_no_stale_pages(mount: &Mount) -> Result<()> {
    let path = mount.at("direct and not");
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    let writer = options.custom_flags(libc::O_DIRECT).open(&path)?;
    aio::write_at(&writer, &[0; LEN], 0)?;
    let reader = File::open(&path)?;
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let mut bytes = vec![0; LEN];
                while !is_done.load(Ordering::Relaxed) {
                    // The contents do not matter.
                    reader.read_at(&mut bytes, 0).ok();
                }
            });
        }
        let rounds = || -> Result<()> {
            let mut found = vec![0; LEN];
            for round in 1..=200 {
                aio::write_at(&writer, &[round; LEN], 0)?;
                reader.read_exact_at(&mut found, 0)?;
                let old = found.iter().filter(|byte| **byte != round).count();
                ensure!(old == 0, "{old} old bytes after write {round}");
            }
            Ok(())
        };
        let done = rounds();
        is_done.store(true, Ordering::Relaxed);
        done
    })
}

/// Several programs open a file that another machine has just changed, and none reads the old contents.
pub fn an_open_after_a_change_reads_new_data(one: &Mount, other: &Mount) -> Result<()> {
    let last = 32 * LEN as u64 - 1;
    fs::write(one.at("opened"), vec![0; 32 * LEN])?;
    let writer = OpenOptions::new().write(true).open(other.at("opened"))?;
    let begun = Instant::now();
    for round in (1..=u8::MAX).take_while(|_| begun.elapsed() < RACE_DURATION) {
        // The file is fully cached, and closed.
        fs::read(one.at("opened"))?;
        writer.write_all_at(&[round], last)?;
        writer.sync_all()?;
        thread::scope(|scope| {
            let look = |delay: u64| {
                thread::sleep(Duration::from_micros(delay * 500));
                let mut byte = [0];
                File::open(one.at("opened"))?.read_exact_at(&mut byte, last)?;
                ensure!(byte == [round], "{byte:?} after {round} was synced");
                Ok(())
            };
            let looks: Vec<_> = (0..8)
                .map(|delay| scope.spawn(move || look(delay)))
                .collect();
            looks
                .into_iter()
                .try_for_each(|look| look.join().expect("it returns errors"))
        })?;
    }
    Ok(())
}

/// A remote change to another range invalidates the file's pages while local writes to them are in flight.
pub fn own_writes_survive_invalidation(one: &Mount, other: &Mount) -> Result<()> {
    const PLACES: usize = 32;
    fs::write(one.at("busy"), vec![0; LEN * (PLACES + 1)])?;
    let mut options = OpenOptions::new();
    let file = options.read(true).write(true).open(one.at("busy"))?;
    let theirs = OpenOptions::new().write(true).open(other.at("busy"))?;
    let is_done = AtomicBool::new(false);
    let place = AtomicU64::new(0);
    thread::scope(|scope| {
        scope.spawn(|| {
            for number in (0..=u64::MAX).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let bytes = number.to_le_bytes();
                theirs.write_all_at(&bytes, (LEN * PLACES) as u64).ok();
                theirs.sync_all().ok();
            }
        });
        scope.spawn(|| {
            let mut bytes = [0; 4_096];
            while !is_done.load(Ordering::Relaxed) {
                file.read_at(&mut bytes, place.load(Ordering::Relaxed)).ok();
            }
        });
        let rounds = || -> Result<()> {
            let begun = Instant::now();
            for round in (0..).take_while(|_| begun.elapsed() < RACE_DURATION) {
                let (at, new) = (
                    (round % PLACES * LEN) as u64,
                    (round / PLACES % 255) as u8 + 1,
                );
                place.store(at, Ordering::Relaxed);
                file.write_all_at(&vec![new; LEN], at)?;
                let mut byte = [0];
                file.read_exact_at(&mut byte, at)?;
                ensure!(
                    byte == [new],
                    "{byte:?} after {new} was written, round {round}"
                );
            }
            Ok(())
        };
        let done = rounds();
        is_done.store(true, Ordering::Relaxed);
        done
    })
}

/// Several readers follow a log that another machine appends to, during listings and stat calls. Each sees all synced
/// data, and no zeros.
pub fn a_log_that_grows_is_read_as_it_was_written(one: &Mount, other: &Mount) -> Result<()> {
    const LINE: [u8; 37] = [b'x'; 37];
    fs::create_dir(one.at("followed"))?;
    let mut log = OpenOptions::new()
        .append(true)
        .create_new(true)
        .open(one.at("followed/log"))?;
    let (path, synced, begun) = (other.at("followed/log"), AtomicU64::new(0), Instant::now());
    let follow = |reopens: bool| -> Result<()> {
        let (mut file, mut bytes) = (File::open(&path)?, [0; 8_192]);
        let mut was_held_up = false;
        while begun.elapsed() < RACE_DURATION {
            let least = synced.load(Ordering::SeqCst);
            if reopens {
                fs::read_dir(other.at("followed"))?
                    .try_for_each(|entry| entry?.metadata().map(drop))?;
                file = File::open(&path)?;
            }
            let from = least.saturating_sub(200);
            let mut len = file.read_at(&mut bytes, from)?;
            if bytes[..len].contains(&0) && !std::mem::replace(&mut was_held_up, true) {
                // The reader may have been preempted between reading a page and the length (docs/reference/posix.md).
                // That is rare and transient.
                len = file.read_at(&mut bytes, from)?;
            }
            let end = from + len as u64;
            ensure!(!bytes[..len].contains(&0), "zeros between {from} and {end}");
            ensure!(
                end >= least,
                "it ends at {end} after {least} bytes were synced"
            );
        }
        Ok(())
    };
    thread::scope(|scope| {
        let followers =
            [false, false, false, true].map(|reopens| scope.spawn(move || follow(reopens)));
        while begun.elapsed() < RACE_DURATION {
            log.write_all(&LINE)?;
            log.sync_all()?;
            synced.fetch_add(LINE.len() as u64, Ordering::SeqCst);
        }
        followers
            .into_iter()
            .try_for_each(|follower| follower.join().expect("it returns errors"))
    })?;
    Ok(fs::remove_dir_all(one.at("followed"))?)
}
