//! A process's own files: its configuration, the files that a user names, and crash-safe updates.

pub mod config;
pub mod durable;
pub mod input_file;
