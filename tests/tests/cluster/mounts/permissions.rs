//! The cluster evaluates access control lists as a local disk does, and open files survive a change of permissions.

use crate::mounts::caching::invalidation;
use anyhow::{Context, Result, bail, ensure};
use quarry_client::{Client, ClientFile};
use quarry_common::ids::{Gid, Uid};
use quarry_common::wire::meta::{Caller, XattrMode};
use quarry_tests::cluster::Dev;
use quarry_tests::mounts::Mount;
use quarry_tests::run::{quarry, tool};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::XattrFlags;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt, chown, fchown};
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

const ACCESS: &str = "system.posix_acl_access";

/// The number of files with random ACLs.
const FILES: usize = 120;

/// Users and groups, some of which are in the ACLs.
const CALLERS: [(u32, &[u32]); 6] = [
    (4000, &[4000]),
    (4001, &[4001, 5000]),
    (4002, &[4002, 5001]),
    (4003, &[4003, 5000, 5001]),
    (4004, &[4004]),
    (4005, &[5001]),
];

/// A valid ACL with up to three users and groups.
fn random_acl(random: &mut StdRng) -> Vec<u8> {
    let mut entries: Vec<(u8, u32)> = vec![(1, u32::MAX)];
    let mut some = |tag, first: u32, entries: &mut Vec<(u8, u32)>| {
        let named = (first..first + 4).filter(|_| random.random_bool(0.4));
        entries.extend(named.map(|id| (tag, id)));
    };
    some(2, 4000, &mut entries);
    entries.push((4, u32::MAX));
    some(8, 5000, &mut entries);
    entries.extend([(16, u32::MAX), (32, u32::MAX)]);
    let mut value = vec![2, 0, 0, 0];
    for (tag, id) in entries {
        value.extend([tag, 0, random.random_range(0..8), 0]);
        value.extend(id.to_le_bytes());
    }
    value
}

/// The cluster and the kernel on a local disk grant the same read, write and execute access.
fn lists_are_understood_as_on_a_local_disk(dev: &Dev, local: &Path) -> Result<()> {
    let mut random = StdRng::seed_from_u64(20_261_218);
    let dir = local.join("lists");
    fs::create_dir(&dir)?;
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755))?;
    let runtime = tokio::runtime::Runtime::new()?;
    let client = runtime.block_on(Client::connect(ClientFile::load(&dev.client_file())?))?;
    runtime.block_on(client.mkdir(b"/lists", 0o755))?;
    let mut inodes = Vec::new();
    for number in 0..FILES {
        let (owner, group) = (
            random.random_range(4000..4006),
            random.random_range(5000..5003),
        );
        let acl = random_acl(&mut random);
        // Some are changed by chmod(2) afterwards.
        let mode = random
            .random_bool(0.5)
            .then(|| random.random_range(0..0o1000u16));
        let path = dir.join(number.to_string());
        fs::write(&path, "")?;
        chown(&path, Some(owner), Some(group))?;
        rustix::fs::setxattr(&path, ACCESS, &acl, XattrFlags::empty())?;
        if let Some(mode) = mode {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode.into()))?;
        }
        let inode = runtime.block_on(async {
            let there = format!("/lists/{number}");
            let inode = client.create(there.as_bytes(), 0o600, true).await?.inode;
            let set = |uid, gid, mode| quarry_common::wire::meta::SetAttr {
                uid,
                gid,
                mode,
                ..Default::default()
            };
            let owners = set(Some(Uid(owner)), Some(Gid(group)), None);
            client.set_attr_inode(inode, owners).await?;
            client
                .set_xattr_inode(inode, ACCESS.as_bytes(), &acl, XattrMode::Set)
                .await?;
            if mode.is_some() {
                client.set_attr_inode(inode, set(None, None, mode)).await?;
            }
            Ok::<_, quarry_common::Error>(inode)
        })?;
        let mut shown = vec![0; 400];
        let len = rustix::fs::getxattr(&path, ACCESS, &mut shown[..])?;
        shown.truncate(len);
        let there = runtime.block_on(client.get_xattr_inode(inode, ACCESS.as_bytes()))?;
        ensure!(there == shown, "{number}: {there:?} and not {shown:?}");
        inodes.push(inode);
    }
    let script = format!(
        "for n in $(seq 0 {}); do for how in r w x; do test -$how $n && printf 1 || printf 0; done; done",
        FILES - 1
    );
    let mut allowed = 0;
    for (uid, gids) in CALLERS {
        let groups: Vec<String> = gids.iter().map(u32::to_string).collect();
        let output = Command::new("setpriv")
            .args(["--reuid", &uid.to_string(), "--regid", &groups[0]])
            .args(["--groups", &groups.join(","), "sh", "-c", &script])
            .current_dir(&dir)
            .output()?;
        ensure!(output.stdout.len() == 3 * FILES, "{output:?}");
        let caller = client.act_as(Caller {
            uid: Uid(uid),
            gids: gids.iter().copied().map(Gid).collect(),
            superuser: false,
            opened: Vec::new(),
        });
        let mut answers = output.stdout.iter();
        for (number, inode) in inodes.iter().enumerate() {
            for want in [4, 2, 1] {
                let here = answers.next() == Some(&b'1');
                let there = runtime.block_on(caller.check_access(*inode, want)).is_ok();
                ensure!(
                    here == there,
                    "{uid} {want} of {number}: {here}, and {there}"
                );
                allowed += usize::from(here);
            }
        }
    }
    let all = CALLERS.len() * FILES * 3;
    ensure!(
        allowed > all / 10 && allowed < all * 9 / 10,
        "{allowed} of {all}"
    );
    runtime.block_on(client.close())?;
    Ok(())
}

fn set_mode(path: &Path, mode: u32) -> Result<()> {
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(mode))?)
}

fn errno<T>(done: std::io::Result<T>) -> Option<i32> {
    done.err().and_then(|error| error.raw_os_error())
}

/// Permissions are checked when a file is opened.
fn open_files_survive_permission_changes(everybodys: &Mount, users: &Mount) -> Result<()> {
    let dir = everybodys.at("shared");
    fs::create_dir(&dir)?;
    set_mode(&dir, 0o777)?;
    fs::write(dir.join("file"), "before")?;
    set_mode(&dir.join("file"), 0o666)?;
    let open = |flags: &[bool; 2]| {
        let mut options = OpenOptions::new();
        options.read(flags[0]).write(flags[1]);
        options.open(users.at("shared/file"))
    };
    let (both, reader, writer) = (
        open(&[true, true])?,
        open(&[true, false])?,
        open(&[false, true])?,
    );
    let listing = fs::read_dir(users.at("shared"))?;
    set_mode(&dir.join("file"), 0)?;
    set_mode(&dir, 0o700)?;
    let again = errno(open(&[true, false]));
    ensure!(again == Some(libc_eacces()), "{again:?}");
    both.write_all_at(b"after ", 0)?;
    both.sync_all()?;
    let mut text = [0; 6];
    reader.read_exact_at(&mut text, 0)?;
    ensure!(&text == b"after ", "{text:?}");
    writer.set_len(3)?;
    writer.write_all_at(b"!", 3)?;
    writer.sync_all()?;
    ensure!(both.metadata()?.len() == 4);
    ensure!(listing.count() == 1, "an open listing must continue");
    drop((both, reader, writer));
    ensure!(fs::read(dir.join("file"))? == b"aft!");
    set_mode(&dir, 0o777)?;
    // A file created with a mode that forbids all access, or writing, as git does.
    for mode in [0, 0o444, 0o200] {
        let name = format!("shared/made {mode:o}");
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(mode);
        let mut file = options.open(users.at(&name))?;
        file.write_all(b"text")?;
        file.sync_all()?;
        // It stays usable after a chown.
        chown(everybodys.at(&name), Some(0), Some(0))?;
        file.write_all(b" and more")?;
        file.sync_all()?;
        let mut text = [0; 13];
        file.read_exact_at(&mut text, 0)?;
        ensure!(&text == b"text and more", "{text:?}");
        let refused = errno(OpenOptions::new().write(true).open(users.at(&name)));
        ensure!(refused == Some(libc_eacces()), "{mode:o}: {refused:?}");
    }
    Ok(())
}

fn libc_eacces() -> i32 {
    rustix::io::Errno::ACCESS.raw_os_error()
}

/// On a user's mount, an ACL entry for that user appears with the local user's id, and grants access.
fn lists_of_a_users_mount(everybodys: &Mount, users: &Mount) -> Result<()> {
    let path = everybodys.at("shared/listed");
    fs::write(&path, "text")?;
    set_mode(&path, 0o600)?;
    let refused = errno(File::open(users.at("shared/listed")));
    ensure!(refused == Some(libc_eacces()), "{refused:?}");
    let text = |path: &Path, args: &[&str]| -> Result<String> {
        let mut all: Vec<_> = args.iter().map(std::ffi::OsStr::new).collect();
        all.push(path.as_os_str());
        tool("getfacl", all)
    };
    tool(
        "setfacl",
        ["-m".as_ref(), "u:4400:r".as_ref(), path.as_os_str()],
    )?;
    ensure!(fs::read(users.at("shared/listed"))? == b"text");
    let shown = text(&users.at("shared/listed"), &["-n", "-p", "-c"])?;
    ensure!(shown.contains("user:0:r--"), "{shown}");
    // And the other way round.
    let own = users.at("shared/own");
    fs::write(&own, "")?;
    tool(
        "setfacl",
        ["-m".as_ref(), "u:4400:rw".as_ref(), own.as_os_str()],
    )?;
    let shown = text(&everybodys.at("shared/own"), &["-n", "-p", "-c"])?;
    ensure!(shown.contains("user:0:rw-"), "{shown}");
    Ok(())
}

/// Cached dentries become unusable once the search permission on their directory is lost in any way.
fn cached_names_need_search_permission(everybodys: &Mount, users: &Mount) -> Result<()> {
    let (theirs, own) = (
        everybodys.at("shared/searched"),
        users.at("shared/searched"),
    );
    fs::create_dir_all(theirs.join("below"))?;
    fs::write(theirs.join("file"), "")?;
    let list = |args: &[&str]| {
        let args = args.iter().map(std::ffi::OsStr::new);
        tool("setfacl", args.chain([theirs.as_os_str()])).map(drop)
    };
    let finds = |may: bool, after: &str| {
        // The second pass uses the kernel's cache.
        for _ in 0..2 {
            let found = ["file", "below", "none"].map(|name| errno(own.join(name).metadata()));
            let expected =
                if may { [None, None, Some(libc::ENOENT)] } else { [Some(libc::EACCES); 3] };
            ensure!(found == expected, "after {after}: {found:?}");
        }
        Ok(())
    };
    for _ in 0..10 {
        set_mode(&theirs, 0o711)?;
        finds(true, "a mode that lets search and not list")?;
        set_mode(&theirs, 0o744)?;
        ensure!(fs::read_dir(&own)?.count() == 2);
        finds(false, "a mode that lets list and not search")?;
        for taking in [&["-m", "u:4400:r"][..], &["-b"]] {
            list(&["-m", "u:4400:rx"])?;
            finds(true, "a list")?;
            list(taking)?;
            finds(false, "another list")?;
        }
        chown(&theirs, Some(4400), None)?;
        finds(true, "it became the user's")?;
        set_mode(&own, 0o600)?;
        finds(false, "the user's own chmod")?;
        set_mode(&own, 0o700)?;
        finds(true, "the user's next chmod")?;
        chown(&theirs, Some(0), None)?;
        finds(false, "it became root's")?;
    }
    Ok(())
}

/// Runs `work` in a thread with this user id.
fn as_uid<T: Send>(uid: u32, work: impl FnOnce() -> T + Send) -> Result<T> {
    let as_user =
        || rustix::thread::set_thread_uid(rustix::fs::Uid::from_raw(uid)).map(|()| work());
    Ok(thread::scope(|scope| scope.spawn(as_user).join()).expect("it returns errors")?)
}

/// After a negative lookup the kernel sends a create, and checks no permissions if another machine has created the file
/// meanwhile.
pub fn a_concurrently_created_file_is_checked_on_open(one: &Mount, other: &Mount) -> Result<()> {
    fs::create_dir(one.at("raced"))?;
    set_mode(&one.at("raced"), 0o777)?;
    let mut roots = OpenOptions::new();
    roots.write(true).create_new(true).mode(0o600);
    let mut lost = 0;
    // The user waits longer after each win, so that the race stays close even if one mount is faster.
    let (mut handicap, step) = (Duration::ZERO, Duration::from_micros(200));
    for round in 0..200 {
        let name = format!("raced/{round}");
        let (made, opened) = thread::scope(|scope| {
            let made = scope.spawn(|| roots.open(other.at(&name)));
            thread::sleep(handicap);
            let opened = as_uid(4321, || File::create(one.at(&name)));
            (made.join().expect("it returns errors"), opened)
        });
        match (errno(made), errno(opened?)) {
            (None, Some(libc::EACCES)) => (lost, handicap) = (lost + 1, handicap / 2),
            (Some(libc::EEXIST), None) => handicap += step,
            both => bail!("{name}: root and the user got {both:?}"),
        }
    }
    ensure!(lost > 0, "root was never first");
    Ok(())
}

/// The kernel's cached owner of an open file is stale after a chown on another machine, and must grant no access.
pub fn a_former_owner_loses_access(one: &Mount, other: &Mount) -> Result<()> {
    fs::write(other.at("given"), "")?;
    let list = random_acl(&mut StdRng::seed_from_u64(1));
    // By the second pass the kernel has seen several owners.
    for _ in 0..2 {
        chown(other.at("given"), Some(4321), None)?;
        let file = File::open(one.at("given"))?;
        chown(other.at("given"), Some(0), None)?;
        let tried = as_uid(4321, || {
            [
                errno(file.set_permissions(fs::Permissions::from_mode(0o4777))),
                errno(fchown(&file, Some(4321), None)),
                errno(file.set_modified(std::time::UNIX_EPOCH)),
                errno(
                    rustix::fs::fsetxattr(&file, ACCESS, &list, XattrFlags::empty())
                        .map_err(Into::into),
                ),
            ]
        })?;
        ensure!(tried.iter().all(Option::is_some), "{tried:?}");
        set_mode(&one.at("given"), 0o644).context("root may")?;
    }
    // The kernel would also keep the set-group-id bit for a member of the file's former group.
    chown(one.at("given"), Some(4321), Some(0))?;
    let file = File::open(one.at("given"))?;
    chown(other.at("given"), None, Some(42))?;
    as_uid(4321, || {
        file.set_permissions(fs::Permissions::from_mode(0o2755))
    })??;
    ensure!(file.metadata()?.permissions().mode() & 0o7777 == 0o755);
    chown(other.at("given"), Some(4322), None)?;
    one.at("given").metadata()?;
    as_uid(4322, || set_mode(&one.at("given"), 0o600))?.context("the new owner may")
}

fn s3_settings_are_not_copied(dev: &Dev, mount: &Mount) -> Result<()> {
    const NAME: &str = "user.s3.owner.acl";
    dev.ok(["mkdir", "/bucket"])?;
    dev.ok(["xattr", "set", "/bucket", NAME, "public-read"])?;
    let bucket = mount.at("bucket");
    ensure!(rustix::fs::listxattr(&bucket, &mut [0u8; 64][..])? == 0);
    let set = rustix::fs::setxattr(&bucket, NAME, b"public-read-write", XattrFlags::empty());
    ensure!(set == Err(rustix::io::Errno::OPNOTSUPP), "{set:?}");
    dev.ok(["rmdir", "/bucket"]).map(drop)
}

/// Runs all scenarios, in a cluster with a mount for all users.
pub fn rights(dev: &Dev, scratch: &Path, local: &Path, everybodys: &Mount) -> Result<()> {
    lists_are_understood_as_on_a_local_disk(dev, local)?;
    s3_settings_are_not_copied(dev, everybodys)?;
    let file = scratch.join("eve.toml");
    let shown = file.to_str().context("utf-8")?;
    dev.ok([
        "user", "add", "eve", "--uid", "4400", "--gid", "4400", "--out", shown,
    ])?;
    let mounted = |place| {
        let mut command = Command::new(quarry());
        command.arg("mount").arg("--cluster").arg(&file);
        Mount::new(command, &scratch.join(place))
    };
    let users = mounted("eve")?;
    open_files_survive_permission_changes(everybodys, &users)?;
    lists_of_a_users_mount(everybodys, &users)?;
    cached_names_need_search_permission(everybodys, &users)?;
    invalidation::cached_files_need_no_requests(&users.at("shared"))?;
    let second = mounted("eve again")?;
    invalidation::changes_are_seen_at_once(&second.at("shared"), &users.at("shared"))?;
    second.end()?;
    users.end()
}
