//! Messages about accounts, certificates, keys and logins.

pub mod account;
pub mod certificate;
pub mod dashboard;
pub mod join;
pub mod keys;
#[doc(hidden)]
pub mod machines;
pub mod read_encryption;
#[doc(hidden)]
pub mod roles;
