//! The data path: reads and writes chunks on the dataservers. This layer knows chunks and disks, but not inodes or paths.

pub mod assembler;
mod batch;
pub mod budget;
pub mod chunk_range;
pub mod disk_cache;
mod fetch;
pub(crate) mod fragments;
pub mod incremental;
mod link;
pub(crate) mod paths;
pub mod refusals;
mod retry_window;
mod same_host;
mod send_turns;
mod space_wait;
mod spreading;
mod staging;
mod trailer_cache;
mod trouble;
mod unacknowledged;
mod writer;

pub use link::{DataLink, DataOptions, Target, peer_of};
