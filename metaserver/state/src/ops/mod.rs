//! The namespace operations, one per file. Each runs its checks in POSIX order, and then writes.
//!
//! A refused operation may already have written. The caller rolls those writes back.

pub mod entries;
pub mod files;
pub mod gateway;
pub mod history;
pub mod lock;
pub mod purge;
pub mod set_attr;
pub(crate) mod settings;
pub mod xattrs;
