//! Recognizes the paths that a mount's own process must not use: after a crash, it would wait for itself.

use super::mountpoint::mounted_at;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use std::path::{Component, Path, PathBuf};

/// The kernel's limit on the symbolic links in one path.
const LINKS_MAX: usize = 40;

/// Whether an absolute path enters the mount at `place`, also by a symbolic link or a bind mount. It sends the mount no
/// request.
pub fn leads_through(path: &Path, place: &Path) -> bool {
    let own = mounted_at(place)
        .ok()
        .flatten()
        .filter(|there| there.is_ours());
    let is_on_mount = |path: &Path| {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_DONT_SYNC;
        let found = statx(CWD, path, flags, StatxFlags::empty()).ok();
        found.zip(own.as_ref()).is_some_and(|(found, own)| {
            own.device == format!("{}:{}", found.stx_dev_major, found.stx_dev_minor)
        })
    };
    let mut path = path.to_owned();
    'links: for _ in 0..LINKS_MAX {
        let mut dir = PathBuf::new();
        let mut rest = path.components();
        while let Some(part) = rest.next() {
            let next = dir.join(part);
            if part == Component::ParentDir {
                dir.pop();
            } else if next == place || is_on_mount(&next) {
                return true;
            } else if let Ok(target) = next.read_link() {
                path = dir.join(target).join(rest);
                continue 'links;
            } else {
                dir = next;
            }
        }
        break;
    }
    false
}
