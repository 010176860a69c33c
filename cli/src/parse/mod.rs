//! Parsers for command-line values: addresses, snapshot selectors, modes and paths.

#[cfg(feature = "servers")]
pub mod address;
pub mod at;
pub mod mode;
pub mod path;
