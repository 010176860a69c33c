//! The request context.

pub mod commit;
pub mod locks;
