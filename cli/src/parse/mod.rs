//! Parsers for command-line values: addresses, snapshot selectors, modes, paths and patterns.

#[cfg_attr(not(feature = "servers"), allow(dead_code))]
pub mod address;
pub mod at;
pub mod exclude;
pub mod id;
pub mod local;
pub mod location;
pub mod mode;
pub mod path;
pub mod pattern;
pub mod script;
pub mod value;
pub mod words;
pub mod zone;
