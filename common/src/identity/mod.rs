//! Peer authentication: names in certificates, the cluster's certificate authority, and the checks that both
//! ends of a handshake make.

mod authority;
mod certificate;
mod name;
pub mod tls;
mod verify;

#[cfg(test)]
mod tests;

pub use authority::{Authority, JOIN_VALID, SERVER_VALID, USER_VALID};
pub use certificate::Identity;
pub use name::{PeerName, Role};
pub use verify::{Refusal, hash_of, name_in, verify};
