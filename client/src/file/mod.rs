//! File contents, addressed by inode: readers with read-ahead and prefetch, and open files with write-back and locks.

mod extent_cache;
pub mod extents;
pub mod handle;
mod prefetch;
pub mod progress;
mod read_window;
pub mod reader;
mod shared;
pub mod source;
mod stream;

pub use handle::{File, OpenOptions};
pub(crate) use prefetch::Prefetcher;
pub use reader::{Reader, SequentialReader};
pub use shared::SharedFile;
pub(crate) use shared::{
    SharedFiles, spawn_restore_watcher, spawn_session_recovery, spawn_token_renewal,
};
pub use source::{Piece, Source};
