//! Mirrors a directory to another cluster, one snapshot at a time. `docs/internals/interfaces/mirrors.md` has the design.
//!
//! `admission` decides whether a mirror may run, `round` chooses the snapshots, and `replay` applies their difference.
//! `verify` checks the result with `compare`, and requests a repair through `holds`.

mod admission;
mod compare;
mod ending;
mod failback;
mod holds;
mod notes;
mod record;
mod replay;
mod round;
mod service;
mod snapshots;
mod verify;

pub use compare::{Finding, Mismatch};
pub use ending::{forget, promote};
pub use holds::is_repair_pending;
pub use notes::Notes;
pub use record::list;
pub use round::{Runner, Settings};
pub use service::NO_RUNNER;
pub use snapshots::complete_snapshots;
pub use verify::{Verification, verify};

use quarry_common::error::{Code, Error, Result};

/// An error that no retry can fix.
fn refuse<T>(text: impl Into<String>) -> Result<T> {
    Err(Error::new(Code::Configuration, text.into()))
}
