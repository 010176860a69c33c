//! A process's own files: its configuration, the files that a user names, crash-safe updates, and the storage under them.

pub mod config;
pub mod durable;
pub mod encryption;
pub mod input_file;
pub mod mounts;
