//! Commands that copy and compare data.

pub mod append;
pub mod check;
pub mod cp;
pub mod get;
pub mod put;
pub mod sync;
