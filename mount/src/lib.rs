//! A cluster as a file system of this machine: FUSE on top of the client library (DESIGN §5.2).
//!
//! The kernel asks, one request a system call and more; `fs` answers each. Everything that
//! makes an outage invisible is the client library's: here are names for inodes, handles, whose rights count, and what
//! FUSE wants to have said in its own way.

mod coherence;
mod fs;
mod fuse;
mod lifecycle;
mod options;
mod origin;
mod permissions;
mod snapshots;
mod state;

pub use lifecycle::mountpoint::check_mountpoint;
pub use lifecycle::serve::{Mounted, mount, remount};
pub use lifecycle::umount::{Unmount, unmount};
pub use options::source::Source;
pub use options::{CacheDir, MountOptions, parse_memory};
pub use origin::origin;

/// The type of our mounts in /proc/mounts, after `fuse.`.
pub const SUBTYPE: &str = "quarry";
