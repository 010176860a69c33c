//! The base of every subcommand of `quarry`: the global flags, the connection, exit codes and basic parsers.
//!
//! This crate is internal to Quarry, and its API may change in any release.

pub mod account;
pub mod context;
pub mod error;
pub mod parse;
