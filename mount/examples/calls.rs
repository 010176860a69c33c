//! Measures calls per second in a directory, or through the client library without FUSE. Used by
//! `scripts/bench/mount.sh`.
//!
//!     calls make DIR COUNT               creates empty files, 16 at a time
//!     calls stat DIR SECONDS             stats one file repeatedly
//!     calls lookup DIR SECONDS           stats each file of a directory in turn
//!     calls sync DIR SECONDS             writes and syncs random 4 KiB blocks of a 64 MiB file
//!     calls sync-library PATH SECONDS    the same through the client library, using QUARRY_CLUSTER

#![allow(clippy::print_stdout, clippy::print_stderr)]

use bytes::Bytes;
use quarry_client::{Client, ClientFile, OpenOptions};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

type Done<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const AT_A_TIME: usize = 16;
const FILE_LEN: u64 = 64 << 20;
const WRITE_LEN: u64 = 4_096;

/// Repeats `call` for `duration`. Returns the calls per second.
fn rate(duration: Duration, mut call: impl FnMut(u64) -> Done<()>) -> Done<f64> {
    let (begun, mut count) = (Instant::now(), 0);
    while begun.elapsed() < duration {
        // The clock costs as much as a fast call.
        let at_once = if count < 1_000 { 1 } else { 100 };
        for _ in 0..at_once {
            call(count)?;
            count += 1;
        }
    }
    Ok(count as f64 / begun.elapsed().as_secs_f64())
}

fn make(dir: &Path, count: usize) -> Done<f64> {
    fs::create_dir_all(dir)?;
    let begun = Instant::now();
    std::thread::scope(|scope| {
        let makers: Vec<_> = (0..AT_A_TIME)
            .map(|first| {
                scope.spawn(move || {
                    let mut numbers = (first..count).step_by(AT_A_TIME);
                    numbers.try_for_each(|at| File::create(dir.join(format!("{at:07}"))).map(drop))
                })
            })
            .collect();
        let mut ended = makers.into_iter();
        ended.try_for_each(|maker| maker.join().expect("it returns errors"))
    })?;
    Ok(count as f64 / begun.elapsed().as_secs_f64())
}

fn names(dir: &Path) -> Done<Vec<PathBuf>> {
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    Ok(names.collect::<std::io::Result<_>>()?)
}

/// The offset of the next write, in a reproducible order that covers the file.
fn place(count: u64) -> u64 {
    count.wrapping_mul(0x9e37_79b9_7f4a_7c15) % (FILE_LEN / WRITE_LEN) * WRITE_LEN
}

fn sync(dir: &Path, duration: Duration) -> Done<f64> {
    let file = File::create(dir.join("synced"))?;
    file.write_all_at(&vec![1; FILE_LEN as usize], 0)?;
    file.sync_all()?;
    rate(duration, |count| {
        file.write_all_at(&[2; WRITE_LEN as usize], place(count))?;
        Ok(file.sync_data()?)
    })
}

async fn sync_library(path: &str, duration: Duration) -> Done<f64> {
    let client = Client::connect(ClientFile::find(None)?.1).await?;
    let mut file = client.open(path.as_bytes(), OpenOptions::writing()).await?;
    file.write_at(0, Bytes::from(vec![1; FILE_LEN as usize]))
        .await?;
    file.sync().await?;
    let (begun, mut count) = (Instant::now(), 0);
    while begun.elapsed() < duration {
        let bytes = Bytes::from_static(&[2; WRITE_LEN as usize]);
        file.write_at(place(count), bytes).await?;
        file.sync().await?;
        count += 1;
    }
    let rate = count as f64 / begun.elapsed().as_secs_f64();
    file.close().await?;
    client.close().await?;
    Ok(rate)
}

#[tokio::main]
async fn main() -> Done<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [what, place, number] = &args[..] else {
        eprintln!("usage: calls make|stat|lookup|sync|sync-library PATH NUMBER");
        std::process::exit(2);
    };
    let (dir, number) = (Path::new(place), number.parse::<u32>()?);
    let duration = Duration::from_secs(number.into());
    let rate = match what.as_str() {
        "make" => make(dir, number as usize)?,
        "stat" => {
            let first = names(dir)?
                .into_iter()
                .next()
                .ok_or("the directory is empty")?;
            rate(duration, |_| Ok(fs::symlink_metadata(&first).map(drop)?))?
        }
        "lookup" => {
            let all = names(dir)?;
            let path = |count| &all[count as usize % all.len()];
            rate(duration, |count| {
                Ok(fs::symlink_metadata(path(count)).map(drop)?)
            })?
        }
        "sync" => sync(dir, duration)?,
        "sync-library" => sync_library(place, duration).await?,
        other => return Err(format!("unknown benchmark '{other}'").into()),
    };
    println!("{rate:.0}");
    Ok(())
}
