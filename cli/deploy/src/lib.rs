//! Sets up servers and clusters: credentials, configuration directories, enrolment, and the clusters of `quarry dev`.
//!
//! This crate is internal to Quarry, and its API may change in any release.

pub mod dev;
pub mod server;
