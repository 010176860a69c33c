//! Mounting, serving and unmounting.

pub mod mountpoint;
pub mod serve;
pub mod setup;
pub mod syncfs;
pub mod umount;
