//! Mirrors a directory to another cluster, one snapshot at a time. `docs/internals/interfaces/mirrors.md` has the design.
//!
//! `admission` decides whether a mirror may run, `round` chooses the snapshots, and `replay` applies their difference.

mod admission;
mod ending;
mod record;
mod replay;
mod round;
mod snapshots;

pub use ending::{forget, promote};
pub use record::list;
pub use round::{Runner, Settings};
pub use snapshots::complete_snapshots;

use quarry_common::error::{Code, Error, Result};

/// An error that no retry can fix.
fn refuse<T>(text: impl Into<String>) -> Result<T> {
    Err(Error::new(Code::Configuration, text.into()))
}
