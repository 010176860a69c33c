//! The stored format of a repository. "A backup repository" in docs/internals/formats.md explains how to read it without this
//! program.

pub mod configuration;
pub mod contents;
pub mod drill;
pub mod entry;
#[cfg(test)]
mod golden;
pub mod ids;
pub mod keys;
pub mod manifest;
pub mod pack;
pub mod record;
pub mod running;
pub(crate) mod settings;
