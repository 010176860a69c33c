//! Commands that work on files and directories.

pub mod attributes;
pub mod coordination;
pub mod edit;
pub mod inspect;
#[cfg(feature = "mount")]
pub mod mount;
pub mod transfer;
#[cfg(feature = "mount")]
pub mod umount;
pub mod volume;
