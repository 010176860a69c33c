//! Checks of invariants that guard stored data. Unlike debug assertions, they run in every build.
//!
//! The caller decides what a broken one stops: see `docs/internals/invariants.md`.

use crate::{Error, Result};
use std::cell::Cell;

thread_local! {
    static IS_STRICT: Cell<bool> = const { Cell::new(cfg!(debug_assertions)) };
}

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

/// Whether a broken invariant ends the process. It does in every build with debug assertions, however that is started,
/// because a test's cluster that recovers would hide the bug.
pub fn is_strict() -> bool {
    IS_STRICT.get()
}

/// Makes the calling thread handle broken invariants as a release does, for the tests of that handling.
pub fn recover_on_this_thread() {
    IS_STRICT.set(false);
}

#[cfg(all(test, debug_assertions))]
mod tests {
    #[test]
    #[should_panic(expected = "the invariant 'a test' is broken")]
    fn a_test_build_is_strict_without_any_setting() {
        super::check(false, "a test").unwrap_err();
    }
}
