//! Parsers for addresses, paths, sizes and times on the command line.

pub mod address;
pub mod local;
pub mod path;
pub mod value;
