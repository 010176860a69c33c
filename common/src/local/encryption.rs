//! Finds out whether the kernel encrypts a local directory, and whether it has the key. All functions block.

use super::mounts;
use crate::error::{Code, Error, Result};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxAttributes, StatxFlags, major, minor};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// With this extended attribute, an operator declares that a directory is on a drive that encrypts by itself.
const DECLARATION: &str = "user.quarry.encrypted";

/// The protection of a directory at rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Encryption {
    /// The kernel does not encrypt it.
    None,
    /// The directory has an fscrypt policy.
    Fscrypt,
    /// All devices under the file system use dm-crypt.
    Luks,
    /// An operator has declared that its drive encrypts.
    Declared,
    /// The kernel lacks the key.
    Locked,
}

impl Encryption {
    /// The protection that `path` has, or would have if it were created.
    pub fn of(path: &Path) -> Encryption {
        let dir = nearest_directory(path);
        if is_locked(path) {
            Encryption::Locked
        } else if uses_fscrypt(&dir) {
            Encryption::Fscrypt
        } else if all_use_dm_crypt(&devices_of(&dir).unwrap_or_default()) {
            Encryption::Luks
        } else if is_declared(&dir) {
            Encryption::Declared
        } else {
            Encryption::None
        }
    }

    /// The name of this kind of encryption in tables and JSON.
    pub fn name(self) -> &'static str {
        match self {
            Encryption::None => "none",
            Encryption::Fscrypt => "fscrypt",
            Encryption::Luks => "luks",
            Encryption::Declared => "declared",
            Encryption::Locked => "locked",
        }
    }
}

/// Whether an existing file or directory has an fscrypt policy.
pub fn uses_fscrypt(path: &Path) -> bool {
    let found = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
    found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::ENCRYPTED))
}

/// Whether `path` is in an fscrypt directory without its key, or on a LUKS volume that is not open. Such a path looks
/// missing or empty.
pub fn is_locked(path: &Path) -> bool {
    let dir = nearest_directory(path);
    if uses_fscrypt(&dir) {
        // A directory that is in use stays readable after its key was removed, but gets no new files.
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        return rustix::fs::open(&dir, flags, Mode::empty()).err() == Some(Errno::NOKEY);
    }
    let crypttab = fs::read_to_string("/etc/crypttab").unwrap_or_default();
    let mut names = crypttab
        .lines()
        .filter_map(|line| line.split_whitespace().next());
    let is_open = |name: &str| {
        entries(Path::new("/sys/block"))
            .iter()
            .any(|device| has_name(device, name))
    };
    names.any(|name| {
        !name.starts_with('#')
            && !is_open(name)
            && awaits_device(path, &format!("/dev/mapper/{name}"))
    })
}

/// Whether the file system of `path` is not mounted, and fstab(5) expects it on `device`.
fn awaits_device(path: &Path, device: &str) -> bool {
    mounts::missing_mount(path).is_some_and(|mount| {
        let entry = [Path::new(device), &mount.point];
        let table = fs::read_to_string(&mount.listed_in).unwrap_or_default();
        table
            .lines()
            .any(|line| line.split_whitespace().map(Path::new).take(2).eq(entry))
    })
}

/// Refuses a path that [`is_locked`].
///
/// # Errors
/// One with `code`.
pub fn check_unlocked(path: &Path, code: Code) -> Result<()> {
    if !is_locked(path) {
        return Ok(());
    }
    let text = format!(
        "{} is locked: unlock it with 'fscrypt unlock', or open and mount its LUKS volume",
        path.display()
    );
    Err(Error::new(code, text))
}

/// Checks a directory for a cluster that requires encryption.
///
/// # Errors
/// `Configuration`.
pub fn check_encrypted(path: &Path) -> Result<()> {
    if Encryption::of(path) != Encryption::None {
        return Ok(());
    }
    let text = format!(
        "{} is not encrypted, and the cluster has require-encryption on: use LUKS or fscrypt, or declare a \
         self-encrypting drive with 'setfattr -n {DECLARATION} DIR'",
        path.display()
    );
    Err(Error::new(Code::Configuration, text))
}

fn nearest_directory(path: &Path) -> PathBuf {
    let path = mounts::resolve(path);
    path.ancestors()
        .find(|path| path.is_dir())
        .unwrap_or(&path)
        .to_owned()
}

/// A declaration does not extend to a file system that is mounted below it.
fn is_declared(dir: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
    let mut above = dir
        .ancestors()
        .take_while(|path| device(path) == device(dir));
    above.any(|path| rustix::fs::getxattr(path, DECLARATION, &mut [0_u8; 0]).is_ok())
}

/// The sysfs directories of the block devices of a file system.
fn devices_of(dir: &Path) -> Option<Vec<PathBuf>> {
    let number = fs::metadata(dir).ok()?.dev();
    if let Ok(device) = fs::canonicalize(format!(
        "/sys/dev/block/{}:{}",
        major(number),
        minor(number)
    )) {
        return Some(vec![device]);
    }
    // A btrfs has an anonymous device number, and may span several devices.
    let mount = mounts::mount_of(dir).filter(|mount| mount.kind == "btrfs")?;
    let first = mount.source.rsplit('/').next()?;
    let all = entries(Path::new("/sys/fs/btrfs")).into_iter();
    all.map(|one| entries(&one.join("devices")))
        .find(|devices| devices.iter().any(|device| has_name(device, first)))
}

/// Compares names in sysfs, because a service may have a private `/dev`.
fn has_name(device: &Path, name: &str) -> bool {
    device.ends_with(name)
        || fs::read_to_string(device.join("dm/name")).is_ok_and(|own| own.trim() == name)
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let listed = fs::read_dir(dir).into_iter().flatten().flatten();
    listed.map(|entry| mounts::resolve(&entry.path())).collect()
}

fn all_use_dm_crypt(devices: &[PathBuf]) -> bool {
    !devices.is_empty() && devices.iter().all(|device| uses_dm_crypt(device))
}

fn uses_dm_crypt(device: &Path) -> bool {
    if device.join("partition").exists() {
        return device.parent().is_some_and(uses_dm_crypt);
    }
    // dm-verity and dm-integrity also have the prefix `CRYPT-`.
    let id = fs::read_to_string(device.join("dm/uuid")).unwrap_or_default();
    id.starts_with("CRYPT-LUKS")
        || id.starts_with("CRYPT-PLAIN")
        || all_use_dm_crypt(&entries(&device.join("slaves")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_encrypted_only_if_all_its_devices_are() {
        let sysfs = tempfile::tempdir().unwrap();
        let add = |device: &str, id: &str| {
            let dir = sysfs.path().join(device).join("dm");
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join("uuid"), id).unwrap();
            uses_dm_crypt(&sysfs.path().join("top"))
        };
        assert!(!add("top", "LVM-1"));
        assert!(add("top/slaves/a", "CRYPT-LUKS2-1"));
        assert!(!add("top/slaves/b", "CRYPT-INTEGRITY-1"));
        assert!(add("top/slaves/b/slaves/c", "CRYPT-PLAIN-1"));
    }
}
