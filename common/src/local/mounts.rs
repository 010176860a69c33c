//! Reads which file systems are mounted on this host, and which ones its configuration expects.

use rustix::fs::{Mode, OFlags};
use std::ffi::OsString;
use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

const FSTAB: &str = "/etc/fstab";
const SYSTEMD_UNITS: &str = "/etc/systemd/system";

/// Types that are not disks. Container images list such mounts without ever mounting them.
const VOLATILE: [&str; 3] = ["swap", "tmpfs", "ramfs"];

/// A line of `/proc/self/mountinfo`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// The kernel's mount id.
    pub id: u64,
    /// The device number of the superblock. Unlike `st_dev`, it is the same for all subvolumes of a btrfs.
    pub device: u64,
    /// The mount point.
    pub point: PathBuf,
    /// The file system type.
    pub kind: String,
    /// The block device, or the name of a ZFS dataset.
    pub source: String,
}

/// The mounts that this thread sees; none without `/proc`.
pub fn mounted() -> Vec<Mount> {
    parse_mountinfo(&fs::read("/proc/thread-self/mountinfo").unwrap_or_default())
}

/// Parses `/proc/self/mountinfo`, skipping malformed lines.
pub fn parse_mountinfo(text: &[u8]) -> Vec<Mount> {
    let parse = |line: &[u8]| {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let text = |at: usize| Some(unescape(fields.get(at)?).to_string_lossy().into_owned());
        // A variable number of optional fields follows the first six.
        let separator = 6 + fields.iter().skip(6).position(|field| *field == b"-")?;
        let device = text(2)?;
        let (major, minor) = device.split_once(':')?;
        Some(Mount {
            id: text(0)?.parse().ok()?,
            device: rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?),
            point: unescape(fields[4]).into(),
            kind: text(separator + 1)?,
            source: text(separator + 2)?,
        })
    };
    text.split(|byte| *byte == b'\n')
        .filter_map(parse)
        .collect()
}

/// Decodes the octal escapes of mountinfo and fstab, such as `\040` for a space.
pub fn unescape(mut field: &[u8]) -> OsString {
    let mut bytes = Vec::with_capacity(field.len());
    loop {
        field = match field {
            [
                b'\\',
                a @ b'0'..=b'3',
                b @ b'0'..=b'7',
                c @ b'0'..=b'7',
                rest @ ..,
            ] => {
                bytes.push((a - b'0') * 64 + (b - b'0') * 8 + (c - b'0'));
                rest
            }
            [byte, rest @ ..] => {
                bytes.push(*byte);
                rest
            }
            [] => return OsString::from_vec(bytes),
        };
    }
}

/// The id of the mount that holds `path`, or would hold it if it were created; `None` without `/proc`.
pub fn mount_id(path: &Path) -> Option<u64> {
    let open = |path| rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok();
    let path = resolve(path);
    let file = path.ancestors().find_map(open)?;
    // statx(2) has the id only since Linux 5.8.
    let info = fs::read_to_string(format!("/proc/thread-self/fdinfo/{}", file.as_raw_fd())).ok()?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?;
    id.trim().parse().ok()
}

/// The mount point of the file system that holds `path`, or would hold it.
pub fn mount_point(path: &Path) -> Option<PathBuf> {
    Some(mount_of(path)?.point)
}

pub(super) fn mount_of(path: &Path) -> Option<Mount> {
    let id = mount_id(path)?;
    mounted().into_iter().find(|mount| mount.id == id)
}

/// Whether `path` is on the root file system, or would be if it were created.
pub fn is_on_root(path: &Path) -> bool {
    mount_id(path).is_some_and(|id| mount_id(Path::new("/")) == Some(id))
}

/// The absolute form of `path`, with symbolic links resolved as far as it exists.
pub fn resolve(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolved = path.ancestors().find_map(|ancestor| {
        let mut resolved = ancestor.canonicalize().ok()?;
        resolved.extend(path.strip_prefix(ancestor).ok()?);
        Some(resolved)
    });
    resolved.unwrap_or(path)
}

/// A mount point that the host's configuration lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedMount {
    /// The mount point.
    pub point: PathBuf,
    /// The file that lists it.
    pub listed_in: PathBuf,
}

/// The mount point at or above `path` that `/etc/fstab` or a systemd mount unit lists, if nothing is mounted there.
pub fn missing_mount(path: &Path) -> Option<ExpectedMount> {
    let given = std::path::absolute(path).ok()?;
    let resolved = resolve(path);
    let holder = mount_id(&resolved)?;
    expected().into_iter().find(|ExpectedMount { point, .. }| {
        // Unrelated mount points are not touched: one may be a network file system that hangs.
        let is_related = point
            .file_name()
            .is_some_and(|name| given.iter().chain(&resolved).any(|part| part == name));
        is_related && {
            let point = resolve(point);
            resolved.starts_with(&point) && point.parent().and_then(mount_id) == Some(holder)
        }
    })
}

fn expected() -> Vec<ExpectedMount> {
    let listed = |file: PathBuf, parse: fn(&str) -> Vec<PathBuf>| {
        let bytes = fs::read(&file).unwrap_or_default();
        let points = parse(&String::from_utf8_lossy(&bytes)).into_iter();
        points.map(move |point| ExpectedMount {
            point,
            listed_in: file.clone(),
        })
    };
    let units = fs::read_dir(SYSTEMD_UNITS).into_iter().flatten().flatten();
    let units = units
        .map(|unit| unit.path())
        .filter(|unit| unit.extension().is_some_and(|kind| kind == "mount"));
    listed(FSTAB.into(), parse_fstab)
        .chain(units.flat_map(|unit| listed(unit, parse_unit)))
        .collect()
}

/// The mount points of disks in an fstab(5).
fn parse_fstab(text: &str) -> Vec<PathBuf> {
    let parse = |line: &str| {
        let mut fields = line.split_whitespace();
        let source = fields.next()?;
        let point = fields.next()?;
        let is_disk = fields.next().is_none_or(|kind| !VOLATILE.contains(&kind));
        (is_disk && !source.starts_with('#') && point.starts_with('/'))
            .then(|| unescape(point.as_bytes()).into())
    };
    let lines = text.trim_start_matches('\u{feff}').lines();
    lines.filter_map(parse).collect()
}

/// The mount point of a systemd.mount(5) unit, if it mounts a disk.
fn parse_unit(text: &str) -> Vec<PathBuf> {
    let value = |wanted: &str| {
        let mut settings = text.lines().rev().filter_map(|line| line.split_once('='));
        settings.find_map(|(key, value)| (key.trim() == wanted).then(|| value.trim()))
    };
    let is_disk = value("Type").is_none_or(|kind| !VOLATILE.contains(&kind));
    Vec::from_iter(value("Where").filter(|_| is_disk).map(PathBuf::from))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountinfo_is_parsed_with_any_optional_fields_and_escapes() {
        let text = b"\
29 1 259:2 / / rw,relatime - ext4 /dev/nvme0n1p2 rw
not a mount
97 29 0:52 / /srv/my\\040disk rw,noatime shared:53 master:2 - zfs tank/my\\040disk rw,xattr
";
        let mounts = parse_mountinfo(text);
        assert_eq!(mounts.len(), 2);
        assert_eq!(mounts[0].device, rustix::fs::makedev(259, 2));
        let expected = Mount {
            id: 97,
            device: rustix::fs::makedev(0, 52),
            point: "/srv/my disk".into(),
            kind: "zfs".into(),
            source: "tank/my disk".into(),
        };
        assert_eq!(mounts[1], expected);
    }

    #[test]
    fn fstab_yields_the_mount_points_of_disks() {
        let text = "\u{feff}# /old /old ext4\r\n\r\n\
            UUID=1234\t/srv/disk-1/ \t xfs defaults,nofail 0 2\r\n\
            \t#/dev/sdc /srv/disk-2 xfs defaults\n\
            LABEL=d3 /srv/disk\\0403 ext4 noauto\n\
            /swapfile none swap sw 0 0\n\
            tmpfs /tmp tmpfs defaults 0 0\n";
        let expected = ["/srv/disk-1", "/srv/disk 3"].map(PathBuf::from);
        assert_eq!(parse_fstab(text), expected);
    }

    #[test]
    fn a_mount_unit_yields_its_mount_point() {
        let text = "[Mount]\r\nWhat=/dev/sdb\r\nWhere = /srv/disk-1\r\n#Where=/old\r\n";
        assert_eq!(parse_unit(text), [Path::new("/srv/disk-1")]);
        assert!(parse_unit("[Mount]\nWhere=/tmp\nType=tmpfs\n").is_empty());
    }

    #[test]
    fn spellings_of_a_missing_path_resolve_to_one() {
        let dir = tempfile::tempdir().unwrap();
        let real = dir.path().canonicalize().unwrap().join("real");
        fs::create_dir(&real).unwrap();
        std::os::unix::fs::symlink("real", dir.path().join("link")).unwrap();
        for spelling in ["real/a/b", "link/a/b/", "real/../link/./a//b"] {
            assert_eq!(resolve(&dir.path().join(spelling)), real.join("a/b"));
        }
    }
}
