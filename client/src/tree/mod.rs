//! Whole files and trees between the local file system and the cluster, and within it.

mod copy;
mod download;
mod local_read;
mod local_write;
mod naming;
mod remove;
mod transfer;
mod upload;
mod xattrs;

pub use copy::{Keep, copy_file, copy_tree};
pub use download::{get_file, get_tree};
pub use transfer::{Transfer, TransferEvent};
pub use upload::{put_file, put_tree};

use quarry_common::error::{Code, Error};
use std::path::{Path, PathBuf};

/// Making files of the local disk, with all that POSIX has.
pub mod local {
    pub use super::Copied;
    pub use super::local_write::{
        NewFile, finish, kind_of, link, local_name, make_directory, make_node, make_top,
        permissions, symlink, tidy, write_all,
    };
    pub use super::xattrs::{Xattrs, is_kept, read as read_xattrs};
}

/// How a tree is copied.
#[derive(Clone, Debug)]
pub struct TreeOptions {
    /// Files on their way at a time.
    pub jobs: usize,
    /// Whether owners and groups are kept; for superusers.
    pub owners: bool,
    /// Whether existing files are replaced. Directories are merged in any case.
    pub replace: bool,
}

impl Default for TreeOptions {
    fn default() -> TreeOptions {
        TreeOptions {
            jobs: 32,
            owners: false,
            replace: true,
        }
    }
}

/// What became of a tree. Paths are those of the source.
#[derive(Debug, Default)]
pub struct TreeReport {
    /// Regular files copied.
    pub files: u64,
    /// Directories made or merged.
    pub directories: u64,
    /// Symbolic links and second names.
    pub links: u64,
    /// Bytes of files.
    pub bytes: u64,
    /// What can not be copied, and why.
    pub skipped: Vec<(PathBuf, String)>,
    /// What failed; everything else was copied.
    pub failed: Vec<(PathBuf, Error)>,
}

/// What became of one thing in a tree.
pub enum Copied {
    /// It was copied, with so many bytes.
    File(u64),
    /// It is a link, or another name.
    Link,
    /// It can not be copied, and why.
    Skipped(String),
}

/// An error of the local file system.
fn local_error(path: &Path, doing: &str, error: std::io::Error) -> Error {
    use std::io::ErrorKind;
    let code = match error.kind() {
        ErrorKind::NotFound => Code::NotFound,
        ErrorKind::PermissionDenied => Code::AccessDenied,
        ErrorKind::AlreadyExists => Code::Exists,
        ErrorKind::IsADirectory => Code::IsDirectory,
        ErrorKind::NotADirectory => Code::NotDirectory,
        _ => Code::Io,
    };
    let text = format!("{}: can not {doing}: {error}", path.display());
    Error::new(code, text).with_source(error)
}
