//! Checks of invariants that guard stored data. Unlike debug assertions, they run in every build.
//!
//! The caller decides what a broken one stops: see `docs/internals/invariants.md`.

use super::test_hooks;
use crate::{Error, Result};

/// Checks a condition that only a bug can make false. `invariant` states it in words.
///
/// # Errors
/// `Bug` if it is false. The error has been logged.
#[inline]
pub fn check(holds: bool, invariant: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(broken(invariant)) }
}

#[cold]
fn broken(invariant: &str) -> Error {
    let error = Error::bug(format!("the invariant '{invariant}' is broken"));
    assert!(!is_strict(), "{error}");
    report(&error);
    error
}

/// Logs a broken invariant.
pub fn report(error: &Error) {
    tracing::error!("internal error, please report it: {error}");
}

/// Whether a broken invariant ends the process. Tests ask for that, because a cluster that recovers would hide the bug.
pub fn is_strict() -> bool {
    test_hooks::value("STRICT").is_some()
}
