//! Parsers for command-line values: addresses, snapshot selectors, modes, paths and patterns.

pub mod at;
pub mod exclude;
pub mod id;
pub mod location;
pub mod mode;
pub mod script;
pub mod words;
pub mod zone;

pub use quarry_command::parse::{local, path, value};
pub use quarry_common::pattern;
