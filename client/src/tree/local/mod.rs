//! Creates local files of every POSIX type, with their attributes.

pub(super) mod create;
mod metadata;
pub(super) mod names;
pub(super) mod new_file;
mod origin;
pub(super) mod queue;
mod read;
mod stream;
mod strict;
pub(crate) mod temporary;

pub use super::Copied;
pub use super::mismatch::{Aspect, Mismatch};
pub use super::xattrs::{Xattrs, is_kept, read as read_xattrs};
pub use crate::file::source::ReaderSource;
pub use create::{
    create_node, create_symlink, is_link_unsupported, is_out_of_space, kind_of, link, local_name,
    make_directory, make_top, parent_of, rename_no_replace, reopen,
};
pub use metadata::{Saved, apply, permissions, restrict};
pub(crate) use metadata::{Selection, apply_with, download_options};
pub use names::Names;
pub use new_file::{Committed, NewFile, write_all};
pub use origin::{origin, origin_of_file};
pub use read::{LocalFile, Opened};
pub use stream::{Onto, Stream, onto};
pub use strict::{finish, make_node, symlink};
pub use temporary::tidy;
