//! Transfers whole files and directory trees: uploads, downloads, copies within the cluster, and recursive removal.

mod copy;
mod download;
mod hard_links;
pub mod local;
mod mismatch;
mod naming;
pub mod preserve;
mod remove;
pub(crate) mod resume;
mod slots;
mod throttle;
mod transfer;
mod upload;
pub(crate) mod xattrs;

pub use copy::{CopyRules, Keep, copy_file, copy_tree, move_by_copy};
pub use download::{get_file, get_tree};
pub use transfer::{Transfer, TransferEvent};
pub use upload::{put_file, put_stream, put_tree};

pub(crate) use copy::{copy_entry, restore_file, restore_tree};
pub(crate) use download::download_entry;
pub(crate) use hard_links::{HardLinks, LinkAction};
pub(crate) use local::LocalFile;
pub(crate) use local::temporary::is_unfinished;
pub(crate) use naming::reopen_directory;
pub(crate) use slots::{Slot, Slots};
pub(crate) use throttle::Throttled;
pub(crate) use upload::{upload_entry, upload_options};

use quarry_common::error::{Code, Error};
use std::ffi::OsStr;
use std::fmt::Display;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Options for uploading, downloading and copying files and trees.
#[derive(Clone, Debug)]
pub struct TreeOptions {
    /// Number of files transferred concurrently. In a tree, up to eight files of at most 64 KiB count as one, and fewer
    /// if this is below 32. The default is 32.
    pub jobs: usize,
    /// Whether to preserve owners, groups, ACLs and file capabilities, which requires a superuser. The default is false.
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

/// A cluster path as it appears in reports and events.
pub(crate) fn path_of(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

fn same_destination(to: impl Display) -> Error {
    let text = format!("{to}: another source has the same destination; will not overwrite it");
    Error::new(Code::Exists, text)
}

fn into_itself(to: impl Display) -> Error {
    let text = format!("cannot be copied into itself ({to})");
    Error::new(Code::Invalid, text)
}

/// An error of the local file system.
pub(crate) fn local_error(path: &Path, doing: &str, error: std::io::Error) -> Error {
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
