//! The dataserver: disks, the chunk store, the write pipeline, reads.

mod deprecated;
mod gc;
pub mod config;
pub mod disk;
mod merge;
pub mod metaservers;
pub mod node;
pub mod pipeline;
pub mod read;
pub mod repair;
pub mod server;
pub mod io_limiter;

pub use config::{DataserverConfig, DiskConfig};
#[allow(deprecated)]
pub use deprecated::{caller, dial, disks, heartbeat, membership, opening, serve, turns};
pub use server::Dataserver;
