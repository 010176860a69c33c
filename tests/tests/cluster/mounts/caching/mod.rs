//! The caches of a mount and of its kernel stay valid and bounded.

pub(super) mod invalidation;
pub(super) mod listings;
pub(super) mod old_kernel;
pub(super) mod pages;
pub(super) mod races;
pub(super) mod returns;
pub mod stale_names;
