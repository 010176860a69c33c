//! The dataserver: stores chunks on disks, and serves, replicates and repairs them.
//!
//! - [`server`] starts the process, accepts connections and sends heartbeats.
//! - [`pipeline`] handles writes, and [`read`] handles reads.
//! - [`repair`], scrubbing, garbage collection, extent merging and conversion to erasure coding run in the background.
//! - [`node`] holds the state that all of these share.
//! - [`disk`] is the chunk store in one data directory.

#[doc(hidden)]
pub mod budget;
pub mod config;
mod convert;
mod deprecated;
pub mod disk;
mod fragment;
mod gc;
mod merge;
pub mod metaservers;
mod metrics;
pub mod node;
pub mod pipeline;
mod probe;
pub mod read;
mod recovery;
pub mod repair;
mod scrub;
pub mod server;

pub use config::{DataserverConfig, DataserverOptions, DiskConfig};
#[allow(deprecated)]
pub use deprecated::{caller, dial, disks, heartbeat, membership, opening, serve, turns};
pub use server::Dataserver;
