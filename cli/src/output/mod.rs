//! Human-readable output: value formatting, tables and progress bars.

pub mod progress;

pub use quarry_admin::text::{format, table};
