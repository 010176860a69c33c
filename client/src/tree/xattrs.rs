//! Reads and writes the extended attributes of local files. Transfers preserve the `user.` namespace, and also access
//! control lists when they preserve owners, because those lists name users and groups. Other attributes are meaningful
//! only on their own machine.

use crate::client::escape::escaped;
use quarry_common::acl::{ACCESS, DEFAULT};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use xattr::FileExt;

/// How the names of those begin that users make.
const USER: &[u8] = b"user.";

fn is_list(name: &[u8]) -> bool {
    name == ACCESS || name == DEFAULT
}

/// Whether transfers preserve the attribute `name`: always for `user.` attributes, and with `owners` for access control
/// lists.
pub fn is_kept(name: &[u8], owners: bool) -> bool {
    name.starts_with(USER) || owners && is_list(name)
}

/// Access control lists, and all others. Those of a directory are set when everything in it is there, which would inherit them.
pub fn without_lists(xattrs: Xattrs) -> (Xattrs, Xattrs) {
    xattrs.into_iter().partition(|(name, _)| is_list(name))
}

/// Extended attributes as pairs of name and value.
pub type Xattrs = Vec<(Vec<u8>, Vec<u8>)>;

/// Reads the preserved extended attributes of an open file or directory. Returns none if the file system does not
/// support them.
///
/// # Errors
/// As flistxattr(2) and fgetxattr(2).
pub fn read(file: &File, owners: bool) -> io::Result<Xattrs> {
    let names = match file.list_xattr() {
        Err(error) if is_unsupported(&error) => return Ok(Vec::new()),
        names => names?,
    };
    let mut xattrs = Vec::new();
    for name in names.filter(|name| is_kept(name.as_bytes(), owners)) {
        // One that is removed just now is none.
        if let Some(value) = file.get_xattr(&name)? {
            xattrs.push((name.as_bytes().to_vec(), value));
        }
    }
    Ok(xattrs)
}

/// Sets those of an open file or directory; false where the file system takes none.
///
/// # Errors
/// As fsetxattr(2), naming the first attribute that it did not take, as one that is too long for it. It has all others.
pub fn write(file: &File, xattrs: &Xattrs) -> io::Result<bool> {
    let mut refused = None;
    for (name, value) in xattrs {
        match file.set_xattr(OsStr::from_bytes(name), value) {
            Err(error) if is_unsupported(&error) => return Ok(false),
            Err(error) => {
                let text = format!("extended attribute {}: {error}", escaped(name));
                refused.get_or_insert(io::Error::new(error.kind(), text));
            }
            Ok(()) => {}
        }
    }
    refused.map_or(Ok(true), Err)
}

fn is_unsupported(error: &io::Error) -> bool {
    error.raw_os_error() == Some(Errno::OPNOTSUPP.raw_os_error())
}
