//! Resolves a local path inside a mount to its cluster and inode.

use crate::fs::ORIGIN;
use quarry_common::ids::{ClusterId, InodeId};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The cluster and inode that a local path refers to, or `None` if it does not exist or is not in a
/// Quarry mount.
pub fn origin(path: &Path) -> Option<(ClusterId, InodeId)> {
    let value = xattr::get_deref(path, OsStr::from_bytes(ORIGIN)).ok()??;
    parse(&value)
}

fn parse(value: &[u8]) -> Option<(ClusterId, InodeId)> {
    let (cluster, inode) = std::str::from_utf8(value).ok()?.split_once(' ')?;
    Some((cluster.parse().ok()?, InodeId(inode.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mounts_of_ours_have_an_origin() {
        assert_eq!(origin(Path::new("/")), None);
        assert_eq!(origin(Path::new("/nothing/here")), None);
        let cluster = ClusterId([7; 16]);
        let value = format!("{cluster} 12");
        assert_eq!(parse(value.as_bytes()), Some((cluster, InodeId(12))));
        assert_eq!(parse(b"something else"), None);
    }
}
