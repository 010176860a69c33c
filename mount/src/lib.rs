//! Mounts a cluster as a local file system, using FUSE on top of the client library.
//!
//! The client library handles retries and failover. This crate adds what FUSE needs:
//!
//! - `fs` handles each request from the kernel, and `snapshots` those under `.snapshot`.
//! - `coherence` keeps the kernel's caches consistent with the cluster.
//! - `idle` gives up those caches, and stops all periodic messages, while the mount is unused.
//! - `permissions` decides who checks permissions, and as which user.
//! - `state` holds what requests share, such as open handles and listings.
//! - `writeback` answers for delegated directories without waiting, with `-o writeback`.
//! - `fuse` reads requests, and converts attributes, errors and interrupts.
//! - `metrics` counts requests for Prometheus.
//! - `lifecycle` mounts and unmounts, as configured by `options`.
//! - `restart` lets another process continue the mount, and `supervisor` starts that process.

mod coherence;
mod export;
mod fs;
mod fuse;
mod idle;
mod lifecycle;
mod locks;
mod metrics;
mod options;
mod permissions;
mod restart;
mod snapshots;
mod state;
mod supervisor;
mod writeback;

#[doc(hidden)]
pub use lifecycle::losses::acknowledge_losses;
pub use lifecycle::mountpoint::check_mountpoint;
#[doc(hidden)]
pub use lifecycle::mountpoint::{MountEntry, mount_table, mounted_at, resolved};
pub use lifecycle::serve::{Mounted, mount, mount_with, remount};
pub use lifecycle::umount::{Unmount, unmount};
pub use options::settings::MountSettings;
pub use options::source::Source;
pub use options::{CacheDir, MountOptions, parse_memory};
pub use quarry_client::local::origin;
#[doc(hidden)]
pub use supervisor::{Launch, Supervisor, Takeover, Worker};

/// The type of our mounts in /proc/mounts, after `fuse.`.
pub const SUBTYPE: &str = "quarry";
#[doc(hidden)]
pub use lifecycle::own_paths::leads_through;
