//! The mounter's socket, whose path two pods share during a rolling update. The one that started last has it.

use crate::socket::{self, is_listening};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};
use tokio::net::UnixListener;

pub struct Endpoint {
    pub listener: UnixListener,
    path: PathBuf,
    inode: u64,
}

/// Where the socket of a mounter that is being replaced is kept.
fn previous(path: &Path) -> PathBuf {
    path.with_added_extension("old")
}

impl Endpoint {
    /// Listens at a path, in place of any other mounter.
    pub fn take(path: &Path) -> io::Result<Endpoint> {
        if fs::symlink_metadata(path).is_ok_and(|about| about.file_type().is_socket()) {
            if is_listening(&previous(path)) {
                fs::remove_file(path)?
            } else {
                fs::rename(path, previous(path))?
            }
        }
        Endpoint::new(socket::listen(path)?, path)
    }

    pub fn new(listener: UnixListener, path: &Path) -> io::Result<Endpoint> {
        Ok(Endpoint {
            listener,
            path: path.to_owned(),
            inode: fs::metadata(path)?.ino(),
        })
    }

    /// Whether new connections reach this process.
    pub fn is_current(&self) -> bool {
        fs::metadata(&self.path).is_ok_and(|about| about.ino() == self.inode)
    }

    /// Listens again if the mounter that took the path has ended.
    pub fn reclaim(&mut self) -> io::Result<()> {
        if !self.is_current() && !is_listening(&self.path) {
            *self = Endpoint::take(&self.path)?;
        }
        Ok(())
    }

    /// Returns the path to the previous mounter, if that still runs. Release 0.3.0 does not reclaim it.
    pub fn release(self) -> io::Result<()> {
        if self.is_current() && is_listening(&previous(&self.path)) {
            fs::rename(previous(&self.path), &self.path)
        } else {
            Ok(())
        }
    }
}
