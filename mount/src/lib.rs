//! A cluster as a file system of this machine: FUSE on top of the client library (DESIGN §5.2).
//!
//! The kernel asks, one request a system call and more; `fs` answers each. Everything that
//! makes an outage invisible is the client library's: here are names for inodes, handles, whose rights count, and what
//! FUSE wants to have said in its own way.

mod access;
mod attributes;
mod caller;
mod core;
mod dir_cache;
mod dropping;
mod errno;
mod fs;
mod handles;
mod inodes;
mod interrupts;
mod kernel;
mod listing;
mod looks;
mod marks;
mod mountpoint;
mod options;
mod origin;
mod pages;
mod past;
mod remembered;
mod rights;
mod search;
mod serve;
mod source;
mod space;
mod sync;
mod ttl;
mod umount;

pub use mountpoint::check_mountpoint;
pub use options::{CacheDir, MountOptions, parse_memory};
pub use origin::origin;
pub use serve::{Mounted, mount, remount};
pub use source::Source;
pub use umount::{Unmount, unmount};

/// The type of our mounts in /proc/mounts, after `fuse.`.
pub const SUBTYPE: &str = "quarry";
