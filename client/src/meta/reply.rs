//! Checks that a metaserver's reply has the type that the request calls for.

use quarry_common::error::Error;

/// Evaluates to `Ok(value)` if the reply matches the pattern, and otherwise to the [`unexpected`] error for `what`.
macro_rules! expect_reply {
    ($reply:expr, $pattern:pat $(if $guard:expr)? => $value:expr, $what:literal) => {
        match $reply {
            $pattern $(if $guard)? => Ok($value),
            _ => Err($crate::meta::unexpected($what)),
        }
    };
}

pub(crate) use expect_reply;

/// The error for a reply whose type does not match the request.
pub(crate) fn unexpected(what: &str) -> Error {
    Error::malformed(format!(
        "unexpected reply from the metaserver: expected {what}"
    ))
}
