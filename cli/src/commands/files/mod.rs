//! Commands that work on files and directories.

pub mod attributes;
#[cfg(feature = "mount")]
pub mod cache;
pub mod coordination;
pub mod edit;
pub mod inspect;
#[cfg(feature = "mount")]
pub mod mount;
pub mod transfer;
#[cfg(feature = "mount")]
pub mod umount;
pub mod volume;
