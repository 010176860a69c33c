//! Human-readable output: value formatting, tables and progress bars.

pub mod format;
pub mod progress;
pub mod table;
