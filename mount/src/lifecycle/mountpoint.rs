//! Checks a mount point and reports problems before the cluster is contacted.

use crate::options::MountOptions;
use quarry_common::error::{Code, Error, Result};
use quarry_common::mounts::unescape;
use std::path::{Path, PathBuf};

/// The FUSE device.
const DEVICE: &str = "/dev/fuse";

/// The program that mounts for non-root users.
pub const HELPER: &str = "fusermount3";

fn config_error(text: String) -> Error {
    Error::new(Code::Configuration, text)
}

/// An entry of /proc/self/mountinfo.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountEntry {
    /// The device number, such as `0:98`.
    pub device: String,
    /// The mount point.
    pub place: PathBuf,
    /// The mount's flags and its file system's flags: `rw,nosuid,relatime,rw,sync`.
    pub flags: String,
    /// The file system type: `fuse.quarry` for Quarry.
    pub kind: String,
    /// The mount source.
    pub source: String,
}

impl MountEntry {
    /// Whether a flag is set.
    pub fn has_flag(&self, flag: &str) -> bool {
        self.flags.split(',').any(|there| there == flag)
    }

    /// Whether this is a Quarry mount.
    pub fn is_ours(&self) -> bool {
        self.kind.strip_prefix("fuse.") == Some(crate::SUBTYPE)
    }
}

/// The mounts of this process's namespace.
pub fn mount_table() -> std::io::Result<Vec<MountEntry>> {
    let table = std::fs::read("/proc/self/mountinfo")?;
    let lines = table.split(|byte| *byte == b'\n');
    Ok(lines.filter_map(parse_entry).collect())
}

/// The topmost mount at a path.
pub fn mounted_at(place: &Path) -> std::io::Result<Option<MountEntry>> {
    let mut entries = mount_table()?.into_iter();
    Ok(entries.rfind(|entry| entry.place == place))
}

/// Parses a line such as `36 35 98:0 / /mnt rw,noatime shared:1 - fuse.quarry SOURCE rw`.
fn parse_entry(line: &[u8]) -> Option<MountEntry> {
    let words: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let dash = words.iter().position(|word| *word == b"-")?;
    let flags = [*words.get(5)?, *words.get(dash + 3)?].join(&b',');
    let source = unescape(words.get(dash + 2)?);
    Some(MountEntry {
        device: String::from_utf8_lossy(words.get(2)?).into_owned(),
        place: PathBuf::from(unescape(words.get(4)?)),
        flags: String::from_utf8_lossy(&flags).into_owned(),
        kind: String::from_utf8_lossy(words.get(dash + 1)?).into_owned(),
        source: source.to_string_lossy().into_owned(),
    })
}

/// Resolves symbolic links without accessing a mount at the path, whose server may be dead.
///
/// # Errors
/// The parent directory does not exist.
pub fn resolved(place: &Path) -> std::io::Result<PathBuf> {
    let absolute = std::path::absolute(place)?;
    match (absolute.parent(), absolute.file_name()) {
        (Some(parent), Some(name)) => {
            let inside = parent.canonicalize()?.join(name);
            if mounted_at(&inside)?.is_none() && inside.is_symlink() {
                inside.canonicalize()
            } else {
                Ok(inside)
            }
        }
        _ => Ok(absolute),
    }
}

/// Whether a program is in `PATH` or a standard directory.
fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let usual = ["/bin", "/sbin", "/usr/bin", "/usr/sbin"].map(PathBuf::from);
    std::env::split_paths(&path)
        .chain(usual)
        .any(|folder| folder.join(program).is_file())
}

/// Checks that a path can be a mount point. Returns the resolved path and an optional warning for
/// the user.
///
/// # Errors
/// `Configuration`, with advice on how to fix the problem.
pub fn check_mountpoint(place: &Path, options: &MountOptions) -> Result<(PathBuf, Option<String>)> {
    let shown = place.display();
    if !Path::new(DEVICE).exists() {
        return Err(config_error(format!(
            "{DEVICE} does not exist: load FUSE with 'modprobe fuse', or give the container the device and permission to mount \
             ('--device {DEVICE} --cap-add SYS_ADMIN')"
        )));
    }
    let is_root = rustix::process::geteuid().is_root();
    if !is_root && !is_installed(HELPER) {
        return Err(config_error(format!(
            "'{HELPER}' is not installed, and only root can mount without it: install the fuse3 package"
        )));
    }
    if options.allow_other && !is_root {
        return Err(config_error(
            "--allow-other (implied by -o containers) requires mounting as root: other users would act as the client file's user"
                .to_owned(),
        ));
    }
    let place = resolved(place).map_err(|error| missing(place, &error))?;
    let mounted = mounted_at(&place);
    let mounted = mounted
        .map_err(|error| config_error(format!("cannot read /proc/self/mountinfo: {error}")))?;
    if let Some(there) = mounted {
        // Mounting over another file system is allowed, but not over a Quarry mount.
        if there.is_ours() {
            return Err(config_error(format!(
                "{shown}: {} is already mounted there: run 'quarry umount {shown}' first",
                there.source
            )));
        }
    }
    let about = std::fs::metadata(&place).map_err(|error| missing(&place, &error))?;
    if !about.is_dir() {
        return Err(config_error(format!(
            "cannot mount on {shown}: not a directory"
        )));
    }
    let mut entries = std::fs::read_dir(&place)
        .map_err(|error| config_error(format!("cannot read {shown}: {error}")))?;
    let hides = entries.next().is_some();
    let note = hides
        .then(|| format!("{shown} is not empty: its contents are hidden until you unmount it"));
    Ok((place, note))
}

fn missing(place: &Path, error: &std::io::Error) -> Error {
    let shown = place.display();
    config_error(match error.raw_os_error() {
        Some(libc::ENOENT) => format!("{shown} does not exist: create it with 'mkdir -p {shown}'"),
        Some(libc::ENOTCONN) => {
            format!(
                "{shown}: the previous mount's process has died: run 'quarry umount {shown}' first"
            )
        }
        _ => format!("cannot mount on {shown}: {error}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_are_read_as_the_kernel_writes_them() {
        let line = br"36 35 0:98 / /mnt/my\040place rw,nosuid shared:1 master:2 - fuse.quarry /etc/a\040b:/home rw,user_id=0";
        let expected = MountEntry {
            device: "0:98".to_owned(),
            place: PathBuf::from("/mnt/my place"),
            flags: "rw,nosuid,rw,user_id=0".to_owned(),
            kind: "fuse.quarry".to_owned(),
            source: "/etc/a b:/home".to_owned(),
        };
        assert_eq!(parse_entry(line), Some(expected));
        assert_eq!(parse_entry(b""), None);
        assert_eq!(parse_entry(b"36 35 0:98 / /mnt rw"), None);
        assert_eq!(unescape(br"a\\b\1"), r"a\\b\1");
    }

    #[test]
    #[ignore = "needs root and /dev/fuse: scripts/test.sh"]
    fn mount_errors_name_the_obstacle() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("file");
        std::fs::write(&file, "").unwrap();
        let options = MountOptions::default();
        let can_mount = Path::new(DEVICE).exists() && rustix::process::geteuid().is_root();
        assert!(can_mount, "this test needs root and {DEVICE}");
        let said = |place: &Path| check_mountpoint(place, &options).unwrap_err().text;
        assert!(said(&folder.path().join("none")).contains("mkdir -p"));
        assert!(said(&file).contains("not a directory"));
        let (place, note) = check_mountpoint(folder.path(), &options).unwrap();
        assert_eq!(place, folder.path().canonicalize().unwrap());
        assert!(note.unwrap().contains("is not empty"));
        assert!(mounted_at(Path::new("/proc")).unwrap().is_some());
    }
}
