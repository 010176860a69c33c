//! A data directory and the storage under it: identity, space, health and file IO.

pub mod contacts;
pub(super) mod data_file;
pub(super) mod health;
pub(super) mod identity;
pub(super) mod new_directory;
pub(super) mod preallocation;
pub(crate) mod space;
pub(crate) mod volume;
pub(crate) mod watchdog;
