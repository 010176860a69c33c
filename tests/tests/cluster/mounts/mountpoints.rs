//! Mounting and unmounting: options, mount helpers, /proc/mounts and error messages.

use crate::mounts::locks::program::Program;
use crate::mounts::mounted;
use anyhow::{Context, Result, ensure};
use quarry_tests::cluster::Dev;
use quarry_tests::mounts::with_helpers;
use quarry_tests::run::{ok, quarry, tool};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

fn line_of(place: &Path) -> Result<Option<String>> {
    let mounts = fs::read_to_string("/proc/mounts")?;
    let place = place.to_str().context("utf-8")?;
    let line = mounts
        .lines()
        .find(|line| line.split(' ').nth(1) == Some(place));
    Ok(line.map(str::to_owned))
}

/// Mounts a subdirectory, read-only and in the background, through the helper of mount(8).
pub fn mount_a_subdirectory(dev: &Dev, scratch: &Path) -> Result<()> {
    let place = scratch.join("place");
    fs::create_dir(&place)?;
    let shown = place.to_str().context("utf-8")?;
    dev.ok(["mkdir", "-p", "/sub/dir"])?;
    dev.ok(["mount", "--subdir", "/sub", "-o", "log=/dev/null", shown])?;
    let line = line_of(&place)?.context("it is mounted")?;
    let source = format!("{}:/sub fuse.quarry", dev.client_file().display())
        .replace(":/sub fuse", ":/sub X fuse");
    let (first, kind) = source.split_once(" X ").context("two words")?;
    ensure!(line.starts_with(first) && line.contains(kind), "{line}");
    ensure!(fs::metadata(&place)?.is_dir() && place.join("dir").is_dir());
    fs::write(place.join("dir/file"), "text")?;
    dev.ok(["umount", shown])?;
    ensure!(line_of(&place)?.is_none());
    let text = dev.ok(["cat", "/sub/dir/file"])?.stdout;
    ensure!(text == b"text", "{text:?}");

    // As `mount -t quarry SOURCE DIR` starts it.
    let helper = scratch.join("mount.quarry");
    symlink(quarry(), &helper)?;
    let source = format!("{}:/sub/dir", dev.client_file().display());
    ok(Command::new(&helper).args([
        &source,
        shown,
        "-n",
        "-o",
        "rw,ro,sync,nosuid,_netdev,log=/dev/null",
    ]))?;
    let line = line_of(&place)?.context("it is mounted")?;
    ensure!(
        line.starts_with(&format!("{source} ")) && line.contains(" ro,"),
        "{line}"
    );
    ensure!(fs::read(place.join("file"))? == b"text");
    // Options that are not named keep their values.
    ensure!(
        line.contains("nosuid") && !line.contains("noexec"),
        "{line}"
    );
    dev.ok(["mount", "-o", "remount,noexec", shown])?;
    dev.ok(["mount", "-o", "remount,user_id=0", shown])?;
    let line = line_of(&place)?.context("it is mounted")?;
    for flag in ["ro,", "nosuid", "noexec", ",sync"] {
        ensure!(line.contains(flag), "{flag}: {line}");
    }
    let refused = fs::write(place.join("other"), "");
    ensure!(
        refused.is_err_and(|error| error.raw_os_error() == Some(30)),
        "EROFS"
    );
    dev.ok(["mount", "-o", "remount,async", shown])?;
    let line = line_of(&place)?.context("it is mounted")?;
    ensure!(!line.contains(",sync"), "{line}");
    tool("umount", [&place])?;

    // On a user's mount, only that user's files appear as owned by the local user.
    dev.ok([
        "user",
        "add",
        "ann",
        "--uid",
        "4321",
        "--gid",
        "4321",
        "--out",
        scratch.join("ann.toml").to_str().context("utf-8")?,
    ])?;
    let mut command = Command::new(quarry());
    command
        .arg("mount")
        .arg("--cluster")
        .arg(scratch.join("ann.toml"));
    let ann = quarry_tests::mounts::Mount::new(command, &scratch.join("ann"))?;
    fs::write(ann.at("home/ann/note"), "mine")?;
    use std::os::unix::fs::MetadataExt;
    ensure!(
        fs::metadata(ann.at("home/ann/note"))?.uid() == 0,
        "shown as who mounted it"
    );
    let refused = fs::write(ann.at("note"), "not mine").map_err(|error| error.raw_os_error());
    ensure!(refused == Err(Some(13)), "{refused:?}");
    ann.end()?;
    let stat = String::from_utf8(dev.ok(["stat", "--json", "/home/ann/note"])?.stdout)?;
    ensure!(stat.contains("4321"), "{stat}");
    Ok(())
}

/// An administrator's commands, with the helpers linked in /sbin.
const BY_MOUNT: &str = r#"
set -eu
client=$1 place=$2 fstab=$3
trap 'umount -l "$place" 2>/dev/null || true' EXIT
shows() { grep -F " $place fuse.quarry " /proc/self/mounts; }
ends() { umount "$place"; ! shows; }
mount -t quarry -o log=/dev/null "$client:/sub/dir" "$place"
shows | grep -qF "$client:/sub/dir "
cat "$place/file"
ends
mount -t fuse.quarry -o log=/dev/null "$client" "$place"
shows | grep -qF "$client "
cat "$place/sub/dir/file"
ends
mount --fstab "$fstab" "$place"
shows | grep -qF " ro,"
cat "$place/file"
ends

flags() { shows | cut -d ' ' -f 4 | tr , '\n' | grep -E '^(no|sync)' | paste -sd , -; }
while read -r options expected; do
    echo "$client $place quarry $options,log=/dev/null 0 0" >"$fstab"
    mount --fstab "$fstab" "$place"
    test "$(flags)" = "$expected" || { echo "$options gives $(flags)" >&2; exit 1; }
    ends
done <<END
defaults
suid
nosuid nosuid
nodev,noexec,noatime nodev,noexec,noatime
user nosuid,nodev,noexec
user,exec,suid nodev
noatime,atime,nolazytime
END
mount -t quarry -o nosuid,noexec,sync,log=/dev/null "$client" "$place"
mount -o remount,suid "$place"
test "$(flags)" = sync,noexec
mount -o remount,exec,async,nosuid "$place"
test "$(flags)" = nosuid
ends
"#;

/// By mount(8), a line of fstab(5) and umount(8), after [`mount_a_subdirectory`].
pub fn mount_and_umount_know_the_type(dev: &Dev, scratch: &Path) -> Result<()> {
    let [links, place, fstab] = ["links", "by-mount", "fstab"].map(|name| scratch.join(name));
    fs::create_dir(&place)?;
    let client = dev.client_file();
    let line = format!(
        "{}:/sub/dir {} quarry ro,_netdev,log=/dev/null 0 0\n",
        client.display(),
        place.display()
    );
    fs::write(&fstab, line)?;
    let mut command = with_helpers(&links)?;
    command.args(["sh", "-c", BY_MOUNT, "sh"]);
    let said = ok(command.args([&client, &place, &fstab]))?.stdout;
    let said = String::from_utf8(said)?;
    ensure!(said.matches("text").count() == 3, "{said}");
    Ok(())
}

/// Sets up a machine on which all users may use FUSE, as on most, and a user with the binary and a client file.
const AS_NOBODY: &str = r#"
set -eu
mount -t tmpfs -o dev,mode=755 none /mnt
mknod -m 666 /mnt/fuse c 10 229
mount --bind /mnt/fuse /dev/fuse
mountpoint -q /sys/fs/fuse/connections || mount -t fusectl none /sys/fs/fuse/connections
touch /mnt/quarry
mount --bind "$1" /mnt/quarry
install -o nobody -m 600 "$2" /mnt/client.toml
install -o nobody -d /mnt/q
cd /mnt
exec setpriv --reuid nobody --regid nogroup --clear-groups env QUARRY_CLUSTER=/mnt/client.toml sh -exc "$3"
"#;

/// That user's commands.
const BY_A_USER: &str = r#"
trap 'fusermount3 -quz q || true' EXIT
./quarry mount -o log=/dev/null --subdir /home/ann q
echo written >q/by-a-user
test "$(stat -c %U q/by-a-user)" = nobody
./quarry umount q
test ! -e q/by-a-user
./quarry mount -o log=/dev/null --subdir /home/ann --read-only q
cat q/by-a-user
touch q/other 2>&1 | grep Read-only
exec 3<q/by-a-user
./quarry umount --force q
test ! -e q/by-a-user
cat <&3 2>&1 | grep 'not connected'
"#;

/// An unprivileged user mounts and unmounts through fusermount3, after [`mount_a_subdirectory`].
pub fn a_user_mounts_and_umounts(scratch: &Path) -> Result<()> {
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", AS_NOBODY, "sh"]);
    command.args([quarry(), scratch.join("ann.toml")]);
    let said = ok(command.arg(BY_A_USER).env("LC_ALL", "C"))?.stdout;
    ensure!(said.starts_with(b"written\n"), "{said:?}");
    Ok(())
}

/// Open files keep working after a lazy unmount, and fail after a forced one.
pub fn a_mount_in_use_is_umounted(dev: &Dev, scratch: &Path) -> Result<()> {
    for (flag, answer) in [("--lazy", "(4, None)"), ("--force", "errno 107")] {
        let mount = mounted(dev, &scratch.join("in-use"), &[])?;
        let mut program = Program::start(mount.path())?;
        program.says("file = opened('in use')", "None")?;
        dev.ok(["umount", flag, mount.path().to_str().context("utf-8")?])?;
        ensure!(line_of(mount.path())?.is_none(), "{flag}");
        program.says("os.write(file, b'text'), os.close(file)", answer)?;
    }
    ensure!(dev.ok(["cat", "/in use"])?.stdout == b"text");
    Ok(())
}

/// Each error names its own cause, rather than a timeout, and the remedy.
pub fn mount_errors_name_the_obstacle(dev: &Dev, scratch: &Path) -> Result<()> {
    let path = |name: &str| {
        scratch
            .join(name)
            .to_str()
            .map(str::to_owned)
            .context("utf-8")
    };
    let (none, file, place) = (path("none")?, path("file")?, path("place")?);
    fs::write(&file, "")?;
    fs::create_dir(&place)?;
    let second = mounted(dev, &scratch.join("second"), &[])?;
    let there = path("second")?;
    for (args, wanted) in [
        (vec!["mount", &none], "mkdir -p"),
        (vec!["mount", &file], "not a directory"),
        (vec!["mount", &there], "quarry umount"),
        (
            vec!["mount", "-o", "frobnicate", &place],
            "valid options: ro, allow_other",
        ),
        (
            vec!["mount", "--subdir", "/not/there", &place],
            "there is no 'not' in directory",
        ),
        (vec!["mount", "--subdir", "sub", &place], "begin with '/'"),
        (
            vec!["mount", "--cluster", &none, &place],
            "no client file found",
        ),
        (vec!["umount", &place], "nothing is mounted there"),
        (vec!["umount", "/proc"], "use umount(8)"),
    ] {
        let said = dev.refused(&args)?;
        ensure!(said.contains(wanted), "{args:?}: {said}");
    }
    // A busy mount is refused, and the error suggests `--lazy`.
    let file = fs::File::create(second.at("open"))?;
    let said = dev.refused(["umount", &there])?;
    ensure!(
        said.contains("is in use") && said.contains("--lazy"),
        "{said}"
    );
    drop(file);
    second.end()
}
