//! Commands for accounts, certificates and keys.

pub mod cert;
pub mod group;
pub mod keys;
pub mod machine;
pub mod server;
pub mod sessions;
pub mod user;
pub mod whoami;
