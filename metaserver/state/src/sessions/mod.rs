//! The clients' sessions, and the advisory locks that they hold.

pub mod locks;
pub mod session;
