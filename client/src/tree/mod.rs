//! Transfers whole files and directory trees: uploads, downloads, copies within the cluster, and recursive removal.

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

/// Creates local files of every POSIX type, with their attributes.
pub mod local {
    pub use super::Copied;
    pub use super::local_write::{
        NewFile, finish, kind_of, link, local_name, make_directory, make_node, make_top,
        permissions, symlink, tidy, write_all,
    };
    pub use super::xattrs::{Xattrs, is_kept, read as read_xattrs};
}

/// Options for uploading, downloading and copying files and trees.
#[derive(Clone, Debug)]
pub struct TreeOptions {
    /// Number of files transferred concurrently. The default is 32.
    pub jobs: usize,
    /// Whether to preserve owners and groups, which requires a superuser. The default is false.
    pub owners: bool,
    /// Whether to replace existing files. Directories are always merged. The default is true.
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

/// The result of transferring a tree. Paths refer to the source.
#[derive(Debug, Default)]
pub struct TreeReport {
    /// Number of files copied.
    pub files: u64,
    /// Number of directories created or merged.
    pub directories: u64,
    /// Number of symbolic links and additional hard links created.
    pub links: u64,
    /// Total size of the copied files in bytes.
    pub bytes: u64,
    /// Entries of a type that cannot be copied, each with the reason.
    pub skipped: Vec<(PathBuf, String)>,
    /// Entries that failed, each with its error.
    pub failed: Vec<(PathBuf, Error)>,
}

/// The outcome of copying one entry of a tree.
pub enum Copied {
    /// A file of this many bytes was copied.
    File(u64),
    /// A symbolic link or an additional hard link was created.
    Link,
    /// The entry was skipped for this reason.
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
    let text = format!("{}: cannot {doing}: {error}", path.display());
    Error::new(code, text).with_source(error)
}
