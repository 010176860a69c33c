//! Parsers for command-line values: addresses, snapshot selectors, modes, paths and patterns.

#[cfg(feature = "servers")]
pub mod address;
pub mod at;
pub mod exclude;
pub mod local;
pub mod location;
pub mod mode;
pub mod path;
pub mod pattern;
pub mod script;
pub mod value;
pub mod words;
pub mod zone;
