//! A mount stays within its memory limit, however many files are opened, written and read.

use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile};
use quarry_common::wire::meta::Op;
use quarry_tests::cluster::Dev;
use quarry_tests::mounts::Mount;
use quarry_tests::power::LoopDisk;
use quarry_tests::run::tool;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::thread;
use std::time::Instant;

/// The value of `--cache`, and the maximum overhead for code, connections and the allocator.
const CACHE_MIB: u64 = 32;
const OVERHEAD_MIB: u64 = 96;

const MIB: usize = 1 << 20;

/// The number of files that are written and read in sequence, and of those that are written concurrently.
const FILES: usize = 500;
const OPEN: usize = 160;

/// The peak resident memory so far.
fn resident_mib(mount: &Mount) -> Result<u64> {
    let pid = mount.pid().context("it runs")?;
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let number = line.and_then(|line| line.split_whitespace().next());
    Ok(number.context("a number of KiB")?.parse::<u64>()? >> 10)
}

fn check(mount: &Mount, after: &str) -> Result<()> {
    let resident = resident_mib(mount)?;
    println!("{resident} MiB after {after}");
    ensure!(
        resident <= CACHE_MIB + OVERHEAD_MIB,
        "the mount takes {resident} MiB after {after}"
    );
    Ok(())
}

#[test]
fn a_mount_keeps_its_memory_limit_and_uses_its_disk_cache() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let disk = LoopDisk::new(scratch.path(), "disk", 16 << 30)?;
    let dev = Dev::start(&disk.path().join("cluster"), 3)?;
    let cache = scratch.path().join("cache");
    let memory = format!("{CACHE_MIB}M");
    let mut command = dev.quarry(["mount", "--cache", &memory, "--cache-dir"]);
    command.arg(&cache);
    let mount = Mount::new(command, &scratch.path().join("mount"))?;
    check(&mount, "the start")?;

    fs::create_dir(mount.at("many"))?;
    let name = |number: usize| mount.at(format!("many/{number}"));
    for number in 0..FILES {
        fs::write(name(number), vec![number as u8; 5_000])?;
    }
    check(&mount, "many files that were written")?;
    for number in 0..FILES {
        let found = fs::read(name(number))?;
        ensure!(found == vec![number as u8; 5_000], "{number}");
    }
    check(&mount, "many files that were read")?;

    // More data than fits in the cache, in files that are all open and unsynced.
    let large = |number: usize| mount.at(format!("large-{number}"));
    let files = (0..OPEN).map(|number| File::create(large(number)));
    let files: Vec<File> = files.collect::<std::io::Result<_>>()?;
    for (number, file) in files.iter().enumerate() {
        file.write_all_at(&vec![number as u8; MIB], 0)?;
        if number % 16 == 0 {
            check(&mount, "a file more that is open and written to")?;
        }
    }
    files.iter().try_for_each(File::sync_all)?;
    drop(files);
    thread::scope(|scope| {
        let read = |from: usize| {
            let large = &large;
            scope.spawn(move || -> Result<()> {
                for number in (from..OPEN).step_by(8) {
                    let found = fs::read(large(number))?;
                    ensure!(found == vec![number as u8; MIB], "{number}");
                }
                Ok(())
            })
        };
        let readers: Vec<_> = (0..8).map(read).collect();
        readers
            .into_iter()
            .try_for_each(|reader| reader.join().expect("it returns errors"))
    })?;
    check(&mount, "large files that were read")?;
    mount.end()?;

    // The cluster's own subdirectory, whose files must be private.
    let mut own = fs::read_dir(&cache)?;
    let own = own.next().context("it is used")??.path();
    ensure!(fs::metadata(&own)?.mode() & 0o777 == 0o700);
    ensure!(fs::read_dir(&own)?.count() > 1, "nothing is kept");
    Ok(())
}

/// The number of directories in a large tree, and of files in each.
const DIRS: u64 = 100;
const DIR_LEN: u64 = 10_000;

/// The overhead beyond `--cache` with as many files as the kernel may cache (`quarry mount --help`).
const OVERHEAD_WITH_FILES_MIB: u64 = 200;

async fn make_tree(file: ClientFile, dirs: u64) -> Result<()> {
    let client = Client::connect(file).await?;
    client.mkdir(b"/tree", 0o755).await?;
    for dir in 0..dirs {
        let parent = client
            .mkdir(format!("/tree/{dir}").as_bytes(), 0o755)
            .await?
            .inode;
        let create = |number: u64| Op::Create {
            parent,
            name: number.to_string().into_bytes(),
            mode: 0o644.into(),
            exclusive: true,
        };
        let numbers: Vec<u64> = (0..DIR_LEN).collect();
        for some in numbers.chunks(400) {
            let list = Op::List {
                expectations: Vec::new(),
                ops: some.iter().copied().map(create).collect(),
            };
            client.mutate(list).await?;
        }
    }
    Ok(client.close().await?)
}

#[test]
fn open_directories_take_little_and_are_listed_whole() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let dev = Dev::start(&scratch.path().join("cluster"), 1)?;
    let file = ClientFile::load(&dev.client_file())?;
    tokio::runtime::Runtime::new()?.block_on(make_tree(file, 1))?;
    let mount = Mount::new(dev.quarry(["mount"]), &scratch.path().join("mount"))?;
    let mut open = Vec::new();
    for _ in 0..500 {
        let mut listing = fs::read_dir(mount.at("tree/0"))?;
        listing.next().context("it has files")??;
        open.push(listing);
    }
    check(&mount, "directories that stay open")?;
    // The last listing has short pages from its start, and the first from now on.
    for listing in [open.pop(), Some(open.swap_remove(0))] {
        let names = listing.into_iter().flatten();
        let names = names.map(|entry| Ok(entry?.file_name()));
        let names: BTreeSet<_> = names.collect::<Result<_>>()?;
        ensure!(names.len() as u64 == DIR_LEN - 1, "{} names", names.len());
    }
    drop(open);
    mount.end()
}

/// `find` reads names, `find -size` asks for all attributes as well.
#[test]
#[ignore = "makes a million files, for some minutes"]
fn a_million_files_are_found_and_take_what_is_documented() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let dev = Dev::start(&scratch.path().join("cluster"), 1)?;
    let file = ClientFile::load(&dev.client_file())?;
    tokio::runtime::Runtime::new()?.block_on(make_tree(file, DIRS))?;
    let memory = format!("{CACHE_MIB}M");
    let command = dev.quarry(["mount", "--cache", &memory]);
    let mount = Mount::new(command, &scratch.path().join("mount"))?;
    let path = mount.at("tree");
    let path = path.to_str().context("utf-8")?;
    let all = (DIRS * (DIR_LEN + 1) + 1) as usize;
    for (what, args, expected) in [
        ("names", vec![path], all),
        ("names, again", vec![path], all),
        ("attributes", vec![path, "-size", "+0"], DIRS as usize + 1),
        (
            "attributes, again",
            vec![path, "-size", "+0"],
            DIRS as usize + 1,
        ),
    ] {
        let begun = Instant::now();
        let found = tool("find", args)?.lines().count();
        let took = begun.elapsed().as_secs_f64();
        println!(
            "figure | {what} | {took:.1} s, {} MiB",
            resident_mib(&mount)?
        );
        ensure!(found == expected, "{found} of {expected} {what}");
    }
    for dir in fs::read_dir(path)? {
        for file in fs::read_dir(dir?.path())? {
            File::open(file?.path())?;
        }
    }
    println!("figure | all were opened | {} MiB", resident_mib(&mount)?);
    // No file data was read or written, so the cache is empty.
    let may = OVERHEAD_WITH_FILES_MIB;
    let resident = resident_mib(&mount)?;
    ensure!(resident <= may, "{resident} MiB, not {may}");
    mount.end()
}
