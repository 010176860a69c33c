//! Decides which extended attributes a transfer preserves, and reads them from local files.
//!
//! The `user.` namespace is always preserved. ACLs name users and groups, and only root can set `security.` and
//! `trusted.` attributes, so these are preserved together with owners. The settings of S3 never are.

use super::mismatch::Mismatch;
use quarry_common::acl::{ACCESS, DEFAULT};
use quarry_common::wire::meta::object::OWNER_XATTRS;
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use xattr::FileExt;

/// Attributes that the kernel derives from the policy and keys of its own machine.
const MACHINE_SPECIFIC: [&[u8]; 2] = [b"security.selinux", b"security.evm"];

/// Extended attributes as pairs of name and value.
pub type Xattrs = Vec<(Vec<u8>, Vec<u8>)>;

/// Whether setting the attribute requires write permission for the file.
pub fn is_user(name: &[u8]) -> bool {
    name.starts_with(b"user.")
}

/// Whether the attribute holds an access control list.
pub fn is_acl(name: &[u8]) -> bool {
    name == ACCESS || name == DEFAULT
}

/// Whether only a superuser can set the attribute.
pub fn is_privileged(name: &[u8]) -> bool {
    name.starts_with(b"security.") || name.starts_with(b"trusted.")
}

/// Whether transfers preserve the attribute `name`: always for `user.` attributes, and with `owners` for access control
/// lists and for `trusted.` and `security.` attributes such as file capabilities. SELinux labels and the settings of
/// S3 buckets and objects are never preserved.
pub fn is_kept(name: &[u8], owners: bool) -> bool {
    is_portable(name) && !is_s3_setting(name) && (owners || is_user(name))
}

/// Whether the attribute is a setting of S3, which can make a bucket or an object public, or let it expire.
pub fn is_s3_setting(name: &[u8]) -> bool {
    name.starts_with(OWNER_XATTRS)
}

/// Whether the attribute has a meaning on another machine.
pub fn is_portable(name: &[u8]) -> bool {
    is_user(name) || is_acl(name) || is_privileged(name) && !MACHINE_SPECIFIC.contains(&name)
}

/// Reads the preserved extended attributes of an open file or directory. Returns none if the file system does not
/// support them.
///
/// # Errors
/// As flistxattr(2) and fgetxattr(2).
pub fn read(file: &File, owners: bool) -> io::Result<Xattrs> {
    Ok(read_with_rest(file, owners)?.0)
}

/// Like [`read`], and also describes the attributes that are left out.
pub fn read_with_rest(file: &File, owners: bool) -> io::Result<(Xattrs, Vec<Mismatch>)> {
    select(
        file.list_xattr(),
        |name| file.get_xattr(name),
        |name| is_kept(name, owners),
    )
}

/// Reads the portable attributes that `is_wanted` selects, without following a symbolic link.
pub fn read_at(path: &Path, is_wanted: fn(&[u8]) -> bool) -> io::Result<Xattrs> {
    Ok(select(xattr::list(path), |name| xattr::get(path, name), is_wanted)?.0)
}

fn select(
    names: io::Result<impl Iterator<Item = OsString>>,
    get: impl Fn(&OsStr) -> io::Result<Option<Vec<u8>>>,
    is_wanted: impl Fn(&[u8]) -> bool,
) -> io::Result<(Xattrs, Vec<Mismatch>)> {
    let mut xattrs = Vec::new();
    let mut left_out = Vec::new();
    let names = match names {
        Err(error) if is_unsupported(&error) => return Ok((xattrs, left_out)),
        names => names?,
    };
    for name in names.filter(|name| is_portable(name.as_bytes())) {
        if !is_wanted(name.as_bytes()) {
            left_out.push(Mismatch::left_out(name.as_bytes()));
        } else if let Some(value) = get(&name)? {
            xattrs.push((name.as_bytes().to_vec(), value));
        }
    }
    Ok((xattrs, left_out))
}

/// Whether the file system has no extended attributes of that kind.
pub fn is_unsupported(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::OPNOTSUPP)
}
