//! A driver for the Container Storage Interface (CSI), by which Kubernetes creates and mounts volumes.
//!
//! The driver keeps no state of its own: volumes and snapshots are in the cluster, and mounts in the kernel. Any call
//! may be cut short and repeated. This crate serves `quarry csi`, and is not a stable library.

mod controller;
mod error;
mod exclusive;
mod identity;
mod mounter;
mod node;
mod parameters;
mod proto;
mod registration;
mod service;
mod socket;
mod store;

pub use mounter::{Mounter, MounterService, MounterSettings};
pub use node::Node;
pub use service::Service;
pub use socket::listen;
pub use store::Store;
