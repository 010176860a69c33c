//! The dataserver: disks, the chunk store, the write pipeline, reads.

pub mod config;
mod deprecated;
pub mod disk;
mod gc;
mod merge;
pub mod metaservers;
pub mod node;
pub mod pipeline;
pub mod read;
pub mod repair;
pub mod server;

pub use config::{DataserverConfig, DiskConfig};
#[allow(deprecated)]
pub use deprecated::{caller, dial, disks, heartbeat, membership, opening, serve, turns};
pub use server::Dataserver;
