//! Mounting, serving and unmounting.

pub mod losses;
pub mod mountpoint;
mod orphan;
pub mod own_paths;
pub mod serve;
pub mod setup;
pub mod syncfs;
pub mod umount;
