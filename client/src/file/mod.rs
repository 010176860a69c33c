//! File contents, addressed by inode: readers with read-ahead and prefetch, and open files with write-back and locks.

mod extent_cache;
pub mod extents;
mod gather;
pub mod handle;
mod prefetch;
pub mod progress;
mod read_ahead;
mod read_window;
pub mod reader;
mod sequence;
mod sequential;
mod shared;
pub mod source;
mod stream;
mod stride;
mod stride_prefetch;

pub use handle::{File, OpenOptions};
pub(crate) use prefetch::Prefetcher;
pub use reader::Reader;
pub use sequential::SequentialReader;
pub use shared::SharedFile;
pub(crate) use shared::{
    SharedFiles, spawn_restore_watcher, spawn_session_recovery, spawn_token_renewal,
};
pub use source::{Piece, Source};
