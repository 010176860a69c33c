//! Checkpoints of the metadata, and the restore of a metaserver from a checkpoint or from a survivor's directory.
//!
//! `format` defines a checkpoint file, `export` and `rounds` turn views of the state into its frames, and `store` keeps it in
//! a directory. `source` opens the copy to restore, and `restore` builds the new metaserver's directory from it. `markers`
//! has the small files that tell incarnations apart. `archive` holds the log between checkpoints. `frames` and `encryption`
//! serve both kinds of file. See `docs/internals/metadata/restore.md`.

pub(crate) mod archive;
mod encryption;
pub(crate) mod export;
mod format;
mod frames;
mod markers;
mod restore;
pub(crate) mod rounds;
mod share;
mod source;
mod store;
#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use archive::{ArchiveReport, checkpoint_before};
#[doc(hidden)]
pub use encryption::{Keyring, public_key};
pub use format::{Header, Summary};
pub use markers::check_not_superseded;
pub(crate) use markers::mark_superseded;
pub use restore::{RestorePlan, Restored, restore};
pub(crate) use share::Share;
pub use source::Source;
pub use store::{NewCheckpoint, newest_checkpoint};
pub(crate) use store::{oldest_scheduled, prune};

use quarry_common::{Code, Error};
use std::io;
use std::path::Path;

/// An error of the local file system, such as `failed("read", path, error)`.
fn failed(verb: &str, path: &Path, error: io::Error) -> Error {
    let code = match error.kind() {
        io::ErrorKind::NotFound => Code::NotFound,
        io::ErrorKind::PermissionDenied => Code::AccessDenied,
        io::ErrorKind::StorageFull => Code::DiskFull,
        _ => Code::Io,
    };
    Error::new(code, format!("cannot {verb} {}: {error}", path.display()))
}
