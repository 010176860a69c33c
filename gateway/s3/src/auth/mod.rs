//! Decides as which user a request acts, and whether it may run.
//!
//! The s3s crate verifies signatures. [`screen()`] runs before that, and refuses what s3s would accept but should not.
//! [`Secrets`] gives s3s the secret of an access key. [`Admission`] runs last.

mod admission;
mod keys;
mod query;
mod screen;

pub(crate) use admission::{Admission, Secrets};
pub(crate) use keys::Keys;
pub(crate) use screen::screen;
