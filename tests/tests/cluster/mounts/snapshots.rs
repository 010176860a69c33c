//! Each directory shows its snapshots in `.snapshot`, unchanged until they are deleted.

use crate::mounts::mounted;
use anyhow::{Context, Result, ensure};
use quarry_client::{Client, ClientFile, Place};
use quarry_common::wire::meta::{Snapshot, SnapshotChange};
use quarry_tests::cluster::Dev;
use quarry_tests::compare::assert_same;
use quarry_tests::generator::{Scale, make};
use quarry_tests::mounts::Mount;
use quarry_tests::run::{quarry, tool};
use rustix::fs::{Access, AtFlags, CWD, FlockOperation, OFlags, XattrFlags, accessat};
use rustix::io::Errno;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::Read;
use std::os::unix::fs::{
    DirEntryExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown, symlink,
};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

/// A process inside a deleted snapshot gets errors within this time, even on a busy machine.
const GONE_WITHIN: Duration = Duration::from_secs(15);

/// Takes and deletes snapshots, as another machine would.
struct Taker {
    runtime: Runtime,
    client: Client,
}

impl Taker {
    fn new(dev: &Dev) -> Result<Taker> {
        let runtime = Runtime::new()?;
        let client = runtime.block_on(Client::connect(ClientFile::load(&dev.client_file())?))?;
        Ok(Taker { runtime, client })
    }

    fn take(&self, dir: &str, name: &str) -> Result<Snapshot> {
        let taking = self.client.take_snapshot(dir.as_bytes(), name.as_bytes());
        Ok(self.runtime.block_on(taking)?)
    }

    fn delete(&self, snapshot: &Snapshot) -> Result<()> {
        let deleting = self
            .client
            .change_snapshot(snapshot, SnapshotChange::Delete);
        Ok(self.runtime.block_on(deleting)?)
    }

    /// The chunks of a file.
    fn chunks(&self, path: &str) -> Result<Vec<quarry_common::ids::ChunkId>> {
        let located = self.runtime.block_on(self.client.locate(path.as_bytes()))?;
        let chunk = |place: Place| match place {
            Place::Chunk { chunk, .. } => Some(chunk),
            Place::Inline | Place::Hole => None,
        };
        Ok(located
            .into_iter()
            .filter_map(|part| chunk(part.at))
            .collect())
    }
}

fn names(dir: &Path) -> Result<Vec<String>> {
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into()));
    let mut names = names.collect::<Result<Vec<String>>>()?;
    names.sort();
    Ok(names)
}

fn refused<T>(done: std::io::Result<T>) -> Option<Errno> {
    let error = done.err()?;
    Errno::from_io_error(&error)
}

/// A snapshot shows the tree as it was, regardless of later changes.
fn a_snapshot_shows_the_old_tree(taker: &Taker, scratch: &Path, mount: &Mount) -> Result<()> {
    let (local, tree) = (scratch.join("tree"), mount.at("tree"));
    make(&local, 20_261_221, Scale::Small)?;
    tool("cp", ["-a".as_ref(), local.as_os_str(), tree.as_os_str()])?;
    ensure!(names(&tree.join(".snapshot"))?.is_empty());
    taker.take("/tree", "monday")?;
    let then = tree.join(".snapshot/monday");
    ensure!(names(&then)? == names(&tree)?);
    for name in names(&tree)? {
        tool("rm", ["-r".into(), tree.join(name)])?;
    }
    fs::write(tree.join("new"), "new")?;
    taker.take("/tree", "tuesday")?;

    ensure!(names(&tree)? == ["new"], "no listing has .snapshot");
    let folder = tree.join(".snapshot");
    ensure!(names(&folder)? == ["monday", "tuesday"]);
    ensure!(fs::metadata(&folder)?.mode() & 0o7777 == 0o555);
    assert_same(&local, &then)?;
    let tuesday = folder.join("tuesday");
    tool(
        "diff",
        ["-r".as_ref(), tree.as_os_str(), tuesday.as_os_str()],
    )?;
    tool("df", [&then])?;
    // Listings have the same inode numbers as stat(2).
    for dir in [&folder, &then] {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            ensure!(entry.ino() == entry.metadata()?.ino(), "{:?}", entry.path());
        }
    }
    Ok(())
}

/// The kernel caches a file and its snapshot version separately, and the old version is restored without copying data.
fn snapshot_and_live_file_are_cached_apart(taker: &Taker, mount: &Mount) -> Result<()> {
    let dir = mount.at("large");
    let (then, now) = (dir.join(".snapshot/one/file"), dir.join("file"));
    fs::create_dir(&dir)?;
    let bytes: Vec<u8> = (0..1_500_000u32).flat_map(u32::to_le_bytes).collect();
    fs::write(&now, &bytes)?;
    let facl = |path: &Path| tool("getfacl", ["-cnp".as_ref(), path.as_os_str()]);
    tool(
        "setfacl",
        ["-m".as_ref(), "u:4001:rw".as_ref(), now.as_os_str()],
    )?;
    let list = facl(&now)?;
    taker.take("/large", "one")?;
    ensure!(fs::read(&then)? == bytes && fs::read(&now)? == bytes);
    let writer = OpenOptions::new().write(true).open(&now)?;
    writer.write_all_at(b"changed", 1_000_000)?;
    writer.set_len(3_000_000)?;
    let reader = File::open(&then)?;
    drop(writer);
    tool("setfacl", ["-b".as_ref(), now.as_os_str()])?;
    ensure!(facl(&then)? == list && facl(&now)? != list);
    ensure!(fs::read(&then)? == bytes);
    let mut some = [0; 7];
    reader.read_exact_at(&mut some, 1_000_000)?;
    ensure!(some == bytes[1_000_000..1_000_007]);
    let found = fs::read(&now)?;
    ensure!(found.len() == 3_000_000 && &found[1_000_000..1_000_007] == b"changed");

    // Mapped.
    let sum = "import mmap, sys
with open(sys.argv[1], 'rb') as file:
    print(sum(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)[::4097]))";
    let sum = tool("python3", ["-c".as_ref(), sum.as_ref(), then.as_os_str()])?;
    let wanted: u64 = bytes
        .iter()
        .step_by(4_097)
        .map(|byte| u64::from(*byte))
        .sum();
    ensure!(sum.trim() == wanted.to_string(), "{sum}");

    let back = dir.join("back");
    tool(
        "cp",
        [
            "-a".as_ref(),
            "--reflink=auto".as_ref(),
            then.as_os_str(),
            back.as_os_str(),
        ],
    )?;
    ensure!(fs::read(&back)? == bytes && facl(&back)? == list);
    let (copied, kept) = (taker.chunks("/large/back")?, taker.chunks("/large/file")?);
    let is_shared = kept.iter().any(|chunk| copied.contains(chunk));
    ensure!(is_shared, "{copied:?} {kept:?}");
    Ok(())
}

/// Every modification of a snapshot is refused.
fn nothing_is_changed(mount: &Mount, taker: &Taker) -> Result<()> {
    let dir = mount.at("kept");
    fs::create_dir_all(dir.join("sub"))?;
    fs::write(dir.join("file"), "text")?;
    taker.take("/kept", "now")?;
    let (folder, then) = (dir.join(".snapshot"), dir.join(".snapshot/now"));
    let (file, sub, present) = (then.join("file"), then.join("sub"), dir.join("file"));
    let set_xattr = |path: &Path| rustix::fs::setxattr(path, "user.a", b"b", XattrFlags::empty());
    let rename = |from: &PathBuf, to: &PathBuf| fs::rename(from, to);
    let time = fs::FileTimes::new().set_modified(std::time::SystemTime::UNIX_EPOCH);
    let ro = Some(Errno::ROFS);
    for (what, found, wanted) in [
        (
            "write",
            refused(OpenOptions::new().write(true).open(&file)),
            ro,
        ),
        (
            "append",
            refused(OpenOptions::new().append(true).open(&file)),
            ro,
        ),
        ("truncate", refused(File::create(&file)), ro),
        ("create", refused(File::create(then.join("new"))), ro),
        ("mkdir", refused(fs::create_dir(sub.join("new"))), ro),
        ("symlink", refused(symlink("a", then.join("new"))), ro),
        ("unlink", refused(fs::remove_file(&file)), ro),
        ("rmdir", refused(fs::remove_dir(&sub)), ro),
        (
            "rename in it",
            refused(rename(&file, &then.join("new"))),
            ro,
        ),
        (
            "rename out of it",
            refused(rename(&file, &dir.join("new"))),
            ro,
        ),
        (
            "rename into it",
            refused(rename(&present, &then.join("new"))),
            ro,
        ),
        (
            "link into it",
            refused(fs::hard_link(&present, then.join("new"))),
            ro,
        ),
        (
            "link out of it",
            refused(fs::hard_link(&file, dir.join("new"))),
            Some(Errno::XDEV),
        ),
        (
            "chmod",
            refused(fs::set_permissions(&file, Permissions::from_mode(0o600))),
            ro,
        ),
        ("chown", refused(chown(&file, Some(1), None)), ro),
        ("utimes", refused(File::open(&file)?.set_times(time)), ro),
        (
            "setxattr",
            refused(set_xattr(&file).map_err(Into::into)),
            ro,
        ),
        (
            "a new snapshot",
            refused(fs::create_dir(folder.join("new"))),
            ro,
        ),
        ("no snapshot", refused(fs::remove_dir(&then)), ro),
        (
            "another name of it",
            refused(rename(&then, &folder.join("new"))),
            ro,
        ),
        ("no snapshots", refused(fs::remove_dir(&folder)), ro),
        (
            "another name of them",
            refused(rename(&folder, &dir.join("new"))),
            ro,
        ),
        (
            "chmod of all",
            refused(fs::set_permissions(&folder, Permissions::from_mode(0o700))),
            ro,
        ),
        (
            "mkdir .snapshot",
            refused(fs::create_dir(&folder)),
            Some(Errno::EXIST),
        ),
        (
            "a snapshot that is not there",
            refused(fs::metadata(folder.join("new"))),
            Some(Errno::NOENT),
        ),
    ] {
        ensure!(found == wanted, "{what}: {found:?}");
    }
    ensure!(fs::read(&file)? == b"text" && names(&then)? == ["file", "sub"]);
    ensure!(names(&dir)? == ["file", "sub"]);
    Ok(())
}

/// A lock on the live file does not affect its snapshot version.
fn locks_apply_only_to_the_live_file(mount: &Mount) -> Result<()> {
    let then = File::open(mount.at("kept/.snapshot/now/file"))?;
    let lock = |file: &File, how| rustix::fs::fcntl_lock(file, how);
    let writer = OpenOptions::new().write(true).open(mount.at("kept/file"))?;
    lock(&writer, FlockOperation::NonBlockingLockExclusive)?;
    lock(&then, FlockOperation::NonBlockingLockShared)?;
    rustix::fs::flock(&then, FlockOperation::LockShared)?;
    rustix::fs::flock(&then, FlockOperation::Unlock)?;
    let alone = rustix::fs::flock(&then, FlockOperation::NonBlockingLockExclusive);
    ensure!(alone == Err(Errno::ROFS), "{alone:?}");
    // Closing a file releases the process's locks on it, but not those on the live file.
    drop(then);
    let program = "import fcntl,sys; fcntl.lockf(open(sys.argv[1]), fcntl.LOCK_SH|fcntl.LOCK_NB)";
    let other = Command::new("python3")
        .args(["-c", program])
        .arg(mount.at("kept/file"))
        .output()?;
    ensure!(!other.status.success(), "the lock was given back");
    Ok(lock(&writer, FlockOperation::Unlock)?)
}

/// A snapshot has the permissions of its time.
fn a_user_sees_what_it_could_see(dev: &Dev, taker: &Taker, scratch: &Path) -> Result<()> {
    let file = scratch.join("ann.toml");
    let shown = file.to_str().context("utf-8")?;
    dev.ok([
        "user", "add", "ann", "--uid", "4321", "--gid", "4321", "--out", shown,
    ])?;
    let mut command = Command::new(quarry());
    command.arg("mount").arg("--cluster").arg(&file);
    let ann = Mount::new(command, &scratch.join("ann"))?;
    let home = ann.at("home/ann");
    fs::write(home.join("open"), "open")?;
    fs::write(home.join("closed"), "closed")?;
    fs::set_permissions(home.join("closed"), Permissions::from_mode(0o000))?;
    taker.take("/home/ann", "one")?;
    fs::set_permissions(home.join("closed"), Permissions::from_mode(0o600))?;
    let then = home.join(".snapshot/one");
    ensure!(names(&then)? == ["closed", "open"] && fs::read(then.join("open"))? == b"open");
    ensure!(refused(File::open(then.join("closed"))) == Some(Errno::ACCESS));
    ensure!(fs::metadata(then.join("open"))?.uid() == fs::metadata(home.join("open"))?.uid());
    for path in [then.join("open"), then.clone(), home.join(".snapshot")] {
        let may = |access| accessat(CWD, &path, access, AtFlags::empty());
        ensure!(may(Access::READ_OK) == Ok(()), "{}", path.display());
        ensure!(
            may(Access::WRITE_OK) == Err(Errno::ROFS),
            "{}",
            path.display()
        );
    }
    ann.end()
}

/// After a snapshot is deleted, its users get errors, reads return the old data or fail, and unmounting works.
fn a_deleted_snapshot_is_gone(mount: &Mount, taker: &Taker) -> Result<()> {
    let dir = mount.at("short");
    fs::create_dir(&dir)?;
    let bytes = vec![7; 3 << 20];
    fs::write(dir.join("file"), &bytes)?;
    fs::write(dir.join("other"), "never read")?;
    let both = [
        taker.take("/short", "lived")?,
        taker.take("/short", "left")?,
    ];
    let then = dir.join(".snapshot/lived");
    let inside = File::open(dir.join(".snapshot/left"))?;
    let look = || rustix::fs::statat(&inside, "other", AtFlags::empty());
    look()?;
    let mut cached = File::open(then.join("file"))?;
    let mut found = Vec::new();
    cached.read_to_end(&mut found)?;
    ensure!(found == bytes);
    let direct = OFlags::DIRECT.bits() as i32;
    let asked = OpenOptions::new()
        .read(true)
        .custom_flags(direct)
        .open(then.join("file"))?;
    fs::write(dir.join("file"), vec![8; 3 << 20])?;
    ensure!(then.is_dir() && then.join("other").is_file());
    both.iter()
        .try_for_each(|snapshot| taker.delete(snapshot))?;
    ensure!(refused(fs::metadata(&then)) == Some(Errno::NOENT));
    ensure!(names(&dir.join(".snapshot"))?.is_empty());

    let begun = Instant::now();
    let until_gone = |attempt: &dyn Fn() -> std::io::Result<()>| -> Result<()> {
        loop {
            match refused(attempt()) {
                Some(Errno::STALE | Errno::NOENT) => return Ok(()),
                Some(other) => anyhow::bail!("{other:?}"),
                None => ensure!(begun.elapsed() < GONE_WITHIN, "it is still there"),
            }
            thread::sleep(Duration::from_millis(100));
        }
    };
    until_gone(&|| {
        let mut some = vec![0; 4_096];
        let len = asked.read_at(&mut some, 1 << 20)?;
        assert!(some[..len].iter().all(|byte| *byte == 7), "wrong bytes");
        Ok(())
    })?;
    // This needs no lookup of its path.
    until_gone(&|| Ok(look().map(drop)?))?;
    ensure!(refused(fs::read_dir(&then)) == Some(Errno::NOENT));
    // A new snapshot with the same name is distinct.
    taker.take("/short", "lived")?;
    ensure!(fs::read(then.join("file"))? == vec![8; 3 << 20]);
    Ok(())
}

/// A mount of a subdirectory shows the snapshots of that directory and those below it.
fn a_subdirectory_mount_shows_its_snapshots(dev: &Dev, taker: &Taker, place: &Path) -> Result<()> {
    taker.take("/kept/sub", "inner")?;
    let part = mounted(dev, place, &["--subdir", "/kept/sub"])?;
    ensure!(names(&part.at(".snapshot"))? == ["inner"]);
    ensure!(names(&part.at(".snapshot/inner"))?.is_empty());
    part.end()
}

pub fn snapshots(dev: &Dev, scratch: &Path, mount: &Mount) -> Result<()> {
    let taker = Taker::new(dev)?;
    a_snapshot_shows_the_old_tree(&taker, scratch, mount)?;
    snapshot_and_live_file_are_cached_apart(&taker, mount)?;
    nothing_is_changed(mount, &taker)?;
    locks_apply_only_to_the_live_file(mount)?;
    a_user_sees_what_it_could_see(dev, &taker, scratch)?;
    a_deleted_snapshot_is_gone(mount, &taker)?;
    a_subdirectory_mount_shows_its_snapshots(dev, &taker, &scratch.join("part"))
}
